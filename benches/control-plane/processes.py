"""Child processes, and what they and the machine have used."""

import os
import re
import subprocess
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from failure import Failure

TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
# The kernel ends such a child even if the benchmark gets SIGKILL.
DIES_WITH_PARENT = ["setpriv", "--pdeathsig", "KILL"]


@dataclass(frozen=True)
class Folders:
    """Where a run has its files. Children work in `keys`, so their flags name certificates without a folder."""

    keys: Path
    data: Path
    logs: Path


@dataclass(frozen=True)
class Usage:
    cpu_seconds: float = 0
    written_bytes: int = 0
    anonymous_bytes: int = 0
    resident_bytes: int = 0

    def __add__(self, other: Usage) -> Usage:
        return Usage(
            self.cpu_seconds + other.cpu_seconds,
            self.written_bytes + other.written_bytes,
            self.anonymous_bytes + other.anonymous_bytes,
            self.resident_bytes + other.resident_bytes,
        )


class Process:
    """A child whose counters go on across restarts."""

    def __init__(self, name: str, folders: Folders) -> None:
        self.name = name
        self.folders = folders
        self.log = folders.logs / f"{name}.log"
        self.child: subprocess.Popen[bytes] | None = None
        self.earlier = Usage()

    def start(self, command: Sequence[str | Path]) -> None:
        with self.log.open("ab") as log:
            self.child = subprocess.Popen(
                [*DIES_WITH_PARENT, *command],
                cwd=self.folders.keys,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # Ctrl-C is for the benchmark alone, which would take a child's exit for a failure.
                start_new_session=True,
            )

    def check(self) -> None:
        if self.child and (code := self.child.poll()) is not None:
            lines = self.log.read_text(errors="replace").splitlines()[-15:]
            ending = "".join(f"\n    {line[:400]}" for line in lines)
            raise Failure(f"{self.name} has exited with code {code}. Its log ends with:{ending}")

    def usage(self) -> Usage:
        self.check()
        if not self.child:
            return self.earlier
        folder = Path(f"/proc/{self.child.pid}")
        try:
            stat, status, io = ((folder / name).read_text() for name in ("stat", "status", "io"))
        except OSError as error:
            self.check()
            raise Failure(f"cannot measure {self.name}: {error}") from error
        user, system = stat.rsplit(")", 1)[1].split()[11:13]
        fields = {name: int(value) for name, value in re.findall(r"^(\w+):\s+(\d+)", status + io, re.MULTILINE)}
        # A process that is exiting has no memory fields. The next check reports its exit.
        anonymous, resident = (1024 * fields.get(name, 0) for name in ("RssAnon", "VmRSS"))
        seconds = (int(user) + int(system)) / TICKS_PER_SECOND
        return self.earlier + Usage(seconds, fields["write_bytes"], anonymous, resident)

    def crash(self) -> None:
        """Kills a child that will be started again."""
        used = self.usage()
        self.earlier = Usage(used.cpu_seconds, used.written_bytes)
        self.kill()

    def kill(self) -> None:
        if self.child:
            self.child.kill()
            self.child.wait()
            self.child = None


def usage_of(processes: Iterable[Process]) -> Usage:
    return sum((process.usage() for process in processes), Usage())


def machine_cpu_seconds() -> float:
    """The busy and the stolen time of all CPUs."""
    user, nice, system, _, _, irq, softirq, steal = map(int, Path("/proc/stat").read_text().split()[1:9])
    return (user + nice + system + irq + softirq + steal) / TICKS_PER_SECOND


def device_written_bytes(folder: Path) -> int | None:
    """What the folder's block device has written, or None without one, as on tmpfs or overlayfs."""
    device = folder.stat().st_dev
    stat = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    return 512 * int(stat.read_text().split()[6]) if stat.exists() else None
