"""What nodes and hosts have in common: an address, a root file system, and commands."""

import shutil
from pathlib import Path

from sandbox import GATEWAY
from system import REPOSITORY, expect, run

CACHE = REPOSITORY / "target/machines"
# The disks of the machines, which are deleted after the run.
SCRATCH = CACHE / "scratch"
LOGS = CACHE / "logs"


def debian(name: str, packages: str, *options: str) -> None:
    """Installs Debian with these packages below the cache, once."""
    root, wanted = CACHE / name, " ".join([packages, *options])
    stamp = root.with_suffix(".packages")
    if stamp.exists() and stamp.read_text() == wanted:
        return
    print(f"installing Debian for the {name}", flush=True)
    shutil.rmtree(root, ignore_errors=True)
    CACHE.mkdir(parents=True, exist_ok=True)
    include = "--include=" + ",".join(packages.split())
    run("unshare", "--mount", "mmdebstrap", "--mode=root", "--variant=apt", include, *options, "bookworm", root)
    stamp.write_text(wanted)


def package(folder: Path, pattern: str) -> Path:
    found = list(folder.glob(pattern))
    expect(len(found) == 1, f"{folder} has {len(found)} files named {pattern}: run scripts/package")
    return found[0]


class Machine:
    def __init__(self, kind: str, number: int) -> None:
        self.number, self.name, self.address = number, f"{kind}{number}", f"10.77.0.1{number}"
        # Its process 1, while it runs.
        self.init = 0

    def connect(self) -> Path:
        """Makes its network namespace, and returns the path of that."""
        name = self.name
        outside = f"netns add {name}\nlink add {name} type veth peer name eth0 netns {name}\n"
        run("ip", "-batch", "-", text=f"{outside}link set {name} master lab up\n")
        inside = f"link set lo up\nlink set eth0 up\naddress add {self.address}/24 dev eth0\n"
        run("ip", "-netns", name, "-batch", "-", text=f"{inside}route add default via {GATEWAY}\n")
        return Path("/run/netns") / name

    def disconnect(self) -> None:
        run("ip", "-batch", "-", text=f"link delete {self.name}\nnetns delete {self.name}\n")

    def sh(self, commands: str, text: str = "") -> str:
        """Runs commands as root, and stops at the first that fails."""
        path = "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/share/bin"
        variables = [path, "HOME=/root", "KUBECONFIG=/etc/kubernetes/admin.conf"]
        enter = ["nsenter", "--all", "--target", str(self.init)]
        return run(*enter, "env", "-i", *variables, "bash", "-ec", f"cd; {commands}", text=text)

    def write(self, path: str, text: str) -> None:
        self.sh(f'mkdir -p "$(dirname {path})"; cat >{path}', text)
