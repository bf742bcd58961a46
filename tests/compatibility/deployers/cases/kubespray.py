"""Kubespray in its default mode: programs from the tarball, in a unit of Type=notify."""

import socket

from container import Command
from deployer import MOUNTED_SNAPSHOT, Deployer, Node, variables
from servers import ETCD, FOLDER, PROGRAMS, QUORATE, VERSION, Image, Server, place
from system import PATIENCE, Failure, expect, until


class Kubespray(Deployer):
    secrets, token = "/etc/ssl/etcd/ssl", "k8s_etcd"
    probes = ["https://127.0.0.1:2379/health"]

    def __init__(self, server: Server) -> None:
        super().__init__(server)
        self.notifications: dict[str, socket.socket] = {}

    def image(self, server: Server) -> Image:
        expect((server.tarball / FOLDER).is_dir(), f"the tarball has no folder {FOLDER}")
        for name in PROGRAMS:
            place(server.tarball / FOLDER / name, self.layer(server) / "usr/local/bin" / name)
        return Image(self.layer(server), {"PATH": "/usr/local/bin"})

    def prepare(self, node: Node) -> None:
        printed = node.pod.run("etcd", "--version")
        expect(f"etcd Version: {VERSION}" in printed, f"each run would restart the member: {printed}")
        node.pod.path("/run").mkdir()
        listener = self.notifications[node.name] = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        listener.bind(str(node.pod.path("/run/notify")))
        listener.settimeout(PATIENCE)

    def command(self, node: Node) -> Command:
        settings = self.basics(node, node.machine.address, "127.0.0.1") | self.tls()
        settings |= self.initial(self.nodes, "existing") if len(self.ready()) == 2 else node.initial
        settings |= {
            "initial-cluster-token": self.token,
            "metrics": "basic",
            "election-timeout": "5000",
            "heartbeat-interval": "250",
            "proxy": "off",
            "auto-compaction-retention": "8",
            "snapshot-count": "100000",
            "quota-backend-bytes": "2147483648",
            "max-request-bytes": "1572864",
            "log-level": "info",
            "max-snapshots": "5",
            "max-wals": "5",
            "experimental-initial-corrupt-check": "True",
            "experimental-watch-progress-notify-interval": "5s",
        }
        if node.server == QUORATE:
            settings["quorate-under-deployer"] = "true"
        return Command(["/usr/local/bin/etcd"], variables(settings) | {"NOTIFY_SOCKET": "/run/notify"})

    def settle(self, node: Node) -> None:
        with self.notifications.pop(node.name) as listener:
            try:
                while b"READY=1" not in listener.recv(4096).splitlines():
                    pass
            except TimeoutError:
                raise Failure(f"{node.name} has not told systemd that it is ready") from None
        super().settle(node)
        if len(self.ready()) == len(self.nodes):
            until("the status", lambda: self.etcdctl(node, "endpoint", "--cluster", "status"))
            until("the health", lambda: self.etcdctl(node, "endpoint", "--cluster", "health"))

    def join(self, node: Node) -> None:
        self.create(node)
        self.enrol_again(node)
        node.initial = self.initial([*self.ready(), node], "existing")
        self.start(node)

    def replace(self, node: Node) -> None:
        self.lose(node)
        self.join(node)

    def back_up(self) -> None:
        self.etcdctl(self.nodes[0], "snapshot", "save", MOUNTED_SNAPSHOT)

    def restore(self) -> None:
        self.founds_together = False
        super().restore()

    def restore_one(self, node: Node, founders: list[Node]) -> None:
        # Kubespray calls etcdctl, which has lost this command in etcd 3.6.
        program = "etcdutl" if node.server == ETCD else "etcdctl"
        node.pod.run(program, "snapshot", "restore", MOUNTED_SNAPSHOT, *self.restore_flags(node, founders, self.volume))
