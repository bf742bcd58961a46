"""Releases of the chart on three nodes, with mTLS, and an observer of what answers behind their Service."""

import base64
import json
import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import tls
from machine import SCRATCH, package
from manual import blocks, filled
from nodes import NEWER, SHARE, Node, cluster
from system import REPOSITORY, Failure, expect, repeating, run, until

CHART = "deploy/helm/quorate"
KEY = base64.b64encode(b"first").decode()
VOLUMES_PER_NODE = 20
SECURE = {"secureTransport": True, "enableAuthentication": True, "existingSecret": "tls"}
VALUES = {
    "auth": {"client": SECURE, "peer": SECURE},
    "resources": {"requests": {"cpu": "10m", "memory": "64Mi"}},
    "terminationGracePeriodSeconds": 10,
}


class SecondStore(Failure):
    """Another cluster, or one without the first write, has answered."""


class Platform:
    """Kubernetes with the image, DNS, Services and local volumes. Commands run on its first node."""

    def __init__(self, nodes: list[Node], packages: Path) -> None:
        self.nodes, self.sh, self.lock = nodes, nodes[0].sh, threading.Lock()
        shutil.copy(package(packages, "quorate-*-linux-amd64-image.tar"), SHARE / "image.tar")
        shutil.copytree(REPOSITORY / "deploy", SHARE / "deploy")
        self.sh("ln -s /share/deploy .")
        load = blocks("deploy/README.md", "On a Kubernetes node, import it")[0]
        for node in nodes:
            node.sh(filled(load, {"sudo ": "", "quorate-VERSION-linux-amd64-image.tar": "/share/image.tar"}))
            node.write("/etc/kubernetes/proxy.conf", self.sh("cat $KUBECONFIG"))
        run("ip", "route", "add", "10.96.0.0/12", "via", nodes[0].address)
        # This release of CoreDNS does not know the options of kubeadm's cache.
        self.sh("""
            kubectl config set-context --current --namespace=default
            kubectl -n kube-system get configmap coredns -o json |
                jq '.data.Corefile |= sub("cache 30 \\\\{[^}]*\\\\}"; "")' | kubectl replace -f -
            kubectl -n kube-system scale deployment coredns --replicas=1
            kubectl -n kube-system delete pod -l k8s-app=kube-dns
            kubectl -n kube-system rollout status deployment coredns --timeout=5m""")
        self.add_volumes()

    def add_volumes(self) -> None:
        default = {"storageclass.kubernetes.io/is-default-class": "true"}
        storage = {"provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"}
        kind = {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass"}
        objects: list[object] = [{**kind, "metadata": {"name": "local", "annotations": default}, **storage}]
        for node in self.nodes:
            names = [f"{node.name}-{number}" for number in range(VOLUMES_PER_NODE)]
            node.sh(f"mkdir /volumes; cd /volumes; mkdir {' '.join(names)}")
            here = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node.name]}]}
            for name in names:
                spec = {
                    "capacity": {"storage": "16Gi"},
                    "accessModes": ["ReadWriteOnce"],
                    "storageClassName": "local",
                    "local": {"path": f"/volumes/{name}"},
                    "nodeAffinity": {"required": {"nodeSelectorTerms": [here]}},
                }
                objects.append(
                    {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}
                )
        self.sh("kubectl create -f -", json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))

    def recycle_volumes(self) -> None:
        with self.lock:
            released = self.sh("""kubectl get pv -o 'jsonpath={.items[?(@.status.phase=="Released")].metadata.name}'""")
            if released:
                for node in self.nodes:
                    node.sh(f"for name in {released}; do rm -rf /volumes/$name/*; done")
                self.sh(f"""kubectl patch pv {released} --patch '{{"spec": {{"claimRef": null}}}}'""")


@contextmanager
def platform(packages: Path) -> Iterator[Platform]:
    with cluster(packages, [NEWER], has_workers=True) as nodes:
        made = Platform(nodes, packages)
        with repeating(made.recycle_volumes, 15):
            yield made


