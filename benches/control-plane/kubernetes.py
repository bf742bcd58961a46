"""The API servers, the controller manager and the scheduler."""

import json
from pathlib import Path

import certificates
import objects
from client import Client
from metrics import Calls
from processes import Folders, Process
from results import Traffic
from settings import Settings
from store import Member, url

FIRST_PORT = 32100
# The nodes share this many connections for their calls, which bounds the requests in flight.
NODE_CONNECTIONS = 24

# The endpoints of the Service `kubernetes` may not be loopback addresses, so nothing reconciles them.
API_FLAGS = """
    --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none
    --etcd-cafile=etcd-ca.crt --etcd-certfile=client.crt --etcd-keyfile=client.key
    --tls-cert-file=api.crt --tls-private-key-file=api.key --client-ca-file=ca.crt --token-auth-file=tokens.csv
    --requestheader-client-ca-file=front-ca.crt --requestheader-allowed-names=front-proxy-client
    --authorization-mode=Node,RBAC --enable-admission-plugins=NodeRestriction --service-cluster-ip-range=10.96.0.0/16
    --service-account-issuer=https://kubernetes.default.svc
    --service-account-key-file=sa.key --service-account-signing-key-file=sa.key
""".split()
# The rates are those of Kubernetes' scalability tests. The long leases keep a controller from exiting when it is
# starved of CPU, or when its only API server restarts.
COMMON_FLAGS = """
    --secure-port=0 --kube-api-qps=100 --kube-api-burst=100
    --leader-elect-lease-duration=150s --leader-elect-renew-deadline=120s
""".split()
CONTROLLER_FLAGS = {
    "controller-manager": """
        --use-service-account-credentials=true --service-account-private-key-file=sa.key --root-ca-file=ca.crt
        --cluster-signing-cert-file=ca.crt --cluster-signing-key-file=ca.key
        --node-monitor-grace-period=180s --flex-volume-plugin-dir=flex
    """.split(),
    "scheduler": [],
}


def write_credentials(keys: Path, settings: Settings) -> None:
    """Writes the nodes' tokens, which are their names, and NAME.conf for each client with a certificate."""
    nodes = map(objects.node_name, range(settings.nodes))
    (keys / "tokens.csv").write_text("".join(f"{name},system:node:{name},{name},system:nodes\n" for name in nodes))
    for name, api_server in {"admin": 0, "controller-manager": 0, "scheduler": 1 % settings.api_servers}.items():
        cluster = {"server": url(FIRST_PORT + api_server), "certificate-authority": "ca.crt"}
        user = {"client-certificate": f"{name}.crt", "client-key": f"{name}.key"}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "bench", "cluster": cluster}],
            "users": [{"name": name, "user": user}],
            "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": name}}],
            "current-context": "bench",
        }
        (keys / f"{name}.conf").write_text(json.dumps(config))


class ApiServer:
    """One kube-apiserver, and the clients that prefer it."""

    def __init__(self, number: int, count: int, folders: Folders) -> None:
        self.name = f"apiserver-{number}"
        self.port = FIRST_PORT + number
        self.process = Process(self.name, folders)
        self.member: Member | None = None
        self.command: list[str] = []
        self.counted = Calls()
        self.admin = Client([self.port], certificates.client_context(folders.keys, "ca", "admin"), 8)
        ports = [FIRST_PORT + (number + step) % count for step in range(count)]
        tls = certificates.client_context(folders.keys, "ca")
        self.kubelets = Client(ports, tls, NODE_CONNECTIONS // count)
        # A node's lease does not wait behind its pods.
        self.heartbeats = Client(ports, tls, 8)

    def start(self, member: Member, store_port: int) -> None:
        self.member = member
        # API servers with the same host name would contend for one identity lease.
        own_host = ["unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', self.name]
        addresses = [f"--secure-port={self.port}", f"--etcd-servers={url(store_port)}"]
        self.command = [*own_host, "kube-apiserver", *addresses, *API_FLAGS]
        self.process.start(self.command)

    def restart(self, *flags: str) -> None:
        self.process.crash()
        self.counted = Calls()
        self.process.start([*self.command, *flags])

    def take_traffic(self, metrics: str) -> Traffic:
        """Returns the calls since this was last called."""
        before, self.counted = self.counted, Calls.parse(metrics)
        return Traffic(self.counted - before, self.kubelets.take_answers() + self.heartbeats.take_answers())


class Kubernetes:
    def __init__(self, api_servers: int, folders: Folders) -> None:
        self.api_servers = [ApiServer(number, api_servers, folders) for number in range(api_servers)]
        self.api_processes = [server.process for server in self.api_servers]
        self.controllers = [Process(name, folders) for name in CONTROLLER_FLAGS]
        self.admin = self.api_servers[0].admin

    async def is_ready(self) -> bool:
        for server in self.api_servers:
            if not await server.admin.is_ready():
                return False
        return True

    def start_controllers(self) -> None:
        for process in self.controllers:
            name = process.name
            process.start([f"kube-{name}", f"--kubeconfig={name}.conf", *COMMON_FLAGS, *CONTROLLER_FLAGS[name]])

    def stop(self) -> None:
        for process in (*self.controllers, *self.api_processes):
            process.kill()
        for server in self.api_servers:
            for client in (server.admin, server.kubelets, server.heartbeats):
                client.close()
