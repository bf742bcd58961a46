"""Certificates, and requests with mTLS."""

import http.client
import json
import ssl
from pathlib import Path
from typing import Any

from system import run

NEW_KEY = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "365"]


def issue(folder: Path, names: list[str]) -> None:
    """Writes ca.crt, and cert.pem and key.pem for servers and clients, with names such as IP:10.0.0.1."""
    folder.mkdir(parents=True, exist_ok=True)
    request = ["openssl", "req", "-x509", *NEW_KEY]
    run(*request, "-subj", "/CN=ca", "-keyout", folder / "ca.key", "-out", folder / "ca.crt")
    own = ["-subj", "/O=member", "-addext", "basicConstraints=CA:FALSE", "-addext", f"subjectAltName={','.join(names)}"]
    signer: list[str | Path] = ["-CA", folder / "ca.crt", "-CAkey", folder / "ca.key"]
    run(*request, *own, *signer, "-keyout", folder / "key.pem", "-out", folder / "cert.pem")


class Client:
    """Each request has its own connection, so that a Service may pass it to any pod."""

    def __init__(self, folder: Path) -> None:
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.context.check_hostname = False
        self.context.load_verify_locations(folder / "ca.crt")
        self.context.load_cert_chain(folder / "cert.pem", folder / "key.pem")

    def post(self, address: str, path: str, body: object) -> dict[str, Any] | None:
        """The answer, or None unless the request has succeeded."""
        connection = http.client.HTTPSConnection(address, timeout=3, context=self.context)
        try:
            connection.request("POST", path, json.dumps(body), {"content-type": "application/json"})
            response = connection.getresponse()
            return json.load(response) if response.status in (200, 201) else None
        except OSError, http.client.HTTPException:
            return None
        finally:
            connection.close()
