"""The application of python-etcd3 in the parity suite: with_etcd3.py NAME ENDPOINT."""

import sys
from urllib.parse import urlsplit

import etcd3

from application import LEASE_SECONDS, run, say


def on_response(response: etcd3.watch.WatchResponse | Exception) -> None:
    if isinstance(response, Exception):
        say(f"lost watch {response}")
        return
    for event in response.events:
        say(f"event {event.value.decode()}")


def main() -> None:
    name = sys.argv[1]
    endpoint = urlsplit(sys.argv[2])
    client = etcd3.client(endpoint.hostname, endpoint.port)
    lock = client.lock(name, ttl=LEASE_SECONDS)
    if not lock.acquire():
        sys.exit("the lock is taken")
    say(f"holds lock {lock.key}")
    client.add_watch_callback("marker", on_response)
    say("holds watch")
    key = f"{name}/key"
    run(lambda: client.put(key, "value"), lambda: client.get(key), lock.refresh)


if __name__ == "__main__":
    main()
