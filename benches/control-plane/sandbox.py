"""A network namespace with loopback alone: fixed ports are free in it, and no simulated address can be dialled."""

import os
import subprocess
import sys
from typing import NoReturn

from failure import Failure

# It holds the namespace in which the benchmark was started.
OUTSIDE = "CONTROL_PLANE_OUTSIDE"


def namespace() -> str:
    return os.readlink("/proc/self/ns/net")


def is_inside() -> bool:
    return OUTSIDE in os.environ and os.environ[OUTSIDE] != namespace()


def command() -> list[str]:
    """The words that run a program in a new namespace. Without root, that takes a user namespace too."""
    for flags in (["--net"], ["--net", "--map-root-user"]):
        words = ["unshare", *flags, "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
        tried = subprocess.run([*words, "true"], capture_output=True, text=True)
        if tried.returncode == 0:
            return words
    raise Failure(f"cannot make a network namespace ({tried.stderr.strip()}): allow user namespaces, or run as root")


def enter(unshare: list[str]) -> NoReturn:
    """Replaces this process with the same command line in the namespace."""
    # The caller's settings may name the files and the address of a real member.
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("ETCD_", "ETCDCTL_", "QUORATE_"))}
    os.execvpe(unshare[0], [*unshare, sys.executable, "-B", *sys.argv], kept | {OUTSIDE: namespace()})
