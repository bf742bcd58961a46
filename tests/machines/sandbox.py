"""The namespaces and cgroups in which a suite runs, so that nothing of it outlives the run."""

import os
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

from system import run

# The sandbox's own address on its network, which has no uplink.
GATEWAY = "10.77.0.1"
# It is set inside the sandbox, to the name of its cgroups.
GROUP = "MACHINES_GROUP"
CGROUPS = Path("/sys/fs/cgroup")


def hierarchies() -> dict[str, Path]:
    """The cgroup of this process in each hierarchy, by its controllers. Those of cgroup v2 have the empty name."""
    found = {}
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        mount = CGROUPS / (controllers.removeprefix("name=") or "unified")
        if not controllers and (CGROUPS / "cgroup.controllers").exists():
            mount = CGROUPS
        if mount.is_dir():
            found[controllers] = mount / path[1:]
    return found


class Group:
    """A cgroup in each hierarchy. It is below that of the caller, whose limits therefore hold."""

    def __init__(self, name: str) -> None:
        self.folders = {controllers: own / name for controllers, own in hierarchies().items()}
        for controllers, folder in self.folders.items():
            folder.mkdir(exist_ok=True)
            for file in ("cpuset.cpus", "cpuset.mems") if controllers == "cpuset" else ():
                (folder / file).write_text((folder.parent / file).read_text())

    @classmethod
    def of_machine(cls, name: str) -> Group:
        return cls(f"{os.environ[GROUP]}/{name}")

    def start(self, command: list[str | Path], log: Path) -> subprocess.Popen[bytes]:
        joins = "".join(f"echo $$ >{shlex.quote(str(it))}/cgroup.procs; " for it in self.folders.values())
        with log.open("ab") as output:
            words = ["sh", "-ec", joins + 'exec "$@"', "sh", *map(str, command)]
            return subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=output, stderr=output)

    def remove(self) -> None:
        """Waits for its processes, which have been killed."""
        deadline = time.monotonic() + 120
        for folder in self.folders.values():
            for state in folder.rglob("freezer.state"):
                state.write_text("THAWED")
        for folder in self.folders.values():
            for below, _, _ in os.walk(folder, topdown=False):
                while os.path.isdir(below):
                    try:
                        os.rmdir(below)
                    except OSError:
                        if time.monotonic() > deadline:
                            raise
                        time.sleep(0.2)


def is_inside() -> bool:
    return GROUP in os.environ


def run_inside(arguments: list[str]) -> int:
    """Runs this program again, as process 1 of new namespaces. When that ends, the kernel kills all the rest."""
    name = f"quorate-machines-{os.getpid()}"
    group = Group(name)
    unshare = ["unshare", "--mount", "--net", "--pid", "--mount-proc", "--kill-child"]
    # The caller's variables may name a real cluster.
    variables = {GROUP: name, "PATH": os.environ["PATH"], "LC_ALL": "C.UTF-8"}
    inner = subprocess.Popen([*unshare, sys.executable, "-B", Path(__file__).parent, *arguments], env=variables)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: inner.kill())
    status = inner.wait()
    group.remove()
    return 1 if status else 0


def set_up() -> None:
    # `ip netns` and systemd-nspawn keep files there.
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    links = f"link set lo up\nlink add lab type bridge\naddress add {GATEWAY}/24 dev lab\nlink set lab up\n"
    run("ip", "-batch", "-", text=links)
