"""The operator of cozystack. A replacement has a new name, and a restore keeps only the folder `member`."""

import shutil

from container import Command
from deployer import MOUNTED_SNAPSHOT, Deployer, Node, flags
from system import NotYet


class Cozystack(Deployer):
    domain, user = ".cluster.default.svc", 65532
    founds_together, joins_as = False, "learner"
    probes = ["http://127.0.0.1:2381/health"]

    def command(self, node: Node) -> Command:
        settings = self.basics(node) | self.tls() | node.initial
        settings |= {"initial-cluster-token": self.token, "listen-metrics-urls": "http://0.0.0.0:2381"}
        if self.ready():
            settings["initial-cluster-state"] = "existing"
        return Command(["etcd", *flags(settings)])

    def check(self, node: Node) -> None:
        super().check(node)
        if not node.machine.accepts(2380):
            raise NotYet("the liveness probe finds the peer port closed")

    def replace(self, node: Node) -> None:
        self.lose(node)
        self.remove(node)
        self.nodes[self.nodes.index(node)] = self.spare
        self.join(self.spare)

    def restore_one(self, node: Node, founders: list[Node]) -> None:
        options = self.restore_flags(node, founders, f"{self.volume}/.restore")
        node.pod.run("/usr/local/bin/etcdutl", "snapshot", "restore", MOUNTED_SNAPSHOT, "--skip-hash-check", *options)
        (node.volume / ".restore/member").rename(node.volume / "member")
        shutil.rmtree(node.volume / ".restore")
