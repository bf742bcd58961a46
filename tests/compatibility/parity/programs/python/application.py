"""What the applications of both Python libraries share. ../../journal.rs describes the output."""

import itertools
import os
import threading
import time
from collections.abc import Callable

LEASE_SECONDS = 30
USER = os.environ.get("APP_USER")
PASSWORD = os.environ.get("APP_PASSWORD")

Request = Callable[[], object]

_numbers = itertools.count()


def say(text: str) -> None:
    line = f"{time.time_ns() // 1_000_000} {' '.join(text.split())}\n"
    # A single write keeps the lines of different threads apart.
    os.write(1, line.encode())


def _call(request: Request) -> None:
    number = next(_numbers)
    say(f"call {number}")
    try:
        request()
    except Exception as error:
        say(f"failed {number} {type(error).__name__}: {error}")
    else:
        say(f"ok {number}")


def run(put: Request, get: Request, renew: Request) -> None:
    """Makes ten calls a second. Neither library renews a lease by itself, so a call does that."""
    for turn in itertools.count(1):
        is_due = turn % (10 * LEASE_SECONDS // 3) == 0
        request = renew if is_due else (put, get)[turn % 2]
        threading.Thread(target=_call, args=(request,), daemon=True).start()
        time.sleep(0.1)