class Release:
    """The release `my` in a namespace. Its commands have that as their default."""

    def __init__(self, platform: Platform, namespace: str, name: str = "my-quorate") -> None:
        self.platform, self.namespace, self.name = platform, namespace, name
        self.cluster_id, self.address = "", ""
        self.answers, self.last_answer = 0, 0.0
        folder = SCRATCH / "share/tls" / namespace
        domain = f"{namespace}.svc.cluster.local"
        tls.issue(folder, ["DNS:localhost", f"DNS:{name}.{domain}", f"DNS:*.{name}-headless.{domain}"])
        self.client = tls.Client(folder)
        self.certificates = f"/share/tls/{namespace}"
        files = " ".join(f"--from-file={self.certificates}/{it}" for it in ("ca.crt", "cert.pem", "key.pem"))
        platform.sh(f"""
            mkdir {namespace}; cp $KUBECONFIG {namespace}/kubeconfig; ln -s /share/deploy {namespace}/
            kubectl get namespace {namespace} || kubectl create namespace {namespace}""")
        self.sh(f"kubectl config set-context --current --namespace={namespace}")
        self.sh(f"kubectl create secret generic tls {files}; cat >my-values.yaml", json.dumps(VALUES))

    def sh(self, commands: str, text: str = "") -> str:
        return self.platform.sh(f"cd {self.namespace}; export KUBECONFIG=$PWD/kubeconfig; {commands}", text)

    def follow(self, commands: str) -> str:
        """Runs commands that use the definitions of the manual's recipes."""
        definitions = "".join(blocks("deploy/README.md", "### Recipes for the chart"))
        return self.sh(filled(definitions, {".default.": f".{self.namespace}."}) + commands)

    def call(self, method: str, body: object) -> dict[str, dict[str, str]] | None:
        return self.client.post(f"{self.address}:2379", f"/v3/kv/{method}", body)

    def observe(self) -> None:
        # A serializable read gets an answer from any member that is behind the Service.
        answer = self.call("range", {"key": KEY, "serializable": True})
        if answer is not None:
            self.answers, self.last_answer = self.answers + 1, time.monotonic()
            if answer["header"]["cluster_id"] != self.cluster_id or "kvs" not in answer:
                raise SecondStore(f"{self.namespace}: cluster {self.cluster_id} has the first write, but: {answer}")

    @contextmanager
    def observed(self) -> Iterator[None]:
        """Makes the first write. From then on, each answer has to have it."""
        self.address = self.sh(f"kubectl get service {self.name} -o jsonpath={{.spec.clusterIP}}")
        written = until("the first write", lambda: self.call("put", {"key": KEY}) or False)
        assert isinstance(written, dict)
        self.cluster_id = written["header"]["cluster_id"]
        # A follower applies it a moment later.
        time.sleep(1)
        with repeating(self.observe, 0.2):
            yield

    def pods(self) -> list[str]:
        return self.sh("kubectl get pod -l app.kubernetes.io/component=etcd -o name").replace("pod/", "").split()

    def lose_volumes(self, pods: list[str]) -> None:
        claims = " ".join(f"data-{pod}" for pod in pods)
        self.sh(f"kubectl delete pvc {claims} --ignore-not-found --wait=false")
        self.delete(pods)

    def delete(self, pods: list[str]) -> None:
        """kubectl's own wait can miss the deletion, and then waits for the pod that has taken the name."""
        named = f"pod {' '.join(pods)} --ignore-not-found"
        identities = f"kubectl get {named} --no-headers -o custom-columns=:metadata.uid"
        old = set(self.sh(identities).split())
        self.sh(f"kubectl delete {named} --wait=false")
        until(f"the end of {pods}", lambda: old.isdisjoint(self.sh(identities).split()))

    def await_log(self, pod: str, text: str) -> str:
        return until(f"{text} in the log of {pod}", lambda: self.sh(f"kubectl logs {pod} | grep -F '{text}'"))

    def await_starts(self, pods: list[str]) -> None:
        """Waits until these have had the time to found a cluster, and to become ready."""
        for pod in pods:
            self.await_log(pod, '"level"')
        time.sleep(30)

    def expect_silence(self) -> None:
        """Loses all volumes, after which nothing may answer."""
        pods = self.pods()
        self.lose_volumes(pods)
        lost = time.monotonic()
        self.await_starts(self.pods() or pods[:1])
        expect(self.last_answer < lost, f"{self.namespace}: a pod answers after the loss of all volumes")

    def remove(self) -> None:
        self.platform.sh(f"kubectl delete namespace {self.namespace} --wait=false")
