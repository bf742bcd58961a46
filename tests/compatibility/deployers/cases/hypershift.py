"""HyperShift. A pod without the database file renews its membership, and a sidecar proxies the metrics."""

from container import Command
from deployer import MOUNTED_SNAPSHOT, Deployer, Node, flags, variables
from servers import QUORATE
from system import NotYet


class HyperShift(Deployer):
    # OpenShift assigns a user that the image does not know.
    domain, user, programs = ".etcd-discovery.clusters.svc", 1000650000, "/usr/bin"
    volume, below, secrets = "/var/lib", "data", "/etc/etcd/tls"

    def prepare(self, node: Node) -> None:
        is_lost = not self.database(node).is_file() and bool(self.ready())
        if is_lost:
            self.enrol_again(node)
        node.initial = self.initial(self.nodes, "existing" if is_lost else "new")
        # HyperShift's certificate has a common name, which OpenShift's fork of etcd accepts, but not the control.
        role = "peer" if node.server == QUORATE else "server"
        proxy = {
            "endpoints": "https://localhost:2382",
            "listen-addr": "127.0.0.1:2383",
            "metrics-addr": "https://0.0.0.0:2381",
            "advertise-client-url": '""',
        }
        proxy |= dict.fromkeys(["key", "key-file"], f"{self.secrets}/{role}.key")
        proxy |= dict.fromkeys(["cert", "cert-file"], f"{self.secrets}/{role}.crt")
        proxy |= dict.fromkeys(["cacert", "trusted-ca-file"], f"{self.secrets}/ca.crt")
        allowed = {"QUORATE_ALLOW_CERT_COMMON_NAME": "true"}
        node.pod.spawn(Command(["etcd", "grpc-proxy", "start", *flags(proxy)], allowed), "-proxy")

    def command(self, node: Node) -> Command:
        settings = self.basics(node, node.machine.address, "localhost") | self.tls() | node.initial
        settings |= {
            "listen-metrics-urls": "https://0.0.0.0:2382",
            "quota-backend-bytes": "8589934592",
            "snapshot-count": "10000",
            "enable-pprof": "true",
            "metrics": "extensive",
        }
        return Command(["/bin/sh", "-c", "exec /usr/bin/etcd"], variables(settings))

    def check(self, node: Node) -> None:
        super().check(node)
        if "etcd_server_has_leader 1" not in node.machine.get("https://localhost:2381/metrics"):
            raise NotYet("the sidecar does not pass on the member's metrics")

    def replace(self, node: Node) -> None:
        self.lose(node)
        self.start(node)

    def restore_one(self, node: Node, founders: list[Node]) -> None:
        node.pod.run("/usr/bin/etcdutl", "snapshot", "status", MOUNTED_SNAPSHOT, "-w", "table")
        options = [*self.restore_flags(node, founders, "/var/lib/restore"), "--bump-revision", "1000000000"]
        node.pod.run("/usr/bin/etcdutl", "snapshot", "restore", MOUNTED_SNAPSHOT, *options, "--mark-compacted")
        (node.volume / "restore").rename(self.data(node))
