"""Bitnami's image. Its script starts a member with data on trial, and deletes the data after some log lines."""

import signal
from contextlib import suppress

from container import Command
from deployer import Deployer, Node, variables
from servers import QUORATE
from system import Failure, NotYet, empty, expect, give, until

KEEP = "established TCP streaming connection with remote peer"
WIPE = [
    "the member has been permanently removed from the cluster",
    "ignored streaming request; ID mismatch",
    '"error":"cluster ID mismatch"',
    '"level":"fatal"',
]


class Hangs(Failure):
    """The script waits for a line that cannot come, until the liveness probe kills it."""


class Bitnami(Deployer):
    scheme, domain, user = "http", ".etcd-headless.default.svc.cluster.local", 1001
    programs, volume, below, token = "/opt/bitnami/etcd/bin", "/bitnami/etcd", "data", "etcd-cluster-k8s"
    probes = ["http://127.0.0.1:2379/livez"]
    extra_env_vars: dict[str, str] = {}

    def command(self, node: Node) -> Command:
        settings = self.basics(node) | self.initial(self.nodes, "new")
        settings |= {"initial-cluster-token": self.token, "log-level": "info", "auth-token": "simple"}
        # The script exports variables of its own, and empty ones.
        settings |= {"on-k8s": "yes", "disaster-recovery": "no", "cert-file": "", "key-file": "", "trusted-ca-file": ""}
        if node.server == QUORATE:
            # A refusal leaves the volume empty, so without this setting each start would be refused again.
            settings["quorate-auto-repair-empty"] = "true"
        saved = self.data(node) / "new_member_envs"
        lines = saved.read_text().replace('"', "").splitlines() if saved.exists() else []
        env = variables(settings) | dict(line.split("=", 1) for line in lines) | self.extra_env_vars
        return Command(["/bin/bash", "-c", "exec etcd"], env)

    def prepare(self, node: Node) -> None:
        data = self.data(node)
        data.mkdir(mode=0o700, exist_ok=True)
        give(data, self.user)
        if any(data.iterdir()):
            is_lost = len(self.ready()) == 2 and not self.survives_trial(node)
        else:
            is_lost = self.all_answer(node)
        if is_lost:
            empty(data)
            added = [line for line in self.enrol_again(node).splitlines() if line.startswith("ETCD_")]
            (data / "new_member_envs").write_text("\n".join(added))

    def all_answer(self, node: Node) -> bool:
        try:
            return bool(self.ready() and self.etcdctl(node, "endpoint", "status", "--cluster"))
        except NotYet:
            return False

    def survives_trial(self, node: Node) -> bool:
        trial = node.pod.spawn(self.command(node), "-trial")

        def has_verdict() -> bool:
            has_ended = trial.has_ended()
            is_found = any(pattern in trial.output() for pattern in [KEEP, *WIPE])
            if has_ended and not is_found:
                raise Hangs(f"the script waits for ever after the trial start: {trial.output()[-600:]}")
            return is_found

        until("a verdict of the trial start", has_verdict, pause=0.1)
        trial.stop(signal.SIGTERM)
        return not any(pattern in trial.output() for pattern in WIPE)

    def check(self, node: Node) -> None:
        node.machine.get(self.probes[0])
        self.etcdctl(node, "endpoint", "health", at=node)

    def replace(self, node: Node) -> None:
        """The trial start learns of the removal, so the script deletes the data and joins again."""
        self.stop(node)
        self.remove(node)
        self.start(node)

    def own_checks(self) -> None:
        self.check_lost_volume()
        if self.server == QUORATE:
            self.check_refused_settings()

    def check_lost_volume(self) -> None:
        """The script takes an empty volume for a founder's, because one member does not answer: the pod's own."""
        node = self.nodes[2]
        self.lose(node)
        self.launch(node)

        def has_outcome() -> bool:
            return node.member.has_ended() or bool(node.machine.get("http://127.0.0.1:2379/readyz"))

        until("the start or refusal of the emptied member", has_outcome)
        # etcd refuses, but leaves a file. So the next start is a trial, whose fatal line makes the script join again.
        self.restart(node)

    def check_refused_settings(self) -> None:
        """A setting that Quorate refuses does not cost the directory."""
        node, members = self.nodes[1], self.client().members()
        # The first is refused only at the sight of the directory, and the second at once.
        for self.extra_env_vars in ({"QUORATE_ENGINE": "redb"}, {"QUORATE_MEMORY_BUDGET_BYTES": "plenty"}):
            self.stop(node)
            self.create(node)
            with suppress(Hangs):
                expect(self.survives_trial(node), f"{self.extra_env_vars} costs the directory")
                raise Failure(f"{self.extra_env_vars} is not refused")
        self.extra_env_vars = {}
        self.restart(node)
        expect(self.client().members() == members, "the member was expelled after a refused start")
