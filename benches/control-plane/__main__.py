"""Compares servers under a Kubernetes control plane. README.md has the method."""

import asyncio
import signal
import sys

import comparison
import programs
import sandbox
import settings
from failure import Failure


def main() -> int:
    chosen = settings.parse(sys.argv[1:])
    if sandbox.is_inside():
        return asyncio.run(comparison.compare(chosen))
    programs.check(chosen)
    unshare = sandbox.command()
    # Downloads and builds come first, because the sandbox has no network.
    programs.install(chosen)
    sandbox.enter(unshare)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failure as failure:
        sys.exit(f"bench-control-plane: {failure}")
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
