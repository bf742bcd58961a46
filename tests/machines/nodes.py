"""Kubernetes nodes, each with its own namespaces and disk, and with kubeadm, a kubelet, containerd and runc."""

import fcntl
import json
import os
import shutil
import signal
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import registry
from machine import CACHE, LOGS, SCRATCH, Machine, debian, package
from sandbox import Group
from system import REPOSITORY, Failure, expect, run, say, until

# Two releases of Kubernetes, each with the etcd of scripts/peers that stands for its own.
OLDER, NEWER = "1.33.4", "1.34.3"
ETCD = {OLDER: "3.5.18", NEWER: "3.6.14"}
# Each node has this folder as /share.
SHARE = SCRATCH / "share"
SCRIPTS = Path(__file__).parent / "node"
EXT4_IOC_SHUTDOWN, WITHOUT_FLUSH = 0x8004587D, 2
DISK = "12G"


def programs(release: str) -> Path:
    return CACHE / f"kubernetes-{release}/bin"


def install() -> None:
    """Downloads what the nodes need."""
    tools = "containerd runc containernetworking-plugins catatonit docker-registry skopeo"
    debian("nodes", f"{tools} iptables iproute2 conntrack procps mount jq")
    names = "kubeadm,kubelet,kubectl,kube-proxy,kube-apiserver,kube-controller-manager,kube-scheduler"
    conda = REPOSITORY / "scripts/install-from-conda"
    for release in ETCD:
        parts = [f"kubernetes-{part}=={release}" for part in ("node", "client", "server")]
        run(conda, f"machines/kubernetes-{release}", names, *parts)
    run(conda, "machines/coredns", "coredns", "coredns==1.8.4")
    run(conda, "machines/helm", "helm", "kubernetes-helm=4")
    run(REPOSITORY / "scripts/peers", *ETCD.values())


def push_images(release: str) -> None:
    folder = programs(release)
    for image in run(folder / "kubeadm", "config", "images", "list", "--kubernetes-version", release).split():
        name = image.rpartition("/")[2].partition(":")[0]
        if name == "etcd":
            registry.push(image, [REPOSITORY / "target/peers" / ETCD[release] / it for it in ("etcd", "etcdctl")])
        elif name == "coredns":
            registry.push(image, [CACHE / "coredns/bin/coredns"], ["coredns"])
        elif name == "pause":
            for tagged in {image, "registry.k8s.io/pause:3.10.1"}:
                registry.push(tagged, [CACHE / "nodes/usr/bin/catatonit"], ["catatonit", "-P"])
        elif name != "kube-proxy":
            registry.push(image, [folder / name])


class Node(Machine):
    def __init__(self, number: int) -> None:
        super().__init__("node", number)
        self.disk = SCRATCH / f"{self.name}.img"
        run("mkfs.ext4", "-q", "-d", CACHE / "nodes", self.disk, DISK)

    def boot(self) -> None:
        self.group = Group.of_machine(self.name)
        network = f"--net={self.connect()}"
        unshare = ["unshare", "--mount", "--pid", "--uts", "--ipc", "--cgroup", "--fork"]
        boot: list[str | Path] = [SCRIPTS / "boot", self.disk, SHARE, str(self.number)]
        self.process = self.group.start(["nsenter", network, *unshare, *boot], LOGS / f"{self.name}.log")
        self.init = until(self.name, lambda: int(run("pgrep", "--parent", str(self.process.pid))))
        until(f"containerd on {self.name}", lambda: self.sh("test -d /rig && ctr version"), 120)
        run("ip", "route", "replace", f"10.244.{self.number}.0/24", "via", self.address)

    def sh(self, commands: str, text: str = "") -> str:
        # Until `boot` has changed the root, a command would see the files of this machine.
        expect(Path(f"/proc/{self.init}/root/run/booted").exists(), f"{self.name} is not up")
        return super().sh(commands, text)

    def use(self, release: str, names: str) -> None:
        self.sh(f"for name in {names}; do ln -sf /share/{release}/$name /usr/local/bin/; done")

    def shut_disk(self) -> None:
        """Lets its file system lose all that is not synced."""
        root = os.open(f"/proc/{self.init}/root", os.O_RDONLY)
        try:
            device = os.fstat(root).st_dev
            backing = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/loop/backing_file").read_text()
            expect(Path(backing.strip()).name == self.disk.name, f"the root of {self.name} is not its disk")
            fcntl.ioctl(root, EXT4_IOC_SHUTDOWN, struct.pack("I", WITHOUT_FLUSH))
        finally:
            os.close(root)

    def keep_logs(self) -> None:
        with suppress(Failure):
            (LOGS / f"{self.name}-services.log").write_text(self.sh("tail -n 300 /var/log/*.log /var/log/pods/*/*/*"))


