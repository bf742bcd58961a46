"""A container image with nothing but the program.

Each file is an OCI layout, which skopeo and containerd read. That of one architecture also has the list that
`docker load` and podman read.
"""

import hashlib
import json
from dataclasses import dataclass

from archive import Tree, gz

PROGRAMS = ["etcd", "etcdctl", "etcdutl"]
DATA = "/var/lib/etcd"
OCI = "application/vnd.oci.image"


@dataclass(frozen=True)
class Identity:
    """What the images of one release differ in."""

    # The start of the archives' names.
    file: str
    # With a registry's name, so that no client looks for the image at another.
    repository: str
    tags: list[str]
    # The program of the command. As in etcd's image, there is no entry point, so the whole command can be replaced.
    program: str
    variables: list[str]
    description: str


def own(release) -> Identity:
    version = release.version
    return Identity(f"quorate-{version}", "docker.io/library/quorate", [version], "quorate", [], "A replacement for etcd")


def root(release, binary, extra):
    """The file system of the container, with the `extra` files by their paths."""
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
    for name, text in {"LICENSE": release.licence(), **release.papers}.items():
        tree.file(f"usr/share/doc/quorate/{name}", text)
    for name, content in extra.items():
        tree.file(name, content, 0o755 if content.startswith(b"\x7fELF") else 0o644)
    return tree


class Layer:
    """The only layer, which all images of one architecture share."""

    def __init__(self, release, binary: bytes, extra: dict[str, bytes]) -> None:
        files = root(release, binary, extra).tar()
        self.diff_id = f"sha256:{hashlib.sha256(files).hexdigest()}"
        self.content = gz(files, release.compression)


def image(release, identity: Identity, architecture: str, layer: Layer) -> bytes:
    """The archive of one architecture."""
    blobs = Blobs(release.time)
    descriptor, manifest = add_manifest(blobs, release, identity, architecture, layer)
    listed = {
        "Config": path(manifest["config"]),
        "RepoTags": [f"{identity.repository}:{tag}".removeprefix("docker.io/library/") for tag in identity.tags],
        "Layers": [path(part) for part in manifest["layers"]],
    }
    blobs.tree.file("manifest.json", json.dumps([listed]))
    return blobs.layout(identity, descriptor)


def index(release, identity: Identity, layers: dict[str, Layer]) -> bytes:
    """The archive in which each tag names an index of all architectures."""
    blobs = Blobs(release.time)
    manifests = [add_manifest(blobs, release, identity, *pair)[0] for pair in layers.items()]
    return blobs.layout(identity, blobs.add(f"{OCI}.index.v1+json", index_of(manifests)))


def index_of(manifests: list[dict]) -> bytes:
    return json.dumps({"schemaVersion": 2, "mediaType": f"{OCI}.index.v1+json", "manifests": manifests}).encode()


def add_manifest(blobs: "Blobs", release, identity: Identity, architecture: str, layer: Layer) -> tuple[dict, dict]:
    """Adds the parts of an image. Returns the descriptor of its manifest, and the manifest."""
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
        "rootfs": {"type": "layers", "diff_ids": [layer.diff_id]},
        "history": [{"created": release.date(), "created_by": "scripts/package"}],
    }
    manifest = {
        "schemaVersion": 2,
        "mediaType": f"{OCI}.manifest.v1+json",
        "config": blobs.add(f"{OCI}.config.v1+json", json.dumps(config).encode()),
        "layers": [blobs.add(f"{OCI}.layer.v1.tar+gzip", layer.content)],
    }
    descriptor = blobs.add(manifest["mediaType"], json.dumps(manifest).encode())
    return descriptor | {"platform": {"architecture": architecture, "os": "linux"}}, manifest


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

    def layout(self, identity: Identity, descriptor: dict) -> bytes:
        """The bytes of an archive in which all tags name `descriptor`."""
        names = [
            {"io.containerd.image.name": f"{identity.repository}:{tag}", "org.opencontainers.image.ref.name": tag}
            for tag in identity.tags
        ]
        self.tree.file("oci-layout", json.dumps({"imageLayoutVersion": "1.0.0"}))
        self.tree.file("index.json", index_of([descriptor | {"annotations": name} for name in names]))
        return self.tree.tar()


def path(descriptor):
    return "blobs/" + descriptor["digest"].replace(":", "/")
