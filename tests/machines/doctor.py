"""Reads the report of `quorate ctl doctor`."""

import re

from system import expect

# Its exit code does not tell a slow disk from other problems.
COMMAND = "doctor --hash || true"


def checked(report: str) -> str:
    """Returns a report that has no problem but slow fsyncs. All machines share one disk, which may be busy."""
    problems = re.findall(r"^(?:WARNING|CRITICAL): .*", report, re.MULTILINE)
    expect("\nHealth:\n" in f"\n{report}" and all(" fsyncs of " in it for it in problems), f"doctor says: {report}")
    return report