def cut_power(nodes: list[Node]) -> None:
    """All stop at the same moment."""
    for node in nodes:
        (node.group.folders["freezer"] / "freezer.state").write_text("FROZEN")
    for node in nodes:
        node.shut_disk()
        os.kill(node.init, signal.SIGKILL)
    for node in nodes:
        node.group.remove()
        node.process.wait()
        node.disconnect()
    until("the disks to be free", lambda: not any(run("losetup", "--associated", it.disk) for it in nodes))


def settings(release: str, has_dns: bool) -> str:
    kubeadm = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
    registration = {"taints": [], "ignorePreflightErrors": ["SystemVerification"]}
    cluster = {
        "kubernetesVersion": f"v{release}",
        "controlPlaneEndpoint": "10.77.0.11:6443",
        "encryptionAlgorithm": "ECDSA-P256",
        "proxy": {"disabled": True},
        "dns": {"disabled": not has_dns},
    }
    kubelet = {"apiVersion": "kubelet.config.k8s.io/v1beta1", "cgroupDriver": "cgroupfs", "oomScoreAdj": 0}
    documents = [
        {**kubeadm, "kind": "InitConfiguration", "nodeRegistration": registration},
        {**kubeadm, "kind": "ClusterConfiguration", **cluster},
        {**kubelet, "kind": "KubeletConfiguration"},
    ]
    return "\n---\n".join(map(json.dumps, documents))


@contextmanager
def cluster(packages: Path, releases: list[str], has_workers: bool) -> Iterator[list[Node]]:
    """Three nodes of the first release: a control plane with DNS and two workers, or three of the control plane."""
    registry.start(CACHE / "nodes/usr/bin/docker-registry")
    (SHARE / "bin").mkdir(parents=True)
    for release in releases:
        push_images(release)
        shutil.copytree(programs(release), SHARE / release, copy_function=os.link)
    shutil.copy(CACHE / "helm/bin/helm", SHARE / "bin")
    tarball = package(packages, "quorate-*-linux-amd64.tar.gz")
    program = tarball.name.removesuffix(".tar.gz") + "/quorate"
    run("tar", "-xf", tarball, "-C", SHARE / "bin", "--strip-components=1", program)
    (SHARE / "bin/etcdctl").symlink_to("quorate")
    nodes = [Node(number) for number in (1, 2, 3)]
    try:
        for node in nodes:
            node.boot()
            node.use(releases[0], "kubeadm kubelet kubectl kube-proxy")
        first = nodes[0]
        first.write("kubeadm.yaml", settings(releases[0], has_dns=has_workers))
        key = first.sh("kubeadm init --config kubeadm.yaml --upload-certs").split("--certificate-key")[1].split()[0]
        join = first.sh("kubeadm token create --print-join-command").strip()
        role = "" if has_workers else f"--control-plane --certificate-key {key}"
        for node in nodes[1:]:
            node.sh(f"{join} {role} --ignore-preflight-errors=SystemVerification")
        first.sh("kubectl wait --for=condition=Ready node --all --timeout=5m")
        say(f"three nodes run Kubernetes {releases[0]}")
        yield nodes
    finally:
        for node in nodes:
            node.keep_logs()
