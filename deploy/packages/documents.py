"""The documentation of a package. Files keep their paths in the repository, so that the links between them work."""

import os
import re
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
# A package has no source code, so of these directories it takes only pages.
CODE = ("benches", "engines", "scripts", "src", "tests")
LINK = re.compile(r"\]\(([^)#: ]+)[)# ]")


def documents():
    """Path and content of every page and example configuration, and of the files that the pages link to."""
    patterns = ["README.md", "CHANGELOG.md", "docs/**/*.md", "deploy/README.md", "config/**/*.yml"]
    waiting = [file for pattern in patterns for file in REPOSITORY.glob(pattern)]
    found = {}
    while waiting:
        file = waiting.pop()
        path = file.relative_to(REPOSITORY)
        is_page = file.suffix == ".md"
        if str(path) in found or not file.is_file() or (path.parts[0] in CODE and not is_page):
            continue
        found[str(path)] = content = file.read_bytes()
        if is_page:
            waiting += [Path(os.path.normpath(file.parent / link)) for link in LINK.findall(content.decode())]
    return sorted(found.items())
