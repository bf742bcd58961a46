"""The operator of etcd-io. It neither replaces nor restores, so those steps are a user's."""

import time

from container import Command
from deployer import Deployer, Node, flags, variables
from system import NotYet, expect


class EtcdOperator(Deployer):
    scheme, domain = "http", ".cluster.default.svc.cluster.local"
    founds_together, joins_as = False, "learner"

    def command(self, node: Node) -> Command:
        settings = self.basics(node)
        # All pods share a ConfigMap, so a restarted one sees the present size.
        present = [it for it in self.nodes if it.is_ready or it is node]
        shared = self.initial(present, "new" if len(present) == 1 else "existing")
        shared["data-dir"] = settings.pop("data-dir")
        return Command(["/usr/local/bin/etcd", *flags(settings)], variables(shared))

    def check(self, node: Node) -> None:
        super().check(node)
        (status,) = self.client(node).each("status")
        if errors := status["Status"].get("errors"):
            raise NotYet(f"the operator stops at {errors}")

    def own_checks(self) -> None:
        """An emptied member is not repaired under its old ID, and the deployer can still replace it."""
        # etcd notices the loss only if the leader that knew the member's progress stays.
        (status,) = self.client().each("status")
        leader, members = f"{status['Status']['leader']:x}", self.client().members()
        node = next(it for it in self.nodes if members[it.name] != leader)
        self.lose(node)
        self.launch(node)
        deadline = time.monotonic() + 20
        while not node.member.has_ended() and time.monotonic() < deadline:
            time.sleep(0.2)
        expect(node.member.has_ended(), "the emptied member runs on under its old ID")
        self.replace(node)
