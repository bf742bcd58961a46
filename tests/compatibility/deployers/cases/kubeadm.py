"""kubeadm. The manifest is that of a real kubeadm, if there is one. It has no restore, so that step is a user's."""

import json
import os
import re
import shutil
import signal
import time
from dataclasses import dataclass
from pathlib import Path

from container import Command
from deployer import Deployer, Node, flags
from network import PKI
from sandbox import OWN
from servers import QUORATE, REPOSITORY, VERSION, Server
from system import NotYet, bind, expect, run, until

KUBEADM = shutil.which("kubeadm", path=f"{REPOSITORY}/target/kubeadm/bin:{os.environ['PATH']}")
TAG = f"{VERSION}-0"


@dataclass
class Manifest:
    image: str
    command: list[str]
    # The machine's directories, by their paths in the container.
    mounts: dict[str, Path]
    # The URLs by the kind of probe.
    probes: dict[str, str]


class Kubeadm(Deployer):
    secrets = "/etc/kubernetes/pki/etcd"
    founds_together, joins_as = False, "learner"

    def __init__(self, server: Server) -> None:
        super().__init__(server)
        self.manifests = {
            node.name: self.written(KUBEADM, node) if KUBEADM else self.modelled(node) for node in self.nodes
        }
        first = self.manifests[self.nodes[0].name]
        self.probes = list(first.probes.values())
        print(
            f"a real kubeadm asks for {first.image}" if KUBEADM else "kubeadm is missing, so its manifest is modelled"
        )
        expect(server != QUORATE or first.image in server.names(), f"the image is not called {first.image}")

    def written(self, kubeadm: str, node: Node) -> Manifest:
        root = OWN / f"host-{node.name}"
        pki = root / self.secrets[1:]
        pki.mkdir(parents=True)
        for file in ("ca.crt", "ca.key"):
            shutil.copy(PKI / file, pki)
        own = {
            "kind": "InitConfiguration",
            "localAPIEndpoint": {"advertiseAddress": node.machine.address},
            "nodeRegistration": {"name": node.name, "criSocket": "unix:///none.sock"},
        }
        shared = {
            "kind": "ClusterConfiguration",
            "kubernetesVersion": run(kubeadm, "version", "--output=short").strip(),
            "encryptionAlgorithm": "ECDSA-P256",
            "etcd": {"local": {"imageRepository": "localhost", "imageTag": TAG}},
        }
        documents = [json.dumps({"apiVersion": "kubeadm.k8s.io/v1beta4"} | it) for it in (own, shared)]
        (root / "kubeadm.yaml").write_text("\n---\n".join(documents))
        for phase in ("certs etcd-server", "certs etcd-peer", "etcd local"):
            run(kubeadm, "init", "phase", *phase.split(), "--config=/kubeadm.yaml", f"--rootfs={root}")
        # The standard library reads no YAML, but kubeadm writes its keys in a fixed order.
        text = (root / "etc/kubernetes/manifests/etcd.yaml").read_text()
        ports = {name: port for port, name in re.findall(r"containerPort: (\d+)\s+name: (\S+)", text)}
        probes = re.findall(r"(\w+)Probe:.*?host: (\S+)\s+path: (\S+)\s+port: (\S+)", text, re.DOTALL)
        volumes = {name: path for path, name in re.findall(r"hostPath:\s+path: (\S+)\s+type: \S+\s+name: (\S+)", text)}
        sources = {name: node.volume if path == self.volume else root / path[1:] for name, path in volumes.items()}
        return Manifest(
            image=re.findall(r" image: (\S+)", text)[0],
            command=re.findall(r"- command:\n((?: {4}- .*\n)+)", text)[0].split()[1::2],
            mounts={path: sources[name] for path, name in re.findall(r"mountPath: (\S+)\s+name: (\S+)", text)},
            probes={kind: f"http://{host}:{ports.get(port, port)}{path}" for kind, host, path, port in probes},
        )

    def modelled(self, node: Node) -> Manifest:
        metrics = "http://127.0.0.1:2381"
        settings = self.basics(node, node.machine.address, "127.0.0.1") | self.tls()
        settings |= {
            "initial-cluster": self.cluster([node]),
            "listen-metrics-urls": metrics,
            "snapshot-count": "10000",
            "feature-gates": "InitialCorruptCheck=true",
            "watch-progress-notify-interval": "5s",
        }
        mounts = {self.volume: node.volume, self.secrets: PKI}
        probes = {"liveness": f"{metrics}/livez", "readiness": f"{metrics}/readyz", "startup": f"{metrics}/readyz"}
        return Manifest(f"localhost/etcd:{TAG}", ["etcd", *flags(settings)], mounts, probes)

    def mount(self, node: Node) -> None:
        for path, source in self.manifests[node.name].mounts.items():
            bind(source, node.pod.path(path), writable=True)

    def command(self, node: Node) -> Command:
        words = self.manifests[node.name].command
        # `kubeadm join` needs an API server. Its manifest differs in these two flags.
        if node.initial["initial-cluster-state"] == "existing":
            words = [word for word in words if not word.startswith("--initial-cluster=")] + flags(node.initial)
        return Command(words)

    def own_checks(self) -> None:
        """A member with a damaged database repairs itself, and is alive meanwhile. etcd has no repair."""
        if self.server != QUORATE:
            return
        *peers, node = self.nodes
        members, probes = self.client().members(), self.manifests[node.name].probes

        def passes(kind: str) -> bool:
            expect(not node.member.has_ended(), "the damaged member has exited")
            try:
                node.machine.get(probes[kind])
            except NotYet:
                return False
            return True

        self.stop(node)
        self.database(node).write_bytes(b"\xa5" * self.database(node).stat().st_size)
        # The repair of so small a store would be over before the first probe.
        for peer in peers:
            peer.member.send(signal.SIGSTOP)
        self.launch(node)
        until("the liveness probe", lambda: passes("liveness"), pause=0.2)
        for _ in range(25):
            expect(passes("liveness"), "the liveness probe fails while the member waits for its repair")
            expect(not passes("readiness"), "the damaged member claims to be ready")
            time.sleep(0.2)
        for peer in peers:
            peer.member.send(signal.SIGCONT)

        def is_repaired() -> bool:
            # The ports close for a moment after the repair. A kubelet asks every ten seconds, and forgives seven times.
            until("the liveness probe during the repair", lambda: passes("liveness"), seconds=10, pause=0.2)
            return passes("readiness")

        until("the repair", is_repaired, pause=0.2)
        self.settle(node)
        expect("member is damaged" in node.member.output(), "the member has not noticed the damage")
        expect(self.client().members() == members, "the repair has changed the members")
