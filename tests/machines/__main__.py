"""Runs a suite on real nodes or hosts. README.md says what each does."""

import argparse
import fcntl
import os
import platform
import shutil
import sys
from pathlib import Path

import hosts
import nodes
import sandbox
from cases import kubeadm, recipes, sequences, systemd
from machine import CACHE, LOGS, SCRATCH
from system import REPOSITORY, Failure, say

CASES = {"kubeadm": kubeadm.case, "recipes": recipes.case, "sequences": sequences.case, "hosts": systemd.case}
SUITES = {"nodes": ["kubeadm", "recipes", "sequences"]}
# The programs of this machine, with the Debian packages that have them.
COMMON = {"mmdebstrap": "mmdebstrap", "ip": "iproute2", "pgrep": "procps", "openssl": "openssl"}
FOR_HOSTS = {"systemd-nspawn": "systemd-container", "ssh-keygen": "openssh-client", "dpkg-deb": "dpkg"}
FOR_NODES = {"mkfs.ext4": "e2fsprogs", "losetup": "mount", "git": "git"}


def lacks(case: str, packages: Path) -> list[str]:
    """What this machine lacks for the case."""
    is_hosts = case == "hosts"
    programs = COMMON | (FOR_HOSTS if is_hosts else FOR_NODES)
    needs = {f"{name} (apt install {deb})": shutil.which(name) for name, deb in programs.items()}
    checks: dict[str, object] = {
        "the rights of root": os.geteuid() == 0,
        "an amd64 processor": platform.machine() == "x86_64",
        f"the packages in {packages} (scripts/package)": (packages / "SHA256SUMS").exists(),
        "the right to make cgroups": all(os.access(it, os.W_OK) for it in sandbox.hierarchies().values()),
    }
    if is_hosts:
        checks["the file system overlay"] = "overlay" in Path("/proc/filesystems").read_text()
    else:
        checks |= {
            "cgroup v1 (boot with systemd.unified_cgroup_hierarchy=0)": "freezer" in sandbox.hierarchies(),
            "loop devices": Path("/dev/loop-control").exists(),
            "micromamba, which installs Kubernetes": shutil.which("micromamba"),
            "Go, which builds etcd": shutil.which("go"),
            "12 GB of free disk": shutil.disk_usage(REPOSITORY).free > 12e9,
        }
    return [what for what, is_there in {**checks, **needs}.items() if not is_there]


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser("scripts/test-machines", description="Tests the packages on real nodes or hosts.")
    parser.add_argument("suite", choices=[*SUITES, *CASES], help="`nodes` is kubeadm, recipes and sequences")
    parser.add_argument("--packages", type=Path, default=REPOSITORY / "target/packages", help="of scripts/package")
    parser.add_argument("--older", type=Path, help="the Debian package from which the hosts upgrade")
    parser.add_argument("--seeds", type=int, nargs="+", default=range(20), help="of the sequences")
    return parser.parse_args()


def run_case(case: str) -> int:
    (hosts if case == "hosts" else nodes).install()
    for folder in (SCRATCH, LOGS):
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
    print(f"== {case}", flush=True)
    try:
        return sandbox.run_inside([case if word in SUITES else word for word in sys.argv[1:]])
    finally:
        shutil.rmtree(SCRATCH)


def main() -> int:
    options = parse()
    if sandbox.is_inside():
        sandbox.set_up()
        CASES[options.suite](options)
        say(f"{options.suite} has passed")
        return 0
    cases = SUITES.get(options.suite, [options.suite])
    if missing := lacks(cases[0], options.packages):
        raise Failure("this machine lacks:\n  " + "\n  ".join(missing))
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        # Two runs would share their disks.
        fcntl.flock(lock, fcntl.LOCK_EX)
        for case in cases:
            if run_case(case):
                raise Failure(f"{case} has failed. The logs of its machines are in {LOGS}")
    return 0


try:
    sys.exit(main())
except Failure as failure:
    sys.exit(f"FAILED: {failure}")
