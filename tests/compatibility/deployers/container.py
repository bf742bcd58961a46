"""Runs the programs of an image in a root of their own, each as the first process of a PID namespace."""

import os
import signal
import subprocess
import tempfile
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from network import HOSTS, Machine
from sandbox import OWN
from servers import Image
from system import PATIENCE, Failure, bind, mount, run, tool, unmount

# Debug builds start faster with small segments.
PASSED_ON = ["TEST_WAL_SEGMENT_BYTES"]


@dataclass
class Command:
    words: list[str]
    env: dict[str, str] = field(default_factory=dict)


class Process:
    def __init__(self, parent: subprocess.Popen[bytes], log: Path, offset: int) -> None:
        self.parent, self.log, self.offset = parent, log, offset

    def output(self) -> str:
        return self.log.read_bytes()[self.offset :].decode(errors="replace")

    def has_ended(self) -> bool:
        return self.parent.poll() is not None

    def send(self, number: signal.Signals) -> None:
        """Signals the program itself, because unshare passes nothing on."""
        for status in Path("/proc").glob("[0-9]*/status"):
            with suppress(FileNotFoundError, ProcessLookupError):
                if f"\nPPid:\t{self.parent.pid}\n" in status.read_text():
                    os.kill(int(status.parent.name), number)

    def stop(self, number: signal.Signals) -> None:
        self.send(number)
        try:
            self.parent.wait(PATIENCE)
        except subprocess.TimeoutExpired:
            raise Failure(f"{self.log.stem} does not end at {number.name}") from None


class Container:
    def __init__(self, image: Image, machine: Machine, user: int, open_files: int | None) -> None:
        self.image, self.machine, self.user, self.open_files = image, machine, user, open_files
        self.processes: list[Process] = []
        home = Path(tempfile.mkdtemp(dir=OWN))
        self.root = home / "root"
        for folder in ("upper/proc", "upper/etc", "work"):
            (home / folder).mkdir(parents=True)
        mount("overlay", self.root, f"lowerdir={image.files},upperdir={home}/upper,workdir={home}/work")
        self.lend_libraries()
        for device in ("null", "urandom"):
            bind(Path("/dev", device), self.path(f"/dev/{device}"), writable=True)
        bind(HOSTS, self.path("/etc/hosts"))

    def lend_libraries(self) -> None:
        """A plain build is linked dynamically."""
        if self.image.has_shell:
            self.path("/usr").mkdir(exist_ok=True)
            if (self.image.files / "usr").exists():
                mount("overlay", self.path("/usr"), f"lowerdir={self.image.files}/usr:/usr")
            else:
                bind(Path("/usr"), self.path("/usr"))
            self.path("/bin").symlink_to("usr/bin")
        for folder in ("lib", "lib64"):
            if Path("/usr", folder).exists():
                bind(Path("/usr", folder), self.path(f"/usr/{folder}"))
                self.path(f"/{folder}").symlink_to(f"usr/{folder}")
        self.path("/etc/nsswitch.conf").write_text("hosts: files\n")

    def path(self, inside: str) -> Path:
        return self.root / inside.lstrip("/")

    def wrapped(self, command: Command, workdir: str | None) -> Command:
        limit = [tool("prlimit"), f"--nofile={self.open_files}"] if self.open_files else []
        unshare = [tool("unshare"), "--pid", "--fork", "--mount-proc", f"--root={self.root}"]
        unshare += [f"--wd={workdir or self.image.workdir}", f"--setuid={self.user}", f"--setgid={self.user}"]
        env = {name: os.environ[name] for name in PASSED_ON if name in os.environ} | self.image.env | command.env
        return Command([*limit, tool("setpriv"), "--no-new-privs", *unshare, "--", *command.words], env)

    def run(self, *words: str, env: dict[str, str] | None = None) -> str:
        command = self.wrapped(Command(list(words), env or {}), None)
        with self.machine.entered():
            return run(*command.words, env=command.env)

    def spawn(self, command: Command, role: str = "", workdir: str | None = None) -> Process:
        command = self.wrapped(command, workdir)
        log = OWN / f"{self.machine.name}{role}.log"
        with log.open("ab") as output, self.machine.entered():
            offset = output.tell()
            parent = subprocess.Popen(
                command.words, env=command.env, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
        self.processes.append(Process(parent, log, offset))
        return self.processes[-1]

    def remove(self, number: signal.Signals) -> None:
        for process in self.processes:
            if not process.has_ended():
                process.stop(number)
        unmount(self.root)
