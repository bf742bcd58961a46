"""k0smotron. A pod without the database file renews its membership. It has no restore, so that step is a user's."""

from container import Command
from deployer import Deployer, Node, flags, variables


class K0smotron(Deployer):
    domain, programs = ".kmc-etcd", "/usr/local/bin"
    volume, secrets = "/var/lib/k0s/etcd", "/var/lib/k0s/pki/etcd"

    def prepare(self, node: Node) -> None:
        # The service answers only if a pod is ready.
        if not self.database(node).is_file() and self.ready():
            self.enrol_again(node)
            (node.volume / "existing").touch()

    def command(self, node: Node) -> Command:
        settings = self.basics(node) | self.tls()
        settings |= {
            "tls-min-version": "TLS1.2",
            "enable-pprof": "false",
            "auto-compaction-mode": "periodic",
            "auto-compaction-retention": "5m",
            "snapshot-count": "10000",
        }
        initial = self.initial(self.nodes, "existing" if (node.volume / "existing").exists() else "new")
        return Command(["/bin/bash", "-c", 'exec etcd "$@"', "bash", *flags(settings)], variables(initial))

    def check(self, node: Node) -> None:
        self.etcdctl(node, "endpoint", "health", at=node)

    def replace(self, node: Node) -> None:
        self.lose(node)
        self.start(node)
