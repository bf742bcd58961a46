"""A Debian package: the server as a service of systemd, with its configuration, manual and completions."""

import email.utils
import hashlib
import lzma
from pathlib import Path

from archive import Tree, ar, gz
from documents import documents

HERE = Path(__file__).parent
DEPLOY = HERE.parent
REPOSITORY = DEPLOY.parent
# `postinst` copies these to /etc/quorate. As conffiles, they would make an upgrade stop with a question.
CONFIGURATION = ["quorate.yml", "proxy.env"]
# The format demands an address, and the project has none.
MAINTAINER = "The Quorate authors <nobody@quorate.invalid>"
UNITS = [
    "quorate.service",
    "quorate-proxy.service",
    "quorate-backup.service",
    "quorate-backup.timer",
    "quorate-verify.service",
    "quorate-verify.timer",
]


def content(release, binary, manual):
    """What the package installs. The data directory is made by `postinst`, so that no removal deletes it."""
    tree = Tree(release.time)
    tree.file("usr/bin/quorate", binary, 0o755)
    for script in ["backup", "may-start"]:
        tree.file(f"usr/lib/quorate/{script}", (DEPLOY / "systemd" / script).read_bytes(), 0o755)
    tree.folder("etc/quorate")
    for name in CONFIGURATION:
        tree.file(f"usr/share/quorate/{name}", (DEPLOY / "systemd" / name).read_bytes())
    tree.file("usr/share/lintian/overrides/quorate", (HERE / "debian/lintian-overrides").read_bytes())
    for unit in UNITS:
        tree.file(f"usr/lib/systemd/system/{unit}", (DEPLOY / "systemd" / unit).read_bytes())
    for name, page in manual.pages().items():
        tree.file(f"usr/share/man/man{name[-1]}/{name}.gz", gz(page.encode()))
    tree.file("usr/share/bash-completion/completions/quorate", manual.completions["bash"])
    tree.file("usr/share/zsh/vendor-completions/_quorate", manual.completions["zsh"])
    tree.file("usr/share/fish/vendor_completions.d/quorate.fish", manual.completions["fish"])
    doc = "usr/share/doc/quorate"
    tree.file(f"{doc}/copyright", (HERE / "debian/copyright").read_bytes())
    tree.file(f"{doc}/changelog.gz", gz(changelog(release).encode()))
    for name, text in release.papers.items():
        tree.file(f"{doc}/{name}.gz", gz(text))
    # Not compressed, because units, alerts and pages link to them.
    for path, text in documents():
        tree.file(f"{doc}/{path}", text)
    for example in sorted((REPOSITORY / "config").rglob("*.yml")):
        name = example.relative_to(REPOSITORY / "config")
        tree.file(f"{doc}/examples/{name}", example.read_bytes())
    return tree


def changelog(release):
    """The list of releases in Debian's form, which apt shows before an upgrade."""
    date = email.utils.formatdate(release.time)
    text = "The changes are in /usr/share/doc/quorate/CHANGELOG.md."
    return f"quorate ({release.version}) stable; urgency=medium\n\n  * {text}\n\n -- {MAINTAINER}  {date}\n"


def control(release, architecture, tree):
    """The files that tell dpkg what the package is and what to run."""
    files = tree.files()
    kib = sum((len(content) + 1023) // 1024 for _, content in files)
    text = (HERE / "debian/control").read_text()
    libraries = f", libc6 (>= {release.glibc}), libgcc-s1" if release.glibc else ""
    text = text.format(
        maintainer=MAINTAINER, version=release.version, architecture=architecture, kib=kib, libraries=libraries
    )
    about = Tree(release.time)
    about.file("control", text)
    about.file("md5sums", "".join(f"{hashlib.md5(content).hexdigest()}  {path}\n" for path, content in files))
    for script in ["preinst", "postinst", "prerm", "postrm"]:
        about.file(script, (HERE / "debian" / script).read_bytes(), 0o755)
    return about


def package(release, architecture, binary, manual):
    """The bytes of the `.deb`."""
    tree = content(release, binary, manual)
    about = control(release, architecture, tree)
    members = [
        ("debian-binary", b"2.0\n"),
        ("control.tar.xz", lzma.compress(about.tar("./"))),
        ("data.tar.xz", lzma.compress(tree.tar("./"))),
    ]
    return ar(members, release.time)
