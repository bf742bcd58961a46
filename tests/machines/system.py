"""Commands, waiting and background checks, and the ways in which they fail."""

import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
# The watchdog of one command or wait, in seconds.
PATIENCE = 900
BEGAN = time.monotonic()


class Failure(Exception):
    """The case has failed."""


def expect(holds: object, otherwise: str) -> None:
    if not holds:
        raise Failure(otherwise)


def say(text: str) -> None:
    print(f"{time.monotonic() - BEGAN:5.0f} s  {text}", flush=True)


def run(*command: str | Path, text: str = "") -> str:
    """The output of a command, which has to succeed."""
    try:
        done = subprocess.run(command, input=text, capture_output=True, text=True, errors="replace", timeout=PATIENCE)
    except subprocess.TimeoutExpired as late:
        raise Failure(f"{command[-1]} hangs: {late.stdout!r} {late.stderr!r}"[-5000:]) from None
    expect(not done.returncode, f"{command[-1]}\nexits with {done.returncode}: {(done.stdout + done.stderr)[-3000:]}")
    return done.stdout


def until[T](what: str, attempt: Callable[[], T], seconds: float = 300) -> T:
    """Repeats `attempt` while it fails or returns False."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            if (result := attempt()) is not False:
                return result
            reason = ""
        except (Failure, OSError) as error:
            reason = f": {error}"
        expect(time.monotonic() < deadline, f"waited {seconds} s for {what}{reason}")
        time.sleep(1)


@contextmanager
def repeating(action: Callable[[], None], pause: float) -> Iterator[None]:
    """Repeats `action` in the background. Its first exception is raised when the block ends."""
    is_over = threading.Event()
    errors: list[Exception] = []

    def repeat() -> None:
        try:
            while not is_over.wait(pause):
                action()
        except Exception as error:
            say(f"a background check has failed: {error}")
            errors.append(error)

    thread = threading.Thread(target=repeat, daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
    if errors:
        raise errors[0]
