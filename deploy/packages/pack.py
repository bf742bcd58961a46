"""Makes the packages of a release from finished programs.

    pack.py --out DIR --papers DIR --binary amd64=PATH [--binary arm64=PATH] [--authorities FILE] [--glibc VERSION]

One of the programs has to run on this machine, because the manual and the completions are made from its `--help`.
`scripts/package` builds the programs and calls this.
"""

import argparse
import hashlib
import platform
from pathlib import Path

import as_etcd
import debian
import elf
import image
import libraries
from archive import Tree, gz
from documents import documents
from manual import Manual
from release import REPOSITORY, Release

# The names of Debian, with those of the kernel.
ARCHITECTURES = {"amd64": "x86_64", "arm64": "aarch64"}


def tarball(release, binary, manual):
    """The program with its other names, as etcd's releases have them, and everything to install it by hand."""
    tree = Tree(release.time)
    tree.file("quorate", binary, 0o755)
    for program in image.PROGRAMS:
        tree.link(program, "quorate")
    tree.file("LICENSE", release.licence())
    for path, text in documents():
        tree.file(path, text)
    for name, text in release.papers.items():
        tree.file(name, text)
    for name, page in manual.pages().items():
        tree.file(f"share/man/man{name[-1]}/{name}", page)
    tree.file("share/completions/quorate.bash", manual.completions["bash"])
    tree.file("share/completions/_quorate", manual.completions["zsh"])
    tree.file("share/completions/quorate.fish", manual.completions["fish"])
    for source in sorted((REPOSITORY / "deploy/systemd").iterdir()):
        tree.file(f"systemd/{source.name}", source.read_bytes(), source.stat().st_mode & 0o755)
    return tree


def binary(text):
    architecture, _, path = text.partition("=")
    if architecture not in ARCHITECTURES or not path:
        raise argparse.ArgumentTypeError(f"{text!r} is not ARCHITECTURE=PATH with one of {', '.join(ARCHITECTURES)}")
    return architecture, Path(path)


def main():
    parser = argparse.ArgumentParser(description="Makes the packages of a release from finished programs.")
    parser.add_argument("--out", type=Path, required=True, help="the folder for the packages")
    parser.add_argument("--papers", type=Path, required=True, help="the folder that materials.py has filled")
    parser.add_argument("--binary", type=binary, action="append", required=True, metavar="ARCHITECTURE=PATH")
    parser.add_argument("--authorities", type=Path, help="the certificates that the image trusts")
    parser.add_argument("--glibc", help="for a program of this machine that needs this version. Its images get it")
    parser.add_argument("--unchecked", action="store_true", help="packs any file as the program, for tests")
    options = parser.parse_args()
    for architecture, path in [] if options.unchecked else options.binary:
        if faults := elf.faults(path.read_bytes(), architecture, is_static=not options.glibc):
            raise SystemExit("\n".join(f"pack.py: {path} {fault}" for fault in faults))

    release = Release(options.papers, options.glibc)
    own = [path for name, path in options.binary if ARCHITECTURES[name] == platform.machine()]
    manual = Manual.of((own or [options.binary[0][1]])[0].resolve(), release.version)
    made, roots = {}, {}
    for architecture, path in options.binary:
        content = path.read_bytes()
        name = f"quorate-{release.version}-linux-{architecture}"
        made[f"quorate_{release.version}_{architecture}.deb"] = debian.package(release, architecture, content, manual)
        made[f"{name}.tar.gz"] = gz(tarball(release, content, manual).tar(f"{name}/"))
        made |= as_etcd.packages(release, architecture, content)
        extra = libraries.files(path) if options.glibc else {}
        if options.authorities:
            extra["etc/ssl/certs/ca-certificates.crt"] = options.authorities.read_bytes()
        roots[architecture] = image.Layer(release, content, extra)
    for identity in (image.own(release), as_etcd.identity(release)):
        for architecture, layer in roots.items():
            made[f"{identity.file}-linux-{architecture}-image.tar"] = image.image(release, identity, architecture, layer)
        made[f"{identity.file}-image.tar"] = image.index(release, identity, roots)
    made[f"quorate-{release.version}-bill-of-materials.json"] = release.papers["bill-of-materials.json"]
    sums = "".join(f"{hashlib.sha256(content).hexdigest()}  {name}\n" for name, content in sorted(made.items()))
    made["SHA256SUMS"] = sums.encode()

    options.out.mkdir(parents=True, exist_ok=True)
    for name, content in made.items():
        (options.out / name).write_bytes(content)
        print(f"{len(content) / 1e6:7.1f} MB  {options.out / name}")


if __name__ == "__main__":
    main()
