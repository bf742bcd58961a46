"""The packages with etcd's names, which deployers take in place of etcd's: see docs/operations/deployers.md."""

from typing import TYPE_CHECKING

import image
from archive import Tree, gz

if TYPE_CHECKING:
    from release import Release

README = """\
# Quorate {version}, under the names of etcd {etcd}

These programs are Quorate, a replacement for etcd. Each is complete, and its name says what it does.

Set `ETCD_QUORATE_UNDER_DEPLOYER=true` for each member. Otherwise the cluster version rises once the last member is
swapped, and an older etcd cannot take the data back.

The manual is in `quorate-{version}-linux-{architecture}.tar.gz`: begin with `docs/operations/deployers.md`.
"""


def identity(release: Release) -> image.Identity:
    etcd = release.etcd_version
    return image.Identity(
        file=f"etcd-v{etcd}",
        repository="localhost/etcd",
        # The forms of etcd's own registries, of Talos, and of kubeadm.
        tags=[f"v{etcd}", etcd, f"{etcd}-0"],
        program="etcd",
        variables=["QUORATE_UNDER_DEPLOYER=true"],
        description=f"Quorate {release.version}, in place of etcd {etcd}",
    )


def tarball(release: Release, architecture: str, binary: bytes) -> Tree:
    tree = Tree(release.time)
    # Each is a full copy, because tar cannot extract a link without its target.
    for program in image.PROGRAMS:
        tree.file(program, binary, 0o755)
    tree.link("quorate", "etcd")
    tree.file("README.md", README.format(version=release.version, etcd=release.etcd_version, architecture=architecture))
    for name, text in {"LICENSE": release.licence(), **release.papers}.items():
        tree.file(name, text)
    return tree


def packages(release: Release, architecture: str, binary: bytes) -> dict[str, bytes]:
    """The tarball by its name."""
    name = f"etcd-v{release.etcd_version}-linux-{architecture}"
    return {f"{name}.tar.gz": gz(tarball(release, architecture, binary).tar(f"{name}/"), release.compression)}
