"""Commands, mounts and waiting, and the ways in which they fail."""

import ctypes
import os
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

# The watchdog of one wait, in seconds.
PATIENCE = 90
LIBC = ctypes.CDLL(None, use_errno=True)
MS_RDONLY, MS_REMOUNT, MS_BIND, MNT_DETACH = 1, 32, 4096, 2


class Failure(Exception):
    """The case has failed."""


class NotYet(Failure):
    """A failure that a later attempt may not have."""


def expect(holds: object, otherwise: str) -> None:
    if not holds:
        raise Failure(otherwise)


def until[T](what: str, attempt: Callable[[], T], seconds: float = PATIENCE, pause: float = 0.5) -> T:
    """Repeats `attempt` while it returns False or raises NotYet."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            if (result := attempt()) is not False:
                return result
            reason = ""
        except NotYet as error:
            reason = f": {error}"
        expect(time.monotonic() < deadline, f"waited {seconds} s for {what}{reason}")
        time.sleep(pause)


def run(*command: str | Path, text: str = "", env: dict[str, str] | None = None, cwd: Path | None = None) -> str:
    """The output of a command. It inherits no variables, because those of the caller may name a real cluster."""
    words = [tool(str(command[0])), *map(str, command[1:])]
    done = subprocess.run(
        words, input=text, env=env or {}, cwd=cwd, capture_output=True, text=True, errors="replace", timeout=PATIENCE
    )
    if done.returncode:
        raise NotYet(f"{Path(words[0]).name} exits with {done.returncode}: {done.stderr.strip()[-400:]}")
    return done.stdout


def tool(name: str) -> str:
    found = shutil.which(name)
    expect(found, f"{name} is missing")
    return str(found)


def checked(result: int, what: str) -> None:
    if result:
        raise OSError(ctypes.get_errno(), f"{what}: {os.strerror(ctypes.get_errno())}")


def mount(kind: str, target: Path, options: str = "") -> None:
    target.mkdir(parents=True, exist_ok=True)
    checked(LIBC.mount(kind.encode(), bytes(target), kind.encode(), 0, options.encode()), f"mount {target}")


def bind(source: Path, target: Path, writable: bool = False) -> None:
    if not target.exists():
        target.parent.mkdir(parents=True, exist_ok=True)
        (target.mkdir if source.is_dir() else target.touch)()
    checked(LIBC.mount(bytes(source), bytes(target), None, MS_BIND, None), f"bind {target}")
    if not writable:
        checked(LIBC.mount(None, bytes(target), None, MS_BIND | MS_REMOUNT | MS_RDONLY, None), f"protect {target}")


def unmount(target: Path) -> None:
    checked(LIBC.umount2(bytes(target), MNT_DETACH), f"unmount {target}")


def empty(folder: Path) -> None:
    """Deletes the content only, because the folder may be mounted somewhere."""
    for entry in folder.iterdir():
        if entry.is_dir():
            shutil.rmtree(entry)
        else:
            entry.unlink()


def give(folder: Path, user: int) -> None:
    for path in [folder, *folder.rglob("*")]:
        os.chown(path, user, user)


def copy(source: Path, target: Path) -> Path:
    """Copies from the first byte to the last in small pieces, as Go's io.Copy does."""
    expect(source.is_file(), f"there is no {Path(*source.parts[-3:])} to copy")
    with source.open("rb", buffering=0) as reader, target.open("wb") as writer:
        while piece := reader.read(32 << 10):
            writer.write(piece)
    return target
