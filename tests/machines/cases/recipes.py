"""The chart: the mistakes that used to found a second cluster, and each recipe of deploy/README.md."""

import json
from argparse import Namespace

from manual import blocks, filled
from nodes import SHARE, cut_power
from releases import CHART, Platform, Release, platform
from system import REPOSITORY, expect, run, say, until

PAGE = "deploy/README.md"
# The last release whose chart has no founding record.
WITHOUT_RECORD = "465435b8"
PODS = [f"my-quorate-{number}" for number in range(3)]
UPGRADE = f"helm upgrade my {CHART} --reuse-values"


def expect_members(release: Release, count: int, step: str) -> None:
    """Waits until that many pods are ready, are the cluster's voters, and have equal data."""
    release.sh(f"kubectl rollout status statefulset/{release.name} --timeout=10m")

    def agree() -> bool:
        members = json.loads(release.follow("ctl member list -w json"))["members"]
        hashes = json.loads(release.follow("ctl endpoint hashkv --cluster -w json"))
        voters = [member for member in members if not member.get("isLearner")]
        return len(voters) == len(hashes) == count and len({it["HashKV"]["hash"] for it in hashes}) == 1

    until(f"{count} members with equal hashes", agree)
    before = release.answers
    until("an answer through the Service", lambda: release.answers > before)
    say(f"{step}: {count} members, and {release.answers} answers so far, all from one store")


def scale_an_earlier_release(on: Platform) -> None:
    """The chart is upgraded and scaled from 1 to 3 in one command, without `member add`."""
    run("git", "-C", REPOSITORY, "archive", f"--output={SHARE}/earlier.tar", WITHOUT_RECORD, "deploy")
    release = Release(on, "earlier")
    tag = release.sh(f"sed -n 's/^appVersion: //p' {CHART}/Chart.yaml").strip()
    release.sh("mkdir earlier; tar -xf /share/earlier.tar -C earlier")
    release.sh(f"helm install my earlier/{CHART} -f my-values.yaml --set replicaCount=1,image.tag={tag} --wait")
    with release.observed():
        release.sh(f"{UPGRADE} --set replicaCount=3")
        release.await_log(PODS[1], f"etcdctl member add {PODS[1]} --learner")
        release.await_starts(PODS[1:])
        release.sh("kubectl get configmap my-quorate-founding")
        release.follow(f"add {PODS[1]}; add {PODS[2]}")
        expect_members(release, 3, "a release of 0.6.0, upgraded and scaled")
    release.remove()


def lose_two_volumes_while_the_third_is_away(release: Release) -> None:
    home = release.sh(f"kubectl get pod {PODS[0]} -o jsonpath={{.spec.nodeName}}")
    release.sh(f"kubectl cordon {home}; kubectl delete pod {PODS[0]}")
    release.lose_volumes(PODS[1:])
    release.await_starts(PODS[1:])
    release.sh(f"kubectl uncordon {home}")
    say("two lost volumes found nothing while the third member is away")


def recover(release: Release, survivor: str, are_nodes_gone: bool = False) -> None:
    lost = [pod for pod in PODS if pod != survivor]
    if not are_nodes_gone:
        release.await_log(lost[0], 'follow \\"A lost majority\\"')
    commands = "".join(blocks(PAGE, "#### A lost majority"))
    if survivor != PODS[2]:
        commands = filled(commands, {survivor: "OTHER", PODS[2]: survivor, "OTHER": PODS[2]})
    release.follow(commands)
    expect_members(release, 3, f"a lost majority, from {survivor}")


def lose_both_workers(release: Release) -> None:
    on = release.platform
    first, *workers = on.nodes
    survivor, *_ = release.sh(
        f"kubectl get pod --field-selector spec.nodeName={first.name} -o name | cut -d/ -f2"
    ).split()
    with on.lock:
        on.nodes = [first]
    cut_power(workers)
    release.sh(f"kubectl delete node {' '.join(worker.name for worker in workers)}")
    recover(release, survivor, are_nodes_gone=True)


def case(options: Namespace) -> None:
    with platform(options.packages) as on:
        scale_an_earlier_release(on)
        release = Release(on, "default")
        release.sh(f"helm install my {CHART} -f my-values.yaml --wait")
        with release.observed():
            nodes = release.sh("kubectl get pod -o jsonpath={.items[*].spec.nodeName}").split()
            expect(len(set(nodes)) > 1, f"all members are on {nodes}")
            lose_two_volumes_while_the_third_is_away(release)
            recover(release, PODS[0])

            grow, shrink = blocks(PAGE, "#### Changing the members")
            identities = f"kubectl get pod {' '.join(PODS)} -o jsonpath={{.items[*].metadata.uid}}"
            before = release.sh(identities)
            release.follow(grow)
            expect_members(release, 5, "grown")
            release.follow(shrink)
            expect_members(release, 3, "shrunk")
            expect(release.sh(identities) == before, "the scaling has restarted a pod")

            release.lose_volumes([PODS[1]])
            release.await_log(PODS[1], "repaired this member from a peer")
            expect_members(release, 3, "a lost volume")
            release.follow(blocks(PAGE, "#### Replacing a member")[0])
            expect_members(release, 3, "a replaced member")
            release.sh(f"{UPGRADE} --set extraEnvVars[0].name=ETCD_LOG_LEVEL,extraEnvVars[0].value=info")
            expect_members(release, 3, "an upgrade that overrides a variable")

            release.lose_volumes(PODS[:2])
            recover(release, PODS[2])

            own = "export ETCDCTL_CACERT={0}/ca.crt ETCDCTL_CERT={0}/cert.pem ETCDCTL_KEY={0}/key.pem\n"
            release.follow(own.format(release.certificates) + blocks(PAGE, "#### Fetching a snapshot")[0])
            say("a snapshot: " + release.sh("quorate utl snapshot status my.db").strip())

            release.expect_silence()
            release.await_log(PODS[0], "the cluster has been founded")
            say("with all volumes lost, nothing answers")
        release.sh(blocks(PAGE, "#### Founding anew")[0])
        expect(not release.follow("ctl get first"), "the new cluster has the old data")
        with release.observed():
            expect_members(release, 3, "founded anew")
            lose_both_workers(release)
