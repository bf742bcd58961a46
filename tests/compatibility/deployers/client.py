"""etcd's own client and tools, which stand for the libraries that deployers link."""

import base64
import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from network import PKI, Machine
from servers import PEERS, VERSION
from system import run


def library(*words: str | Path, version: str = VERSION) -> str:
    return run(PEERS / version / "etcdutl", *words)


@dataclass(frozen=True)
class Client:
    machine: Machine
    endpoints: str
    # A Unix socket is looked for here.
    cwd: Path | None = None

    def run(self, *words: str | Path, text: str = "") -> str:
        tls = [f"--cacert={PKI}/ca.crt", f"--cert={PKI}/server.crt", f"--key={PKI}/server.key"]
        options = [f"--endpoints={self.endpoints}", *([] if self.endpoints.startswith("http:") else tls)]
        with self.machine.entered():
            return run(PEERS / VERSION / "etcdctl", *options, *words, text=text, cwd=self.cwd)

    def ask(self, *words: str) -> dict[str, Any]:
        return dict(json.loads(self.run(*words, "--write-out=json")))

    def each(self, *words: str) -> list[dict[str, Any]]:
        """The answers of all endpoints to a subcommand of `endpoint`."""
        return list(json.loads(self.run("endpoint", *words, "--write-out=json")))

    def put(self, keys: dict[str, str]) -> None:
        pairs = list(keys.items())
        # A transaction takes at most 128 operations.
        for first in range(0, len(pairs), 100):
            puts = "".join(f"put {key} {value}\n" for key, value in pairs[first : first + 100])
            self.run("txn", text=f"\n{puts}\n\n")

    def keys(self) -> dict[str, str]:
        found = self.ask("get", "--prefix", "/").get("kvs", [])
        return {base64.b64decode(it["key"]).decode(): base64.b64decode(it["value"]).decode() for it in found}

    def members(self) -> dict[str, str]:
        """The IDs of the voters, by their names."""
        listed = self.ask("member", "list")["members"]
        return {it.get("name", ""): f"{it['ID']:x}" for it in listed if not it.get("isLearner")}
