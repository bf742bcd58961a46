"""The chart under seeded sequences of scaling, upgrades, deleted pods and lost volumes, by a careless operator."""

import random
import time
from argparse import Namespace
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

from releases import CHART, Platform, Release, SecondStore, platform
from system import Failure, expect, say

STEPS = 6
AT_ONCE = 4


class Operator:
    def __init__(self, release: Release, seed: int) -> None:
        self.release, self.random = release, random.Random(seed)
        # Odd seeds apply what `helm template` prints, as GitOps tools do.
        self.uses_template = seed % 2 == 1
        self.replicas, self.upgrades = self.random.choice([1, 3, 3]), 0

    def apply(self) -> None:
        values = f"my {CHART} -f my-values.yaml --set replicaCount={self.replicas},podLabels.upgrade=n{self.upgrades}"
        template = f"set -o pipefail; helm template {values} | kubectl apply --server-side -f -"
        self.release.sh(template if self.uses_template else f"helm upgrade --install {values}")

    def some_pods(self) -> list[str]:
        numbers = self.random.sample(range(self.replicas), self.random.randint(1, max(1, self.replicas - 1)))
        return [f"my-quorate-{number}" for number in sorted(numbers)]

    def step(self) -> str:
        kind = self.random.choice(["scale", "scale", "add", "upgrade", "delete", "lose", "lose"])
        pods = self.some_pods()
        if kind == "scale":
            self.replicas = self.random.choice([size for size in (1, 3, 5) if size != self.replicas])
            self.apply()
            return f"scale to {self.replicas}"
        if kind == "upgrade":
            self.upgrades += 1
            self.apply()
            return kind
        if kind == "add":
            url = f"https://{pods[-1]}.my-quorate-headless.{self.release.namespace}.svc.cluster.local:2380"
            # It may be a member already, or there may be no quorum.
            with suppress(Failure):
                self.release.follow(f"ctl member add {pods[-1]} --learner --peer-urls={url}")
        elif kind == "delete":
            self.release.delete(pods)
        else:
            self.release.lose_volumes(pods)
        return f"{kind} {''.join(pod[-1] for pod in pods)}"


def sequence(on: Platform, seed: int) -> None:
    release = Release(on, f"seed-{seed}")
    operator = Operator(release, seed)
    operator.apply()
    done = [f"{'template' if operator.uses_template else 'install'} {operator.replicas}"]
    try:
        with release.observed():
            for _ in range(STEPS):
                time.sleep(operator.random.uniform(0, 25))
                done.append(operator.step())
            time.sleep(20)
            release.expect_silence()
    finally:
        say(f"seed {seed}: {', '.join(done)}, lose all: {release.answers} answers")
    release.remove()


def control(on: Platform) -> None:
    """Without the record, the observer has to see an empty store."""
    release = Release(on, "control")
    release.sh(f"helm install my {CHART} -f my-values.yaml --set foundingRecord=false")
    is_seen = False
    try:
        with release.observed():
            release.lose_volumes(release.pods())
            release.await_starts(["my-quorate-0", "my-quorate-1"])
    except SecondStore:
        is_seen = True
    expect(is_seen, "the control has passed, so the sequences would prove nothing")
    say("the control, which has no record, has failed as it should")
    release.remove()


def case(options: Namespace) -> None:
    with platform(options.packages) as on, ThreadPoolExecutor(AT_ONCE) as pool:
        runs = [partial(control, on), *(partial(sequence, on, seed) for seed in options.seeds)]
        errors = [future.exception() for future in [pool.submit(run) for run in runs]]
        expect(not any(errors), "\n".join(repr(error) for error in errors if error))
