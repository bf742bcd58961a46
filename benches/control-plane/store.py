"""The cluster under test, with the flags of kubeadm."""

import asyncio
import time

import certificates
import metrics
from client import JSON, Client, Request
from failure import Failure
from processes import Folders, Process
from settings import MEMBERS, Server

FLAGS = """
    --cert-file=server.crt --key-file=server.key --trusted-ca-file=etcd-ca.crt --client-cert-auth=true
    --peer-cert-file=peer.crt --peer-key-file=peer.key --peer-trusted-ca-file=etcd-ca.crt --peer-client-cert-auth=true
    --snapshot-count=10000 --feature-gates=InitialCorruptCheck=true --watch-progress-notify-interval=5s
""".split()
CLIENT_PORTS, PEER_PORTS, METRICS_PORTS = (range(first, first + MEMBERS) for first in (32000, 32010, 32020))

REVISION = "etcd_debugging_mvcc_current_revision"
COMPACT_REVISION = "etcd_debugging_mvcc_compact_revision"
FINISHED_COMPACTIONS = "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count"
COMPACTED_REVISIONS = "etcd_debugging_mvcc_db_compaction_keys_total"


def url(port: int) -> str:
    return f"https://127.0.0.1:{port}"


class Member:
    def __init__(self, number: int, server: Server, folders: Folders) -> None:
        self.name = f"member-{number}"
        self.port = CLIENT_PORTS[number]
        self.process = Process(self.name, folders)
        self.client = Client([self.port], certificates.client_context(folders.keys, "etcd-ca", "client"))
        self.monitor = Client([METRICS_PORTS[number]], None)
        self.command = [
            str(server.program),
            f"--name={self.name}",
            f"--data-dir={folders.data / self.name}",
            f"--listen-client-urls={url(self.port)}",
            f"--advertise-client-urls={url(self.port)}",
            f"--listen-peer-urls={url(PEER_PORTS[number])}",
            f"--initial-advertise-peer-urls={url(PEER_PORTS[number])}",
            f"--listen-metrics-urls=http://127.0.0.1:{METRICS_PORTS[number]}",
            "--initial-cluster=" + ",".join(f"member-{peer}={url(port)}" for peer, port in enumerate(PEER_PORTS)),
            *FLAGS,
            *(flag.replace("{member}", self.name) for flag in server.flags),
        ]

    def start(self) -> None:
        self.process.start(self.command)

    async def state(self) -> tuple[int, int, int]:
        """The revision, the compacted revision, and the hash of the history between them."""
        response = await self.client.call(Request("POST", "/v3/maintenance/hashkv", {}, JSON))
        try:
            answer = response.json()
            return int(answer["header"]["revision"]), int(answer["compact_revision"]), int(answer["hash"])
        except (KeyError, ValueError) as error:
            raise Failure(f"{self.name} does not tell its hash: {response}") from error


class Store:
    def __init__(self, server: Server, folders: Folders) -> None:
        self.members = [Member(number, server, folders) for number in range(MEMBERS)]
        self.processes = [member.process for member in self.members]

    async def is_ready(self) -> bool:
        return all([await member.monitor.is_ready() for member in self.members])

    async def metrics(self) -> list[str]:
        return await asyncio.gather(*(member.monitor.metrics() for member in self.members))

    async def leader(self) -> Member:
        while True:
            for member, text in zip(self.members, await self.metrics(), strict=True):
                if metrics.value(text, "etcd_server_is_leader"):
                    return member
            await asyncio.sleep(0.5)

    async def agreement(self) -> str:
        """Checks that the members hold the same history, once nothing writes. A follower may take a moment."""
        deadline = time.monotonic() + 20
        while len(set(states := [await member.state() for member in self.members])) > 1:
            if time.monotonic() > deadline:
                raise Failure(f"the members disagree. Their revision, compacted revision and hash: {states}")
            await asyncio.sleep(0.5)
        return "The members agree: revision {}, compacted to {}, hash {}.".format(*states[0])

    def stop(self) -> None:
        for member in self.members:
            member.process.kill()
            member.client.close()
            member.monitor.close()
