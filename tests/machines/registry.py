"""A registry on the sandbox's network, with images that are made from programs of this machine."""

import hashlib
import io
import json
import re
import subprocess
import tarfile
import urllib.request
from pathlib import Path

from machine import LOGS, SCRATCH
from sandbox import GATEWAY
from system import until

ADDRESS = f"{GATEWAY}:5000"
OCI = "application/vnd.oci.image"
LOADER = Path("/lib64/ld-linux-x86-64.so.2")


def start(program: Path) -> None:
    storage = {"filesystem": {"rootdirectory": str(SCRATCH / "registry")}}
    settings = SCRATCH / "registry.yml"
    settings.write_text(json.dumps({"version": 0.1, "storage": storage, "http": {"addr": ADDRESS}}))
    with (LOGS / "registry.log").open("wb") as log:
        subprocess.Popen([program, "serve", settings], stdout=log, stderr=log)
    until("the registry", lambda: call("GET", f"http://{ADDRESS}/v2/"))


def call(method: str, url: str, data: bytes | None = None, kind: str = "application/octet-stream") -> str:
    """Returns the header Location."""
    with urllib.request.urlopen(urllib.request.Request(url, data, {"Content-Type": kind}, method=method)) as response:
        return str(response.headers["Location"])


def blob(name: str, kind: str, data: bytes) -> dict[str, object]:
    digest = "sha256:" + hashlib.sha256(data).hexdigest()
    location = call("POST", f"http://{ADDRESS}/v2/{name}/blobs/uploads/")
    call("PUT", f"{location}&digest={digest}", data)
    return {"mediaType": f"{OCI}.{kind}", "digest": digest, "size": len(data)}


def layer(programs: list[Path]) -> bytes:
    # Go's position-independent programs need the loader, although ldd calls them static.
    files = {str(LOADER): LOADER}
    for program in programs:
        files[f"/usr/local/bin/{program.name}"] = program
        needed = subprocess.run(["ldd", program], capture_output=True, text=True, check=False).stdout
        files |= {f"/lib/x86_64-linux-gnu/{it.name}": it for it in map(Path, re.findall(r"=> (/\S+)", needed))}
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w", dereference=True) as tar:
        for name, source in files.items():
            tar.add(source, name)
    return archive.getvalue()


def push(image: str, programs: list[Path], entry_point: list[str] | None = None) -> None:
    """Stores an image with these programs, under the path and tag of `image`."""
    name, tag = image.partition("/")[2].split(":")
    content = blob(name, "layer.v1.tar", layer(programs))
    settings = {
        "architecture": "amd64",
        "os": "linux",
        "config": {"Env": ["PATH=/usr/local/bin"], "Entrypoint": entry_point},
        "rootfs": {"type": "layers", "diff_ids": [content["digest"]]},
    }
    config = blob(name, "config.v1+json", json.dumps(settings).encode())
    kind = f"{OCI}.manifest.v1+json"
    manifest = {"schemaVersion": 2, "mediaType": kind, "config": config, "layers": [content]}
    call("PUT", f"http://{ADDRESS}/v2/{name}/manifests/{tag}", json.dumps(manifest).encode(), kind)
