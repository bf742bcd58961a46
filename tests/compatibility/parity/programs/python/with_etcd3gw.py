"""The application of etcd3gw in the parity suite: with_etcd3gw.py NAME ENDPOINT."""

import sys
import threading
from collections.abc import Iterable, Mapping
from typing import Any
from urllib.parse import urlsplit

from etcd3gw.client import Etcd3Client
from etcd3gw.lock import Lock

from application import LEASE_SECONDS, PASSWORD, USER, run, say


def report(events: Iterable[Mapping[str, Any]]) -> None:
    for event in events:
        say(f"event {event['kv']['value'].decode()}")
    say("lost watch it has ended")


def log_in(client: Etcd3Client) -> None:
    """The library has no login, so its users put a token into its session."""
    login = {"name": USER, "password": PASSWORD}
    answer = client.post(client.get_url("/auth/authenticate"), json=login)
    client.session.headers["Authorization"] = answer["token"]


def renew(client: Etcd3Client, lock: Lock) -> None:
    """Follows the advice of docs/operations/migration.md for a token that is no longer valid."""
    try:
        lock.refresh()
    except Exception:
        if not USER:
            raise
        log_in(client)
        lock.refresh()


def main() -> None:
    name = sys.argv[1]
    host, port = urlsplit(sys.argv[2]).netloc.split(":")
    client = Etcd3Client(host, int(port))
    if USER:
        log_in(client)
    lock = client.lock(name, ttl=LEASE_SECONDS)
    if not lock.acquire():
        sys.exit("the lock is taken")
    say(f"holds lock {lock.key}")
    events, _cancel = client.watch("marker")
    say("holds watch")
    threading.Thread(target=report, args=(events,), daemon=True).start()
    key = f"{name}/key"
    run(lambda: client.put(key, "value"), lambda: client.get(key), lambda: renew(client, lock))


if __name__ == "__main__":
    main()
