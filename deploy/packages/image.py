"""A container image with nothing but the program.

The file is an OCI layout, which skopeo and containerd read, and has the list that `docker load` and podman read.
"""

import hashlib
import json
from dataclasses import dataclass

from archive import Tree, gz

PROGRAMS = ["etcd", "etcdctl", "etcdutl"]
DATA = "/var/lib/etcd"


@dataclass(frozen=True)
class Identity:
    """What the images of one release differ in."""

    # With a registry's name, so that no client looks for the image at another.
    repository: str
    tags: list[str]
    # The program of the command. As in etcd's image, there is no entry point, so the whole command can be replaced.
    program: str
    variables: list[str]
    description: str


def own(release) -> Identity:
    return Identity("docker.io/library/quorate", [release.version], "quorate", [], "A replacement for etcd")


def root(release, binary, authorities):
    """The file system of the container."""
    tree = Tree(release.time)
    tree.file("usr/local/bin/quorate", binary, 0o755)
    # With symbolic links, a program that is copied out of the image alone would dangle.
    for program in PROGRAMS:
        tree.hard_link(f"usr/local/bin/{program}", "usr/local/bin/quorate")
    # For any user, as `docker run --user` names one. A new volume gets the same mode.
    tree.folder(DATA.strip("/"), 0o1777)
    tree.folder("tmp", 0o1777)
    tree.file("etc/passwd", "root:x:0:0:root:/:/sbin/nologin\nnobody:x:65534:65534:nobody:/:/sbin/nologin\n")
    tree.file("etc/group", "root:x:0:\nnobody:x:65534:\n")
    # For runtimes that bring no such file.
    tree.file("etc/hosts", "127.0.0.1 localhost\n::1 localhost\n")
    if authorities:
        tree.file("etc/ssl/certs/ca-certificates.crt", authorities)
    return tree


def image(release, identity, architecture, binary, authorities):
    """The bytes of the archive."""
    layer = root(release, binary, authorities).tar()
    config = {
        "created": release.date(),
        "architecture": architecture,
        "os": "linux",
        "config": {
            "Env": ["PATH=/usr/local/bin", *identity.variables],
            "Cmd": [f"/usr/local/bin/{identity.program}"],
            "WorkingDir": DATA,
            "ExposedPorts": {"2379/tcp": {}, "2380/tcp": {}},
            "Labels": {
                "org.opencontainers.image.title": "quorate",
                "org.opencontainers.image.description": identity.description,
                "org.opencontainers.image.version": release.version,
                "org.opencontainers.image.licenses": "Apache-2.0",
            },
        },
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
        "history": [{"created": release.date(), "created_by": "scripts/package"}],
    }
    blobs = Blobs(release.time)
    kind = "application/vnd.oci.image"
    config = blobs.add(f"{kind}.config.v1+json", json.dumps(config).encode())
    layer = blobs.add(f"{kind}.layer.v1.tar+gzip", gz(layer, release.compression))
    manifest = {"schemaVersion": 2, "mediaType": f"{kind}.manifest.v1+json", "config": config, "layers": [layer]}
    manifest = blobs.add(manifest["mediaType"], json.dumps(manifest).encode())
    manifest["platform"] = {"architecture": architecture, "os": "linux"}
    names = {tag: f"{identity.repository}:{tag}" for tag in identity.tags}
    manifests = [
        {**manifest, "annotations": {"io.containerd.image.name": name, "org.opencontainers.image.ref.name": tag}}
        for tag, name in names.items()
    ]
    index = {"schemaVersion": 2, "mediaType": f"{kind}.index.v1+json", "manifests": manifests}
    listed = {
        "Config": path(config),
        "RepoTags": [name.removeprefix("docker.io/library/") for name in names.values()],
        "Layers": [path(layer)],
    }
    blobs.tree.file("oci-layout", json.dumps({"imageLayoutVersion": "1.0.0"}))
    blobs.tree.file("index.json", json.dumps(index))
    blobs.tree.file("manifest.json", json.dumps([listed]))
    return blobs.tree.tar()


class Blobs:
    """Parts of an image, each in a file that is named by its hash."""

    def __init__(self, time):
        self.tree = Tree(time)

    def add(self, kind, content):
        """Keeps `content`, and describes it as OCI does."""
        descriptor = {
            "mediaType": kind,
            "digest": f"sha256:{hashlib.sha256(content).hexdigest()}",
            "size": len(content),
        }
        self.tree.file(path(descriptor), content)
        return descriptor


def path(descriptor):
    return "blobs/" + descriptor["digest"].replace(":", "/")
