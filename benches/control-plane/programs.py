"""Finds, installs and builds the programs that a comparison needs."""

import importlib.util
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from failure import Failure
from settings import ETCD_RELEASE, REPOSITORY, Settings

KUBERNETES = ["kube-apiserver", "kube-controller-manager", "kube-scheduler"]
# The system's programs, and their Debian packages.
TOOLS = {
    "hostname": "hostname",
    "ip": "iproute2",
    "openssl": "openssl",
    "setpriv": "util-linux",
    "unshare": "util-linux",
}


def output(*command: str | Path, folder: Path | None = None) -> str:
    """Runs a short command."""
    words = " ".join(map(str, command))
    try:
        done = subprocess.run(command, cwd=folder, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Failure(f"cannot run `{words}`: {error}") from error
    if done.returncode == -signal.SIGINT:
        raise KeyboardInterrupt
    if done.returncode != 0:
        raise Failure(f"`{words}` has failed with exit code {done.returncode}: {done.stderr.strip()}")
    return done.stdout


def check(settings: Settings) -> None:
    """Fails before any download or build if something else is missing."""
    if sys.platform != "linux":
        raise Failure("it needs Linux, for network namespaces and /proc")
    # Debian has `ip` outside the PATH of ordinary users.
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    for tool, package in TOOLS.items():
        if not shutil.which(tool):
            raise Failure(f"{tool} is not in PATH: install the package {package}")
    if (openssl := output("openssl", "version").strip()).startswith(("OpenSSL 1.", "LibreSSL")):
        raise Failure(f"the certificates need OpenSSL 3, but PATH has {openssl}")
    if settings.tap and not importlib.util.find_spec("hpack"):
        raise Failure("--tap needs the package hpack: pip install -r benches/control-plane/requirements.txt")
    if (out := settings.out) and out.exists() and (not out.is_dir() or any(out.iterdir())):
        raise Failure(f"--out: {out} exists, and is not an empty folder")
    for server in [] if settings.builds_servers else settings.servers:
        if not (server.program.is_file() and os.access(server.program, os.X_OK)):
            raise Failure(f"the server {server.name}: {server.program} is not an executable file")


def install(settings: Settings) -> None:
    """Puts Kubernetes' programs into PATH unless they are there, and builds the default servers."""
    if not all(map(shutil.which, KUBERNETES)):
        print("Kubernetes' programs are not in PATH. Using target/kubernetes, which takes 220 MB.", file=sys.stderr)
        build("scripts/install-kube-apiserver")
        os.environ["PATH"] = f"{REPOSITORY}/target/kubernetes/bin:{os.environ['PATH']}"
    if settings.builds_servers:
        build("scripts/peers", ETCD_RELEASE)
        build("cargo", "build", "--release", "--locked")


def build(*command: str) -> None:
    try:
        subprocess.run(command, cwd=REPOSITORY, stdout=sys.stderr, check=True)
    except OSError as error:
        raise Failure(f"cannot run {command[0]}: {error.strerror}. Install it, or name built servers") from error
    except subprocess.CalledProcessError as error:
        raise Failure(f"`{' '.join(command)}` has failed, see above") from error
