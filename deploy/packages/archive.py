"""Archives of files, folders and links. Equal content makes equal bytes: no archive holds a time or owner of this machine."""

import copy
import gzip
import io
import tarfile


class Tree:
    """Files, folders and links by their paths. All belong to root unless said otherwise, and have the same time."""

    def __init__(self, time):
        self.time = time
        self.entries = {}
        self.inodes: dict[str, str] = {}

    def folder(self, path, mode=0o755):
        self._add(path, tarfile.DIRTYPE, mode)

    def file(self, path, content, mode=0o644):
        content = content.encode() if isinstance(content, str) else content
        self._add(path, tarfile.REGTYPE, mode, content=content)

    def link(self, path, target):
        self._add(path, tarfile.SYMTYPE, 0o777, target=target)

    def hard_link(self, path: str, target: str) -> None:
        """Another name for the file `target`. Of all its names, the archive stores it under the first."""
        entry, content = self.entries[target]
        self._add(path, tarfile.REGTYPE, entry.mode, content=content)
        self.inodes[path] = self.inodes.setdefault(target, target)

    def _add(self, path, kind, mode, content=b"", target=""):
        parent = path.rpartition("/")[0]
        if parent and parent not in self.entries:
            self.folder(parent)
        entry = tarfile.TarInfo(path)
        entry.type, entry.mode, entry.mtime = kind, mode, self.time
        entry.size, entry.linkname = len(content), target
        entry.uname = entry.gname = "root"
        self.entries[path] = (entry, content)

    def files(self):
        """Path and content of every file."""
        return [(path, content) for path, (entry, content) in sorted(self.entries.items()) if entry.isreg()]

    def tar(self, root=""):
        """An archive of everything, each path below `root`."""
        archive = io.BytesIO()
        stored: dict[str, str] = {}
        with tarfile.open(fileobj=archive, mode="w", format=tarfile.GNU_FORMAT) as tar:
            for path, (entry, content) in sorted(self.entries.items()):
                entry = copy.copy(entry)
                entry.name = root + path
                first = stored.setdefault(self.inodes.get(path, path), entry.name)
                if first != entry.name:
                    entry.type, entry.linkname, entry.size = tarfile.LNKTYPE, first, 0
                tar.addfile(entry, io.BytesIO(content))
        return archive.getvalue()


def gz(content, level=9):
    """`content`, compressed, without a name or time."""
    return gzip.compress(content, level, mtime=0)


def ar(members, time):
    """An `ar` archive of pairs of name and content, as dpkg reads it."""
    archive = bytearray(b"!<arch>\n")
    for name, content in members:
        archive += f"{name:<16}{time:<12}{0:<6}{0:<6}{'100644':<8}{len(content):<10}`\n".encode()
        archive += content
        if len(content) % 2:
            archive += b"\n"
    return bytes(archive)
