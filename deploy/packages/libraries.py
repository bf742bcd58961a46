"""The shared libraries of this machine that a plain build needs in an image."""

import re
import shutil
import subprocess
from pathlib import Path

NOTICES = "usr/share/doc/libraries"


def output(*command: str | Path) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


def licences(library: Path) -> list[Path]:
    """The licence files of the system's package that has `library`."""
    real = library.resolve()
    if shutil.which("dpkg-query"):
        # With a merged /usr, dpkg may know the file by either of its paths.
        owner = output("dpkg-query", "--search", f"*/{real.parent.name}/{real.name}").split(":")[0]
        notice = Path("/usr/share/doc", owner, "copyright")
        texts = re.findall(r"/usr/share/common-licenses/[\w.-]*\w", notice.read_text(errors="replace"))
        return [notice, *(path for path in map(Path, sorted(set(texts))) if path.is_file())]
    if shutil.which("rpm"):
        found = [Path(line) for line in output("rpm", "--query", "--licensefiles", "--file", real).splitlines()]
        return [path for path in found if path.is_file()]
    return []


def files(program: Path) -> dict[str, bytes]:
    """The loader, the libraries and their licences, by their paths in the image."""
    found = {}
    for library in map(Path, re.findall(r"(/\S+) \(0x", output("ldd", program))):
        found[str(library).lstrip("/")] = library.read_bytes()
        try:
            notices = {f"{NOTICES}/{library.name}/{path.name}": path.read_bytes() for path in licences(library)}
        except (OSError, subprocess.CalledProcessError):
            notices = {}
        if not notices:
            print(f"left out the licence of {library}, which was not found: add it before you pass an image on")
        found |= notices
    return found
