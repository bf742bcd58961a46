"""The servers under test, each unpacked as an image and as a tarball."""

import importlib
import json
import os
import platform
import re
import shutil
import sys
import tarfile
from dataclasses import dataclass, field
from pathlib import Path

from sandbox import SHARED
from system import expect

REPOSITORY = Path(__file__).resolve().parents[3]
PEERS = Path(os.environ.get("QUORATE_PEERS", REPOSITORY / "target/peers")).resolve()
VERSION, OLDER = "3.7.5", "3.6.14"
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
FOLDER = f"etcd-v{VERSION}-linux-{ARCHITECTURE}"
PROGRAMS = ["etcd", "etcdctl", "etcdutl"]


@dataclass(frozen=True)
class Image:
    files: Path
    env: dict[str, str] = field(default_factory=dict)
    workdir: str = "/"
    # Whether the files lie on top of this machine's /usr, which has a shell.
    has_shell: bool = False


@dataclass(frozen=True)
class Server:
    name: str

    @property
    def home(self) -> Path:
        return SHARED / "servers" / self.name

    @property
    def tarball(self) -> Path:
        return self.home / "tarball"

    def image(self) -> Image:
        config = json.loads((self.home / "config.json").read_text())
        expect(not config.get("Entrypoint") and not config.get("User"), "the image has an entry point or a user")
        return Image(self.home / "image", dict(it.split("=", 1) for it in config["Env"]), config["WorkingDir"])

    def with_shell(self, programs: str, layer: Path) -> Image:
        """Follows the recipe for an image with a shell, whose etcd is in the directory `programs`."""
        recipe = (REPOSITORY / "deploy/deployers/Containerfile").read_text().replace("${PROGRAMS}", programs)
        for line in re.findall(r"^COPY --from=quorate (.*)", recipe, re.MULTILINE):
            *sources, target = line.split()
            for source in sources:
                place((self.image().files / source[1:]).resolve(), layer / target[1:] / Path(source).name)
        env = {"PATH": f"{programs}:/usr/bin"}
        if self == QUORATE:
            env.update(re.findall(r"^ENV (\w+)=(.*)", recipe, re.MULTILINE))
        return Image(layer, env, has_shell=True)


QUORATE, ETCD, OLDER_ETCD = Server("quorate"), Server("etcd"), Server(f"etcd-{OLDER}")


def place(source: Path, target: Path) -> None:
    """Puts one entry elsewhere without its neighbours. A hard link saves the memory of a copy."""
    target.parent.mkdir(parents=True, exist_ok=True)
    if not os.path.lexists(target):
        os.link(source, target, follow_symlinks=False)


def extract(archive: Path, target: Path) -> None:
    with tarfile.open(archive) as tar:
        # The archives are our own, and the safer filters would change the modes that are under test.
        tar.extraction_filter = lambda entry, _: entry
        tar.extractall(target)


def unpack(packages: Path, with_tarball: bool) -> None:
    archive = QUORATE.home / "archive"
    extract(packages / f"{FOLDER}-image.tar", archive)
    (manifest,) = json.loads((archive / "manifest.json").read_text())
    for layer in manifest["Layers"]:
        extract(archive / layer, QUORATE.home / "image")
    config = json.loads((archive / manifest["Config"]).read_text())["config"]
    (QUORATE.home / "config.json").write_text(json.dumps(config))
    shutil.rmtree(archive / "blobs")
    if with_tarball:
        extract(packages / f"{FOLDER}.tar.gz", QUORATE.tarball)


def install_quorate(source: Path, with_tarball: bool) -> None:
    """Takes a directory of built packages, or makes them of a program, with the code of scripts/package."""
    if source.is_dir():
        return unpack(source, with_tarball)
    sys.path.append(str(REPOSITORY / "deploy/packages"))
    archive, as_etcd, image, releases = map(importlib.import_module, ["archive", "as_etcd", "image", "release"])
    packages = SHARED / "packages"
    packages.mkdir()
    release, program = releases.Release(papers=packages, glibc=None, compression=0), source.read_bytes()
    made = image.image(release, as_etcd.identity(release), ARCHITECTURE, image.Layer(release, program, {}))
    (packages / f"{FOLDER}-image.tar").write_bytes(made)
    if with_tarball:
        made = as_etcd.tarball(release, ARCHITECTURE, program).tar(f"{FOLDER}/")
        (packages / f"{FOLDER}.tar.gz").write_bytes(archive.gz(made, release.compression))
    unpack(packages, with_tarball)
    shutil.rmtree(packages)


def install_etcd(server: Server, version: str) -> None:
    programs = lay_out(server, data_mode=0o755)
    for name in PROGRAMS:
        expect((PEERS / version / name).exists(), f"etcd {version} is missing: run scripts/peers {version}")
        shutil.copy(PEERS / version / name, programs)
        place(programs / name, server.tarball / f"etcd-v{version}-linux-{ARCHITECTURE}" / name)


def lay_out(server: Server, data_mode: int) -> Path:
    """Makes the skeleton of an image of etcd, and returns the directory for the programs."""
    root = server.home / "image"
    for folder, mode in {"usr/local/bin": 0o755, "var/lib/etcd": data_mode, "tmp": 0o1777}.items():
        (root / folder).mkdir(parents=True)
        (root / folder).chmod(mode)
    (server.home / "config.json").write_text(
        json.dumps({"Env": ["PATH=/usr/local/bin"], "WorkingDir": "/var/lib/etcd"})
    )
    return root / "usr/local/bin"
