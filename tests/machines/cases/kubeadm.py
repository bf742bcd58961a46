"""Three nodes of a control plane are swapped, upgraded, cut off from power and taken back, under writes."""

import json
import shutil
import textwrap
import time
from argparse import Namespace
from contextlib import ExitStack
from functools import partial

import doctor
import registry
from machine import SCRATCH, package
from manual import blocks, filled
from nodes import NEWER, OLDER, SHARE, Node, cluster, cut_power
from system import expect, repeating, say, until
from tls import Client

PAGE = "docs/operations/deployers.md"


class Writer:
    """Creates ConfigMaps through the API server of one node."""

    def __init__(self, node: Node, client: Client) -> None:
        self.node, self.client, self.sent = node, client, 0
        self.acknowledged: set[str] = set()
        self.last, self.longest_gap = time.monotonic(), 0.0

    def write(self) -> None:
        self.sent += 1
        name = f"{self.node.name}-{self.sent}"
        path = "/api/v1/namespaces/default/configmaps"
        if self.client.post(f"{self.node.address}:6443", path, {"metadata": {"name": name}}):
            self.acknowledged.add(name)
            self.longest_gap, self.last = max(self.longest_gap, time.monotonic() - self.last), time.monotonic()

    def await_write(self) -> float:
        """Returns the longest time without a write since the last call."""
        before = len(self.acknowledged)
        until(f"a write through {self.node.name}", lambda: len(self.acknowledged) > before + 3, 600)
        gap, self.longest_gap = self.longest_gap, 0
        return gap


class Story:
    def __init__(self, nodes: list[Node]) -> None:
        self.nodes, self.first = nodes, nodes[0]
        definitions, self.swap, self.wait, self.settings, self.back = blocks(PAGE, "## Under kubeadm")
        definitions = filled(definitions, {f"10.0.0.{it.number}:": f"{it.address}:" for it in nodes})
        # The verdict is that the versions are mixed, or unknown.
        self.definitions = filled(definitions, {"quorate ctl doctor": "", "grep image:": "grep -q image:"})
        self.writers = [Writer(node, self.administrator()) for node in nodes]

    def administrator(self) -> Client:
        fields = {
            "ca.crt": "clusters[0].cluster.certificate-authority-data",
            "cert.pem": "users[0].user.client-certificate-data",
            "key.pem": "users[0].user.client-key-data",
        }
        for file, field in fields.items():
            (SCRATCH / file).write_text(
                self.first.sh(f"kubectl config view --raw -o jsonpath={{.{field}}} | base64 -d")
            )
        return Client(SCRATCH)

    def follow(self, node: Node, commands: str) -> str:
        return node.sh(self.definitions + commands)

    def servers(self) -> list[str]:
        """What the program in each node's pod says about itself."""
        return [node.sh("/proc/$(pgrep -xo etcd)/exe --version") for node in self.nodes]

    def check(self, step: str) -> None:
        gaps = ", ".join(f"{writer.await_write():.0f}" for writer in self.writers)
        acknowledged = set().union(*(writer.acknowledged.copy() for writer in self.writers))
        for node in self.nodes:
            listing = (
                f"kubectl --server=https://{node.address}:6443 get configmap -o name | cut -d/ -f2; exit $PIPESTATUS"
            )
            missing = acknowledged - set(until("a list", partial(node.sh, listing)).split())
            expect(not missing, f"{step}: {node.name} lacks {sorted(missing)}")
        until("equal hashes", self.hashes_agree)
        say(f"{step}: all {len(acknowledged)} acknowledged objects are there. The API servers paused for {gaps} s")

    def hashes_agree(self) -> bool:
        revision = json.loads(self.follow(self.first, "quorate ctl get none -w json"))["header"]["revision"]
        answers = json.loads(self.follow(self.first, f"quorate ctl endpoint hashkv --rev {revision} -w json"))
        return len(answers) == 3 and len({it["HashKV"]["hash"] for it in answers}) == 1

    def edit_settings(self, script: str) -> None:
        self.first.write("editor.sed", script)
        self.first.sh("KUBE_EDITOR='sed -i -f editor.sed' kubectl edit -n kube-system configmap kubeadm-config")

    def swap_all(self) -> None:
        for node in self.nodes:
            self.follow(node, filled(self.swap, {"REGISTRY": registry.ADDRESS}) + self.wait)
        self.check("swapped")
        report = doctor.checked(self.follow(self.first, f"quorate ctl {doctor.COMMAND}"))
        expect("The way back to etcd 3.5 is open" in report, report)
        added = textwrap.indent(filled(self.settings, {"REGISTRY": registry.ADDRESS}), " " * 8)
        self.edit_settings("/^ *dataDir: /a\\\n" + added.rstrip().replace("\n", "\\\n"))

    def damage(self, node: Node) -> None:
        """The member repairs itself under kubeadm's probes, while the kubelet restarts it."""
        node.sh("""
            systemctl stop kubelet
            pkill -KILL -x etcd
            head -c 100000 /dev/urandom >/var/lib/etcd/member/snap/db
            systemctl start kubelet""")
        until("the repair", lambda: node.sh("grep -r 'repaired this member from a peer' /var/log/pods/*_etcd-*"))
        self.check(f"{node.name} has repaired its database")

    def upgrade(self) -> None:
        # These nodes have no CoreDNS, and their image `pause` fails the job that asks for its version.
        flags = "--ignore-preflight-errors=SystemVerification,CoreDNSUnsupportedPlugins,CoreDNSMigration,CreateJob"
        for node in self.nodes:
            node.use(NEWER, "kubeadm")
            node.sh(f"kubeadm upgrade {f'apply --yes v{NEWER}' if node is self.first else 'node'} {flags}")
            node.use(NEWER, "kubelet kubectl")
            node.sh("systemctl restart kubelet")
            node.sh("grep -c -- --allow-new-cluster=false /etc/kubernetes/manifests/etcd.yaml | grep -x 1")
        self.check(f"upgraded to Kubernetes {NEWER}")
        expect(all("quorate" in it.lower() for it in self.servers()), "the upgrade has brought etcd back")

    def lose_power(self) -> None:
        cut_power(self.nodes)
        for node in self.nodes:
            node.boot()
        self.check("after a power cut of all nodes")

    def go_back(self) -> None:
        self.edit_settings("/^ *dataDir: /{n;N;N;d}")
        for node, writer in zip(self.nodes, self.writers, strict=True):
            self.follow(node, self.back)
            until("etcd", partial(node.sh, "/proc/$(pgrep -xo etcd)/exe --version | grep 'etcd Version: 3.6'"))
            gap = writer.await_write()
            writer.longest_gap = gap
        self.check("back on etcd")


def case(options: Namespace) -> None:
    with cluster(options.packages, [OLDER, NEWER], has_workers=False) as nodes, ExitStack() as background:
        shutil.copy(package(options.packages, "etcd-v?.?.?-image.tar"), SHARE)
        push = blocks(PAGE, "# With your deployer")[0]
        target = {"target/packages": "/share", "docker://REGISTRY/etcd:v3.7.5": "docker://REGISTRY/etcd:3.7.5-0"}
        nodes[0].sh(filled(push, {**target, "REGISTRY": registry.ADDRESS, "--all": "--all --dest-tls-verify=false"}))
        story = Story(nodes)
        for writer in story.writers:
            background.enter_context(repeating(writer.write, 0.5))
        story.check("on etcd")
        story.swap_all()
        story.damage(nodes[2])
        story.upgrade()
        story.lose_power()
        story.go_back()
