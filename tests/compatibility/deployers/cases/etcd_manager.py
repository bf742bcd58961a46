"""etcd-manager of kops. The image is only a volume, and a restore copies the keys out of a temporary member."""

import signal

from client import Client
from container import Command
from deployer import MOUNTED_SNAPSHOT, Deployer, Node, Settings, flags, variables
from servers import QUORATE, VERSION, Image, Server
from system import Failure, bind, until

OPT = f"/opt/etcd-v{VERSION}"


class EtcdManager(Deployer):
    domain, volume, below = ".internal.example.test", "/rootfs/mnt/main", "data/cluster"
    stop_signal = signal.SIGKILL

    def image(self, server: Server) -> Image:
        return Image(self.layer(server))

    def mount(self, node: Node) -> None:
        super().mount(node)
        bind(node.server.image().files, node.pod.path(OPT))

    def with_settings(self, node: Node, settings: Settings, *words: str) -> Command:
        settings = settings | self.tls() | {"logger": "zap", "log-outputs": "stdout", "strict-reconfig-check": "true"}
        if node.server == QUORATE:
            settings["quorate-under-deployer"] = "true"
        return Command([f"{OPT}/usr/local/bin/etcd", *words], variables(settings))

    def command(self, node: Node) -> Command:
        return self.with_settings(node, self.basics(node) | node.initial | {"initial-cluster-token": self.token})

    def check(self, node: Node) -> None:
        super().check(node)
        if node.server == QUORATE and "--under-deployer" not in node.member.output():
            raise Failure("ETCD_QUORATE_UNDER_DEPLOYER has no effect")

    def keys_of_backup(self, node: Node) -> dict[str, str]:
        clients, peers = "unixs://127.0.0.1:8002", "unixs://127.0.0.1:8003"
        self.create(node)
        node.pod.path("/tmp/restore").mkdir(parents=True)
        settings = {
            "name": "restore",
            "data-dir": "/tmp/restore/data",
            "initial-cluster": f"restore={peers}",
            "initial-cluster-token": "restore",
            "initial-advertise-peer-urls": peers,
        }
        node.pod.run(f"{OPT}/usr/local/bin/etcdutl", "snapshot", "restore", MOUNTED_SNAPSHOT, *flags(settings))
        settings |= {"listen-peer-urls": peers, "listen-client-urls": clients, "advertise-client-urls": clients}
        node.pod.spawn(self.with_settings(node, settings, "--force-new-cluster"), "-restore", workdir="/tmp/restore")
        keys = until("the temporary member", Client(node.machine, clients, node.pod.path("/tmp/restore")).keys)
        self.stop(node)
        return keys

    def restore(self) -> None:
        for node in self.nodes:
            self.lose(node)
        keys = self.keys_of_backup(self.nodes[0])
        self.token = "after-restore"
        self.found()
        self.client().put(keys)
