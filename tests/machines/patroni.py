"""Patroni on each host, and an observer of its primaries."""

import json
import socket
import struct

from hosts import Host
from system import expect

PROTOCOL_3 = 3 << 16


def configure(host: Host, hosts: list[Host]) -> None:
    store = {"protocol": "https", "cacert": "/etc/patroni/ca.crt", "cert": "/etc/patroni/cert.pem"}
    settings = {
        "scope": "main",
        "name": host.name,
        "etcd3": {**store, "key": "/etc/patroni/key.pem", "hosts": [f"{it.address}:2379" for it in hosts]},
        "restapi": {"listen": f"{host.address}:8008", "connect_address": f"{host.address}:8008"},
        "bootstrap": {"dcs": {}, "pg_hba": ["host all all 10.77.0.0/24 trust", "host replication all 0.0.0.0/0 trust"]},
        "postgresql": {
            "listen": f"{host.address}:5432",
            "connect_address": f"{host.address}:5432",
            "bin_dir": host.sh("echo /usr/lib/postgresql/*/bin").strip(),
            "data_dir": "/var/lib/postgresql/data",
            "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "postgres"}},
        },
    }
    host.write("/etc/patroni/config.yml", json.dumps(settings))
    host.sh("install --owner=postgres --mode=600 /share/tls/{ca.crt,cert.pem,key.pem} /etc/patroni")
    host.sh("systemctl enable --now patroni")


def role(host: Host) -> str | None:
    """Asks PostgreSQL itself, which reports this at the start of a session."""
    start = b"user\0postgres\0\0"
    try:
        with socket.create_connection((host.address, 5432), timeout=2) as connection:
            connection.sendall(struct.pack("!II", len(start) + 8, PROTOCOL_3) + start + b"X\0\0\0\4")
            said = connection.makefile("rb").read()
    except OSError:
        return None
    return "primary" if b"in_hot_standby\0off" in said else "replica" if b"in_hot_standby\0on" in said else None


class Observer:
    def __init__(self, hosts: list[Host]) -> None:
        self.hosts, self.looks = hosts, 0
        self.primaries: list[str] = []

    def look(self) -> None:
        primaries = [host for host in self.hosts if role(host) == "primary"]
        self.looks += 1
        # The role may have moved between two questions.
        expect(len(primaries) < 2 or role(primaries[0]) != "primary", f"two primaries: {[it.name for it in primaries]}")
        if primaries and self.primaries[-1:] != [primaries[-1].name]:
            self.primaries.append(primaries[-1].name)

    def is_complete(self) -> bool:
        return sorted(str(role(host)) for host in self.hosts) == ["primary", "replica", "replica"]
