"""RSA keys, authorities and certificates, as kubeadm makes them."""

import ssl
from pathlib import Path

from programs import output

AUTHORITIES = ["etcd-ca", "ca", "front-ca"]
# The authority and the subject of each certificate.
CERTIFICATES = {
    "server": ("etcd-ca", "/CN=member"),
    "peer": ("etcd-ca", "/CN=member"),
    "client": ("etcd-ca", "/CN=kube-apiserver-etcd-client"),
    "api": ("ca", "/CN=kube-apiserver"),
    "admin": ("ca", "/O=system:masters/CN=admin"),
    "controller-manager": ("ca", "/CN=system:kube-controller-manager"),
    "scheduler": ("ca", "/CN=system:kube-scheduler"),
}
EXTENSIONS = [
    "basicConstraints=CA:false",
    "extendedKeyUsage=serverAuth,clientAuth",
    "subjectAltName=DNS:localhost,IP:127.0.0.1",
]


def make(folder: Path) -> None:
    """Writes NAME.crt and NAME.key for each name above, and sa.key, which signs the tokens of service accounts."""

    def certificate(name: str, subject: str, *more: str) -> None:
        request = f"req -x509 -newkey rsa:2048 -nodes -days 30 -keyout {name}.key -out {name}.crt -subj {subject}"
        output("openssl", *request.split(), *more, folder=folder)

    for name in AUTHORITIES:
        certificate(name, f"/CN={name}", "-addext", "keyUsage=keyCertSign,digitalSignature")
    extensions = [word for extension in EXTENSIONS for word in ("-addext", extension)]
    for name, (authority, subject) in CERTIFICATES.items():
        certificate(name, subject, "-CA", f"{authority}.crt", "-CAkey", f"{authority}.key", *extensions)
    output("openssl", "genrsa", "-out", "sa.key", "2048", folder=folder)


def client_context(folder: Path, authority: str, name: str | None = None) -> ssl.SSLContext:
    """Trusts the authority, and presents the named certificate, if any."""
    context = ssl.create_default_context(cafile=folder / f"{authority}.crt")
    if name:
        context.load_cert_chain(folder / f"{name}.crt", folder / f"{name}.key")
    return context
