"""Testcontainers for Go. It neither replaces nor restores, so those steps are a user's."""

from container import Command
from deployer import Deployer, Node, flags
from system import expect


class Testcontainers(Deployer):
    scheme, domain, token = "http", "", "test-token"

    def data_dir(self, node: Node) -> str:
        # The member chooses its directory. The volume stands for the container's layer, which outlives a restart.
        return f"{self.volume}/{node.name}.etcd"

    def command(self, node: Node) -> Command:
        expect(node.pod.image.workdir == self.volume, "the image has another working directory than etcd's")
        settings = self.basics(node) | node.initial | {"initial-cluster-token": self.token}
        del settings["data-dir"]
        return Command(["etcd", *flags(settings)])
