"""The commands of the manual, so that the cases run what an operator would paste."""

import re
import textwrap

from system import REPOSITORY, expect


def blocks(page: str, after: str) -> list[str]:
    """The code blocks of `page` between the text `after` and the next heading."""
    text = (REPOSITORY / page).read_text()
    expect(text.count(after) == 1, f"{page} has {after!r} {text.count(after)} times")
    section = re.split(r"\n#{2,} ", text.partition(after)[2])[0]
    return [textwrap.dedent(code) for code in re.findall(r"```\w+\n(.*?) *```", section, re.DOTALL)]


def filled(commands: str, examples: dict[str, str]) -> str:
    """`commands` with real values in place of the manual's examples."""
    for example, real in examples.items():
        expect(example in commands, f"no {example} in {commands}")
        commands = commands.replace(example, real)
    return commands
