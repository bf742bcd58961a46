"""Runs this program again in namespaces of its own. Their processes, mounts and files end with it."""

import os
import signal
import subprocess
import sys
from pathlib import Path

from system import mount, tool

# Both are in memory. The first holds the unpacked servers, and the second all files of one case.
SHARED = Path("/run")
OWN = SHARED / "case"


def isolated(*command: str) -> list[str]:
    # The kernel kills a whole PID namespace with its first process, and these options kill that one with the caller.
    unshare = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    return [tool("setpriv"), "--pdeathsig=KILL", *unshare, *command]


def again(*options: str) -> list[str]:
    return isolated(sys.executable, "-B", str(Path(__file__).parent), *sys.argv[1:], *options)


def obstacle() -> str | None:
    """Why this machine cannot run the cases."""
    if os.geteuid():
        return "they need root"
    trial = (
        "mount -t tmpfs none /run && cd /run && mkdir a b c && mount -t overlay -o lowerdir=a:b none c"
        " && ip link add name bridge type bridge && ip link add name one type veth peer name two"
    )
    if subprocess.run(isolated("sh", "-c", trial), capture_output=True).returncode:
        return "the kernel forbids namespaces, overlays or bridges"
    return None


def furnish(folder: Path) -> None:
    """Prepares the new namespaces, in their first process."""
    if os.getpid() != 1:
        raise SystemExit("--stage is only for the program's own use")
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda received, _: os._exit(128 + received))
    os.umask(0o022)
    mount("tmpfs", folder, "mode=755")
