"""What all packages of a release share."""

import datetime
import re
import subprocess
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]


def find(path: str, pattern: str) -> str:
    found = re.search(pattern, (REPOSITORY / path).read_text())
    if not found:
        raise SystemExit(f"{path} has nothing like {pattern}: update {__file__}")
    return found[1]


class Release:
    """Versions and time, and the papers that belong to a program."""

    def __init__(self, papers: Path, glibc: str | None, compression: int = 9) -> None:
        self.glibc = glibc
        self.compression = compression
        self.version = find("Cargo.toml", r'\[workspace\.package\]\nversion = "(.*)"')
        self.etcd_version = find("src/core/cluster/membership.rs", r'ETCD_VERSION: &str = "(.*)"')
        # The time of the commit, so that the same commit and programs make the same packages.
        log = ["git", "log", "-1", "--format=%ct"]
        self.time = int(subprocess.run(log, cwd=REPOSITORY, capture_output=True, check=False).stdout or 0)
        self.papers = {file.name: file.read_bytes() for file in sorted(papers.iterdir())}

    def date(self) -> str:
        moment = datetime.datetime.fromtimestamp(self.time, datetime.UTC)
        return moment.isoformat().replace("+00:00", "Z")

    def licence(self) -> bytes:
        return (REPOSITORY / "LICENSE").read_bytes()
