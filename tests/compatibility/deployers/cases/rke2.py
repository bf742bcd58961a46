"""RKE2. It passes only a file, reads a copy of the database at each start, and resets a cluster under a new name."""

import json
import re
import shutil
import signal
from secrets import token_hex

from client import Client, library
from container import Command
from deployer import SNAPSHOT, Deployer, Node, Settings
from sandbox import OWN
from servers import OLDER, QUORATE
from system import NotYet, copy, expect, give, until


class Rke2(Deployer):
    # With the profile `cis`, the member runs as the machine's user `etcd`.
    user, volume = 998, "/var/lib/rancher/rke2/server/db/etcd"
    secrets = "/var/lib/rancher/rke2/server/tls/etcd"
    founds_together, joins_as = False, "learner"
    probes = ["http://localhost:2381/health?serializable=true"]
    # The keys that the user adds to the file.
    etcd_arg: Settings = {}
    is_resetting = False

    def url(self, node: Node, port: int) -> str:
        return f"https://127.0.0.1:{port}" if self.is_resetting else super().url(node, port)

    def command(self, node: Node) -> Command:
        hosts = ["127.0.0.1"] if self.is_resetting else ["127.0.0.1", node.machine.address]
        settings = self.basics(node, *hosts) | node.initial | self.etcd_arg
        settings |= {
            "listen-peer-urls": ",".join(f"https://{host}:2380" for host in hosts),
            "listen-client-http-urls": "https://127.0.0.1:2382",
            "listen-metrics-urls": "http://127.0.0.1:2381",
            "snapshot-count": "10000",
            "heartbeat-interval": "500",
            "election-timeout": "5000",
            "logger": "zap",
            "log-outputs": "[stderr]",
            "experimental-initial-corrupt-check": "true",
            "experimental-watch-progress-notify-interval": "5000000000",
        }
        if self.is_resetting:
            settings["force-new-cluster"] = "true"
        if node.initial["initial-cluster-state"] == "existing":
            del settings["initial-advertise-peer-urls"]
        sections = {
            "client-transport-security": self.tls_of("server"),
            "peer-transport-security": self.tls_of("peer"),
            "socket-options": {"reuse-address": "true", "reuse-port": "true"},
        }
        lines = [f"{key}: {value}" for key, value in settings.items()]
        for name, section in sections.items():
            lines += [f"{name}:", *(f"  {key}: {value}" for key, value in section.items())]
        (node.volume / "config").write_text("\n".join(lines) + "\n")
        (node.volume / "name").write_text(node.name)
        give(node.volume, self.user)
        return Command(["etcd", f"--config-file={self.volume}/config"], {"FILE_HASH": "0"})

    def open_copy(self, node: Node) -> tuple[int, bytes]:
        """The revision and the bytes of a copy of the database."""
        file = copy(self.database(node), OWN / "etcd-tmp.db")
        opened = json.loads(library("hashkv", file, "--write-out=json", version=OLDER))
        return opened["hashRevision"], file.read_bytes()

    def read_bootstrap_data(self, node: Node) -> None:
        revision, content = self.open_copy(node)
        # etcdutl prints no rows, so they are looked for in the bytes. In a page, a value follows its key.
        expect(re.search(rb"consistent_index(?!\0{8})", content), "the copy has no consistent index")
        expect(revision > 1 and b"/bootstrap/" in content, "the copy has no bootstrap data")

    def restart(self, node: Node) -> None:
        expect((node.volume / "member/wal").is_dir(), "without member/wal, the member is taken for new")
        # Writes reach the file some time after their answer.
        until("the first write in the file", lambda: self.open_copy(node)[0] > 1)
        # The member runs on during a restart of the service, and not during that of the machine.
        self.read_bootstrap_data(node)
        self.stop(node)
        self.read_bootstrap_data(node)
        self.start(node)

    def check(self, node: Node) -> None:
        super().check(node)
        client = Client(node.machine, "https://127.0.0.1:2379")
        client.run("defrag")
        client.run("alarm", "disarm")
        (status,) = client.each("status")
        listed = [(it.get("name"), it["peerURLs"]) for it in client.ask("member", "list")["members"]]
        if status["Status"].get("errors") or (node.name, [self.url(node, 2380)]) not in listed:
            raise NotYet(f"{status}, {listed}")

    def rename(self, node: Node) -> None:
        node.name = f"{node.machine.name}-{token_hex(4)}"

    def join(self, node: Node) -> None:
        self.rename(node)
        super().join(node)

    def reset(self, node: Node, restores: bool) -> None:
        self.is_resetting = True
        self.rename(node)
        node.initial = self.initial([node], "new")
        if restores:
            shutil.rmtree(node.volume)
            library("snapshot", "restore", SNAPSHOT, *self.restore_flags(node, [node], node.volume), version=OLDER)
        self.launch(node)
        client = self.client(node)
        until("the new name", lambda: self.is_listening(node) and list(client.members()) == [node.name])
        expect("/bootstrap/token" in client.keys(), "the reset has lost the keys")
        # The restore has left a cluster of one voter, whose revision stays.
        is_raised = client.ask("get", "health")["header"]["revision"] > 1_000_000_000
        expect(is_raised == (node.server == QUORATE and not restores), f"the revision is raised: {is_raised}")
        self.is_resetting = False
        client.run("member", "update", client.members()[node.name], f"--peer-urls={self.url(node, 2380)}")
        self.stop(node)

    def restore(self) -> None:
        first, *others = self.nodes
        for node in others:
            self.lose(node)
        self.stop(first, signal.SIGKILL)
        self.reset(first, restores=False)
        self.reset(first, restores=True)
        self.read_bootstrap_data(first)
        self.found()
