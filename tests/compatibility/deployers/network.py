"""Machines on a bridge, with their names and certificates."""

import http.client
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from sandbox import OWN
from system import LIBC, NotYet, bind, checked, mount, run

HOSTS = OWN / "hosts"
PKI = OWN / "pki"
NAMESPACES = Path("/run/netns")
CLONE_NEWNET = 0x40000000


@dataclass(frozen=True)
class Machine:
    name: str
    address: str
    # The name or address by which the deployer refers to it.
    host: str

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Sockets and processes that this thread creates meanwhile belong to the machine."""
        with open("/proc/thread-self/ns/net") as home, (NAMESPACES / self.name).open() as there:
            checked(LIBC.setns(there.fileno(), CLONE_NEWNET), "setns")
            try:
                yield
            finally:
                checked(LIBC.setns(home.fileno(), CLONE_NEWNET), "setns")

    def accepts(self, port: int) -> bool:
        """Whether the port is open. Every deployer listens on the loopback address or on all."""
        with self.entered(), socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    def get(self, url: str) -> str:
        """The body of a page that answers with 200."""
        parts = urlsplit(url)
        connection = http.client.HTTPConnection(parts.netloc, timeout=15)
        if parts.scheme == "https":
            context = ssl.create_default_context(cafile=PKI / "ca.crt")
            context.load_cert_chain(PKI / "server.crt", PKI / "server.key")
            connection = http.client.HTTPSConnection(parts.netloc, timeout=15, context=context)
        try:
            with self.entered():
                connection.request("GET", url.partition(parts.netloc)[2])
            response = connection.getresponse()
            body = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise NotYet(f"{url}: {error}") from error
        finally:
            connection.close()
        if response.status != 200:
            raise NotYet(f"{url}: {response.status} {body[:200]}")
        return body


def build(count: int, domain: str | None) -> list[Machine]:
    """Without a domain, the machines are known by their addresses."""
    machines = []
    mount("tmpfs", NAMESPACES)
    ip("link set lo up", "link add name lan type bridge", "addr add 10.99.0.1/24 dev lan", "link set lan up")
    for number in range(count):
        name, address = f"m{number}", f"10.99.0.{10 + number}"
        machine = Machine(name, address, address if domain is None else name + domain)
        ip(f"netns add {name}", f"link add name {name} type veth peer name eth0 netns {name}")
        ip(f"link set dev {name} master lan up")
        with machine.entered():
            ip("link set lo up", f"addr add {address}/24 dev eth0", "link set eth0 up")
        machines.append(machine)
    HOSTS.write_text("127.0.0.1 localhost\n" + "".join(f"{it.address} {it.name}{domain or ''}\n" for it in machines))
    bind(HOSTS, Path("/etc/hosts"))
    certify([f"IP:{it.address},DNS:{it.name}{domain or ''}" for it in machines])
    return machines


def ip(*commands: str) -> None:
    run("ip", "-batch", "-", text="\n".join(commands) + "\n")


def certify(names: list[str]) -> None:
    """Makes an authority, and for each role one certificate, which all machines share."""
    PKI.mkdir()
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -config /dev/null".split()
    authority = "-subj /CN=authority -keyout ca.key -out ca.crt -addext basicConstraints=critical,CA:TRUE"
    run(*request, *authority.split(), "-addext", "keyUsage=keyCertSign", cwd=PKI)
    alternatives = "subjectAltName=" + ",".join(["IP:127.0.0.1", "DNS:localhost", *names])
    extensions = ["-addext", alternatives, "-addext", "extendedKeyUsage=serverAuth,clientAuth"]
    # The gRPC proxy of etcd refuses a certificate with a common name, so one has none.
    for role, subject in {"server": "/O=members", "peer": "/CN=peer"}.items():
        leaf = f"-subj {subject} -keyout {role}.key -out {role}.crt -CA ca.crt -CAkey ca.key"
        run(*request, *leaf.split(), *extensions, cwd=PKI)
        (PKI / f"{role}.key").chmod(0o644)
