"""The steps of a case, and what has to hold after each."""

import json
import time

from cases.rke2 import Rke2
from deployer import Deployer, Node
from servers import ETCD, OLDER_ETCD, Server
from system import expect, until


class Story:
    def __init__(self, deployer: Deployer) -> None:
        self.deployer = deployer
        self.keys: dict[str, str] = {}
        self.members: dict[str, str] = {}
        self.writes = 0

    def step(self, name: str) -> None:
        # The table takes the last such line for the place of a failure.
        print(f"step: {name}", flush=True)

    def write(self) -> None:
        self.writes += 1
        new = {f"/keys/{self.writes}/{number}": f"{number}" * 200 for number in range(10)}
        new["/bootstrap/token"] = f"{self.writes}"
        until("a write", lambda: self.deployer.client().put(new))
        self.keys |= new

    def verify(self, same_members: bool = True) -> None:
        nodes, client = self.deployer.nodes, self.deployer.client()
        members = until("the list of members", client.members)
        expect(members.keys() == {node.name for node in nodes}, f"the voters are {members}")
        expect(not same_members or members == self.members, "a member was expelled and added again")
        self.members = members
        self.write()
        for node in nodes:
            found = until(f"the keys of {node.name}", self.deployer.client(node).keys)
            wrong = sorted({key for key, _ in found.items() ^ self.keys.items()})
            expect(not wrong, f"{node.name} differs in {len(wrong)} keys, such as {wrong[:3]}")
        revision = client.ask("get", "health")["header"]["revision"]
        hashes = [it["HashKV"]["hash"] for it in self.deployer.client(*nodes).each("hashkv", f"--rev={revision}")]
        expect(len(hashes) == 3 and len(set(hashes)) == 1, f"the hashes differ: {hashes}")

    def found(self) -> None:
        self.step("found")
        self.deployer.found()
        self.verify(same_members=False)

    def restart(self) -> None:
        self.step("restart")
        for node in self.deployer.nodes * 2:
            self.deployer.restart(node)
            expect("member is damaged" not in node.member.output(), f"{node.name} has lost its data")
            self.write()
        self.verify()

    def replace(self) -> None:
        self.step("replace")
        before = set(self.members.values())
        self.deployer.replace(self.deployer.nodes[2])
        self.verify(same_members=False)
        expect(len(before & set(self.members.values())) == 2, "not exactly one member has a new ID")

    def restore(self) -> None:
        self.step("restore")
        self.deployer.back_up()
        saved = dict(self.keys)
        self.write()
        self.deployer.restore()
        self.keys = saved
        self.verify(same_members=False)

    def swap(self, server: Server, step: str) -> None:
        self.step(step)
        for node in self.deployer.nodes:
            node.server = server
            self.deployer.restart(node)
            self.verify()


def there_and_back(deployer: Deployer) -> None:
    story = Story(deployer)
    story.found()
    story.restart()
    story.replace()
    story.restore()
    story.step("own checks")
    deployer.own_checks()
    story.verify(same_members=False)
    story.swap(ETCD, "return to etcd")


def from_older_etcd(server: Server) -> None:
    """etcd has no hold. So the control stays on the older release, and ends the hold by its upgrade."""
    deployer = Rke2(server)
    story = Story(deployer)

    def version(node: Node) -> str:
        return str(json.loads(node.machine.get("https://127.0.0.1:2382/version"))["etcdcluster"])

    def expect_hold() -> None:
        # A leader decides on the cluster version every four seconds.
        time.sleep(12)
        versions = {version(node) for node in deployer.nodes}
        expect(versions == {"3.6.0"}, f"the cluster version is {versions}")

    for node in deployer.nodes:
        node.server = OLDER_ETCD
    story.found()
    story.swap(OLDER_ETCD if server == ETCD else server, "swap the image")
    expect_hold()
    story.replace()
    story.restore()
    expect_hold()
    story.swap(OLDER_ETCD, "return to etcd")
    deployer.etcd_arg = {"hold-cluster-version": "false"}
    story.swap(server, "end the hold")
    until("the cluster version 3.7", lambda: all(version(node) == "3.7.0" for node in deployer.nodes))
