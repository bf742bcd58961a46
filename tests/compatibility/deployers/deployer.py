"""What most deployers do to a cluster. Each case says where its own deployer differs."""

import signal
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import network
from client import Client
from container import Command, Container, Process
from network import PKI, Machine
from sandbox import OWN
from servers import Image, Server
from system import Failure, bind, empty, give, until

Settings = dict[str, str]
SNAPSHOT = OWN / "backups/snapshot.db"
# The same file, as a container sees it.
MOUNTED_SNAPSHOT = "/backups/snapshot.db"


def flags(settings: Settings) -> list[str]:
    return [f"--{name}={value}" for name, value in settings.items()]


def variables(settings: Settings) -> dict[str, str]:
    return {"ETCD_" + name.upper().replace("-", "_"): value for name, value in settings.items()}


@dataclass
class Node:
    machine: Machine
    server: Server
    name: str
    volume: Path
    # The settings `initial-cluster` and `initial-cluster-state`, as they were at the member's first start.
    initial: Settings = field(default_factory=dict)
    container: Container | None = None
    process: Process | None = None
    is_ready: bool = False

    @property
    def pod(self) -> Container:
        assert self.container
        return self.container

    @property
    def member(self) -> Process:
        assert self.process
        return self.process


class Deployer:
    scheme = "https"
    # Follows the names of the machines. Without it, their addresses are used.
    domain: str | None = None
    user = 0
    open_files: int | None = None
    # Where the volume and the certificates are mounted, and the data directory below the volume.
    volume, below, secrets = "/var/lib/etcd", "", "/etc/etcd/pki"
    # If the deployer needs a shell: the directory in which its image has etcd.
    programs: str | None = None
    etcdutl = "etcdutl"
    founds_together = True
    joins_as: Literal["learner", "voter"] = "voter"
    token = "etcd-cluster"
    stop_signal = signal.SIGTERM
    # The pages that have to answer after each start.
    probes: list[str] = []

    def __init__(self, server: Server) -> None:
        self.server = server
        machines = network.build(4, self.domain)
        *self.nodes, self.spare = [Node(it, server, it.name, OWN / f"volume-{it.name}") for it in machines]
        for folder in [SNAPSHOT.parent, *(node.volume for node in [*self.nodes, self.spare])]:
            folder.mkdir(mode=0o700)
            give(folder, self.user)

    # What the deployer tells a member.

    def command(self, node: Node) -> Command:
        raise NotImplementedError

    def url(self, node: Node, port: int) -> str:
        return f"{self.scheme}://{node.machine.host}:{port}"

    def cluster(self, nodes: list[Node]) -> str:
        return ",".join(f"{node.name}={self.url(node, 2380)}" for node in nodes)

    def initial(self, nodes: list[Node], state: str) -> Settings:
        return {"initial-cluster": self.cluster(nodes), "initial-cluster-state": state}

    def data_dir(self, node: Node) -> str:
        return str(Path(self.volume, self.below))

    def data(self, node: Node) -> Path:
        """The data directory, as the machine sees it."""
        return node.volume / Path(self.data_dir(node)).relative_to(self.volume)

    def database(self, node: Node) -> Path:
        return self.data(node) / "member/snap/db"

    def basics(self, node: Node, *listeners: str) -> Settings:
        """Name, directory and URLs. Clients are served at all `listeners`, and peers at the first."""
        hosts = listeners or ("0.0.0.0",)
        return {
            "name": node.name,
            "data-dir": self.data_dir(node),
            "listen-client-urls": ",".join(f"{self.scheme}://{host}:2379" for host in hosts),
            "listen-peer-urls": f"{self.scheme}://{hosts[0]}:2380",
            "advertise-client-urls": self.url(node, 2379),
            "initial-advertise-peer-urls": self.url(node, 2380),
        }

    def tls_of(self, role: str) -> Settings:
        return {
            "cert-file": f"{self.secrets}/{role}.crt",
            "key-file": f"{self.secrets}/{role}.key",
            "trusted-ca-file": f"{self.secrets}/ca.crt",
            "client-cert-auth": "true",
        }

    def tls(self) -> Settings:
        return self.tls_of("server") | {f"peer-{name}": value for name, value in self.tls_of("peer").items()}

    # How it reaches the cluster.

    def client(self, *nodes: Node) -> Client:
        """A client of these nodes, or of one that is ready."""
        chosen = nodes or self.ready()[:1]
        return Client(chosen[0].machine, ",".join(self.url(node, 2379) for node in chosen))

    def ready(self) -> list[Node]:
        return [node for node in self.nodes if node.is_ready]

    def etcdctl(self, node: Node, *words: str, at: Node | None = None) -> str:
        """Runs the etcdctl of the node's container, against `at` or a member that is ready."""
        env = {"ETCDCTL_API": "3", "ETCDCTL_ENDPOINTS": self.url(at or self.ready()[0], 2379)}
        if self.scheme == "https":
            files = {"CACERT": "ca.crt", "CERT": "server.crt", "KEY": "server.key"}
            env |= {f"ETCDCTL_{name}": f"{self.secrets}/{file}" for name, file in files.items()}
        return node.pod.run("etcdctl", *words, env=env)

    def listed_id(self, node: Node) -> str | None:
        """Finds the member in the text of `member list`, as scripts do."""
        rows = [line.split(", ") for line in self.etcdctl(node, "member", "list", "-w", "simple").splitlines()]
        return next((row[0] for row in rows if row[3] == self.url(node, 2380)), None)

    def enrol_again(self, node: Node) -> str:
        """Removes and adds the member with its own etcdctl. Kubernetes repeats a script that fails."""

        def attempt() -> str:
            if old := self.listed_id(node):
                self.etcdctl(node, "member", "remove", old)
            return self.etcdctl(node, "member", "add", node.name, "--peer-urls", self.url(node, 2380))

        return until(f"the new membership of {node.name}", attempt, pause=1)

    # How it starts and stops a member.

    def image(self, server: Server) -> Image:
        return server.with_shell(self.programs, self.layer(server)) if self.programs else server.image()

    def layer(self, server: Server) -> Path:
        """A directory of this case, on the file system of the server's programs, so that they can be linked."""
        layer = server.home / type(self).__name__ / self.server.name
        layer.mkdir(parents=True, exist_ok=True)
        return layer

    def mount(self, node: Node) -> None:
        bind(node.volume, node.pod.path(self.volume), writable=True)
        bind(PKI, node.pod.path(self.secrets))

    def create(self, node: Node) -> None:
        if not node.container:
            node.container = Container(self.image(node.server), node.machine, self.user, self.open_files)
            bind(SNAPSHOT.parent, node.pod.path(MOUNTED_SNAPSHOT).parent, writable=True)
            self.mount(node)

    def prepare(self, node: Node) -> None:
        """Runs in each new container, before the member."""

    def launch(self, node: Node) -> None:
        self.create(node)
        self.prepare(node)
        node.process = node.pod.spawn(self.command(node))

    def is_listening(self, node: Node) -> bool:
        if node.member.has_ended():
            raise Failure(f"{node.name} has exited: {node.member.output().strip()[-400:]}")
        return node.machine.accepts(2379)

    def check(self, node: Node) -> None:
        """Raises NotYet until the deployer is content with the member."""
        for probe in self.probes:
            node.machine.get(probe)
        self.client(node).run("get", "health")

    def settle(self, node: Node) -> None:
        def attempt() -> None:
            until(f"the port of {node.name}", lambda: self.is_listening(node), pause=0.2)
            self.check(node)

        until(f"the health of {node.name}", attempt)
        node.is_ready = True

    def start(self, *nodes: Node) -> None:
        for node in nodes:
            self.launch(node)
        for node in nodes:
            self.settle(node)

    def stop(self, node: Node, number: signal.Signals | None = None) -> None:
        if node.container:
            node.container.remove(number or self.stop_signal)
        node.container, node.process, node.is_ready = None, None, False

    def restart(self, node: Node) -> None:
        self.stop(node)
        self.start(node)

    # How it changes the cluster.

    def found(self) -> None:
        founders = self.nodes if self.founds_together else self.nodes[:1]
        for node in founders:
            node.initial = self.initial(founders, "new")
        self.start(*founders)
        self.grow()

    def grow(self) -> None:
        for node in self.nodes:
            if not node.is_ready:
                self.join(node)

    def join(self, node: Node) -> None:
        client, is_learner = self.client(), self.joins_as == "learner"
        add = ["member", "add", node.name, f"--peer-urls={self.url(node, 2380)}", f"--learner={is_learner}"]
        added = until(f"the addition of {node.name}", lambda: client.ask(*add), pause=1)["member"]["ID"]
        node.initial = self.initial([*self.ready(), node], "existing")
        self.launch(node)
        if is_learner:
            promote = ["member", "promote", f"{added:x}"]
            until(f"the promotion of {node.name}", lambda: self.is_listening(node) and client.run(*promote))
        self.settle(node)

    def lose(self, node: Node) -> None:
        self.stop(node, signal.SIGKILL)
        empty(node.volume)

    def remove(self, node: Node) -> None:
        old = self.client().members()[node.name]
        until(f"the removal of {node.name}", lambda: self.client().run("member", "remove", old), pause=1)

    def replace(self, node: Node) -> None:
        self.lose(node)
        self.remove(node)
        self.join(node)

    def back_up(self) -> None:
        self.client().run("snapshot", "save", SNAPSHOT)
        give(SNAPSHOT.parent, self.user)

    def restore_flags(self, node: Node, founders: list[Node], target: str | Path) -> list[str]:
        own = {"name": node.name, "data-dir": str(target), "initial-advertise-peer-urls": self.url(node, 2380)}
        return flags(own | {"initial-cluster": self.cluster(founders), "initial-cluster-token": self.token})

    def restore_one(self, node: Node, founders: list[Node]) -> None:
        options = self.restore_flags(node, founders, self.data_dir(node))
        node.pod.run(self.etcdutl, "snapshot", "restore", MOUNTED_SNAPSHOT, *options)

    def restore(self) -> None:
        """Loses all members, and builds the cluster again from the backup."""
        for node in self.nodes:
            self.lose(node)
        founders = self.nodes if self.founds_together else self.nodes[:1]
        for node in founders:
            self.create(node)
            self.restore_one(node, founders)
        self.found()

    def own_checks(self) -> None:
        """Checks that only this case has. They leave three healthy members with all keys."""
