"""Talos. It tells an empty directory by its entries, and recovers from a raw copy of the database file."""

import json

from client import library
from container import Command
from deployer import SNAPSHOT, Deployer, Node, flags
from system import copy, give, until


class Talos(Deployer):
    user, open_files, secrets = 60, 10240, "/system/secrets/etcd"
    founds_together, joins_as = False, "learner"

    def command(self, node: Node) -> Command:
        settings = self.basics(node) | self.tls()
        settings |= {
            "auto-tls": "false",
            "peer-auto-tls": "false",
            "listen-client-http-urls": "https://0.0.0.0:2383",
            "watch-progress-notify-interval": "5s",
            "tls-min-version": "TLS1.3",
        }
        if not any(node.volume.iterdir()):
            settings |= node.initial
        gates = [f"--feature-gates={gate}=true" for gate in ("InitialCorruptCheck", "CompactHashCheck")]
        return Command(["/usr/local/bin/etcd", *sorted(flags(settings) + gates)])

    def back_up(self) -> None:
        revision = self.client().ask("get", "health")["header"]["revision"]

        def is_current() -> bool:
            file = copy(self.database(self.nodes[2]), SNAPSHOT)
            return bool(json.loads(library("snapshot", "status", file, "--write-out=json"))["revision"] == revision)

        # Writes reach the file some time after their answer.
        until("a copy with the last write", is_current)

    def restore_one(self, node: Node, founders: list[Node]) -> None:
        library("snapshot", "status", SNAPSHOT)
        library("snapshot", "restore", SNAPSHOT, "--skip-hash-check", *self.restore_flags(node, founders, node.volume))
        give(node.volume, self.user)
