"""Copies the database file of a member under writes, and counts the copies that etcd's library cannot open."""

import base64
import http.client
import json
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from cases.testcontainers import Testcontainers
from client import library
from sandbox import OWN
from servers import Server
from system import PATIENCE, NotYet, copy, expect

KEYS, VALUE_BYTES = 10_000, 1100
SECONDS_BETWEEN_COMPACTIONS = 2


class Writer:
    """Uses the JSON gateway, because a process for each write would be too slow."""

    def __init__(self, address: str) -> None:
        self.connection = http.client.HTTPConnection(address, 2379, timeout=PATIENCE)
        self.random = random.Random(0)
        self.done = threading.Event()

    def call(self, method: str, request: object) -> int:
        self.connection.request("POST", f"/v3/kv/{method}", json.dumps(request).encode())
        response = self.connection.getresponse()
        body = response.read()
        expect(response.status == 200, f"{method} has failed: {body!r}")
        return int(json.loads(body)["header"]["revision"])

    def put_of(self, number: int) -> dict[str, str]:
        pair = {"key": b"/keys/%d" % number, "value": self.random.randbytes(VALUE_BYTES)}
        return {name: base64.b64encode(content).decode() for name, content in pair.items()}

    def fill(self) -> None:
        for first in range(0, KEYS, 100):
            self.call("txn", {"success": [{"requestPut": self.put_of(it)} for it in range(first, first + 100)]})

    def keep_writing(self, rate: int) -> float:
        """Returns the rate that it has reached."""
        began, writes = time.monotonic(), 0
        while not self.done.wait(began + writes / rate - time.monotonic()):
            revision = self.call("put", self.put_of(self.random.randrange(KEYS)))
            writes += 1
            if writes % (rate * SECONDS_BETWEEN_COMPACTIONS) == 0:
                self.call("compaction", {"revision": revision - rate})
        return writes / (time.monotonic() - began)


def run(server: Server, count: int, rate: int) -> int:
    deployer = Testcontainers(server)
    (node,) = deployer.nodes = deployer.nodes[:1]
    deployer.found()
    writer = Writer(node.machine.address)
    writer.fill()
    failed, revisions = 0, set()
    with ThreadPoolExecutor(1) as pool:
        reached = pool.submit(writer.keep_writing, rate)
        try:
            time.sleep(2 * SECONDS_BETWEEN_COMPACTIONS)
            for number in range(count):
                # A fixed pause could keep the copies in step with the commits.
                time.sleep(random.uniform(0, 0.2))
                file = copy(deployer.database(node), OWN / "copy.db")
                try:
                    revisions.add(json.loads(library("snapshot", "status", file, "--write-out=json"))["revision"])
                    library("hashkv", file)
                except NotYet as error:
                    failed += 1
                    print(f"{server.name}, copy {number}: {error}", flush=True)
        finally:
            writer.done.set()
    print(
        f"{server.name}: {failed} of {count} copies fail; the others have {len(revisions)} different revisions;"
        f" {deployer.database(node).stat().st_size / 1e6:.0f} MB, {reached.result():.0f} writes/s"
    )
    return 0
