"""A kubelet that makes the calls of a real one, but runs nothing."""

import asyncio
import contextlib
import datetime
import ipaddress
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

import objects
from client import JSON, PROTOBUF, Json, Request, Response
from failure import Failure
from kubernetes import ApiServer
from tasks import Background

LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
LEASE_SECONDS = 10
STATUS_SECONDS = 300
# A container takes this long to start, and as long again to become ready.
START_SECONDS = 0.5
GOLDEN_RATIO = 0.618


class Census:
    """The pods of all nodes."""

    def __init__(self) -> None:
        self.ready_by_release: Counter[int] = Counter()
        self.present = 0
        self.last_address = ipaddress.IPv4Address("198.19.0.0")

    def next_address(self) -> str:
        self.last_address += 1
        return str(self.last_address)


@dataclass
class Fate:
    """What the watch has told of a pod."""

    stopping: asyncio.Event = field(default_factory=asyncio.Event)
    is_gone: bool = False


class Kubelet:
    def __init__(self, number: int, server: ApiServer, census: Census, background: Background) -> None:
        self.number = number
        self.name = objects.node_name(number)
        self.server = server
        self.census = census
        self.background = background
        self.fates: dict[str, Fate] = {}
        # The part of a period after which this node acts. It spreads any number of nodes evenly.
        self.offset = number * GOLDEN_RATIO % 1

    async def call(
        self,
        method: str,
        path: str,
        body: Json | None = None,
        accept: str = PROTOBUF,
        accepts_refusal: Callable[[], bool] = lambda: False,
    ) -> Response:
        return await self.server.kubelets.call(Request(method, path, body, accept, self.name), accepts_refusal)

    async def event(self, about: Json, reason: str, message: str) -> None:
        path = f"/api/v1/namespaces/{about.get('namespace', 'default')}/events"
        # A namespace that is being deleted refuses events, and a kubelet drops them.
        await self.call("POST", path, objects.event(about, self.name, reason, message), accepts_refusal=lambda: True)

    async def register(self) -> None:
        response = await self.call("POST", "/api/v1/nodes", objects.node(self.number), JSON)
        if response.status == 409:
            response = await self.call("GET", f"/api/v1/nodes/{self.name}", accept=JSON)
        if not response.ok:
            raise Failure(f"the node {self.name} cannot register: {response}")
        owner = {"apiVersion": "v1", "kind": "Node", "name": self.name, "uid": response.json()["metadata"]["uid"]}
        metadata = {"name": self.name, "ownerReferences": [owner]}
        await self.call("POST", "/apis/storage.k8s.io/v1/csinodes", {"metadata": metadata, "spec": {"drivers": []}})
        about = {"kind": "Node", "name": self.name, "uid": self.name}
        for reason in ("NodeHasSufficientMemory", "NodeHasNoDiskPressure", "NodeHasSufficientPID", "NodeReady"):
            await self.event(about, reason, f"Node {self.name} status is now: {reason}")
        for work in (self.renew_lease(metadata), self.report_status(), self.watch_pods()):
            self.background.spawn(work)

    async def renew_lease(self, metadata: Json) -> None:
        """Reads the lease only after a conflict."""
        own, version, call = f"{LEASES}/{self.name}", None, self.server.heartbeats.call
        await asyncio.sleep(self.offset * LEASE_SECONDS)
        while True:
            now = datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
            lease = {
                "metadata": metadata | {"resourceVersion": version},
                "spec": {"holderIdentity": self.name, "leaseDurationSeconds": 4 * LEASE_SECONDS, "renewTime": now},
            }
            method, path = ("PUT", own) if version else ("POST", LEASES)
            response = await call(Request(method, path, lease, JSON, self.name))
            if response.status == 409:
                response = await call(Request("GET", own, None, JSON, self.name))
            version = response.json()["metadata"]["resourceVersion"] if response.ok else None
            await asyncio.sleep(LEASE_SECONDS * random.uniform(1, 1.04))

    async def report_status(self) -> None:
        since = objects.now()
        await asyncio.sleep(self.offset * STATUS_SECONDS)
        while True:
            status = {"conditions": objects.node_conditions(since)}
            await self.call("PATCH", f"/api/v1/nodes/{self.name}/status", {"status": status})
            await asyncio.sleep(STATUS_SECONDS)

    async def watch_pods(self) -> None:
        path = f"/api/v1/pods?watch=1&resourceVersion=0&fieldSelector=spec.nodeName%3D{self.name}"
        request = Request("GET", path, None, JSON, self.name)
        while True:
            async with contextlib.aclosing(self.server.kubelets.watch(request)) as changes:
                async for change in changes:
                    if change["type"] != "ERROR":
                        self.notice(change["object"], change["type"] == "DELETED")
            await asyncio.sleep(random.uniform(0.8, 1.6))

    def notice(self, pod: Json, is_gone: bool) -> None:
        uid = pod["metadata"]["uid"]
        if uid not in self.fates:
            self.fates[uid] = Fate()
            self.census.present += 1
            self.background.spawn(self.run_pod(pod, self.fates[uid]))
        self.fates[uid].is_gone |= is_gone
        if is_gone or "deletionTimestamp" in pod["metadata"]:
            self.fates[uid].stopping.set()

    async def run_pod(self, pod: Json, fate: Fate) -> None:
        name, namespace, uid = (pod["metadata"][key] for key in ("name", "namespace", "uid"))
        release = int(pod["metadata"]["labels"]["release"])
        own = f"/api/v1/namespaces/{namespace}/pods/{name}"
        about = {"kind": "Pod", "apiVersion": "v1", "name": name, "uid": uid}
        host, address, started = objects.node_address(self.number), self.census.next_address(), objects.now()

        async def call(method: str, path: str, body: Json | None = None) -> None:
            # A node is refused until the API server's authorizer has seen its pod, and again once that is gone.
            await self.call(method, path, body, accepts_refusal=lambda: fate.is_gone)

        async def report(stage: objects.Stage) -> None:
            # A kubelet reads the pod before each patch.
            await call("GET", own)
            status = objects.pod_status(pod, stage, host, address, started)
            await call("PATCH", f"{own}/status", {"metadata": {"uid": uid}, "status": status})

        async def events(reason: str, message: str) -> None:
            for container in pod["spec"]["containers"]:
                where = {"namespace": namespace, "fieldPath": f"spec.containers{{{container['name']}}}"}
                await self.event(about | where, reason, message.format(**container))

        await report("creating")
        token = {"spec": {"expirationSeconds": 3607, "boundObjectRef": about}}
        await call("POST", f"/api/v1/namespaces/{namespace}/serviceaccounts/default/token", token)
        await asyncio.sleep(START_SECONDS)
        await events("Pulled", 'Container image "{image}" already present on machine')
        await events("Created", "Created container: {name}")
        await events("Started", "Started container {name}")
        await report("running")
        await asyncio.sleep(START_SECONDS)
        await report("ready")
        self.census.ready_by_release[release] += 1

        await fate.stopping.wait()
        self.census.ready_by_release[release] -= 1
        await events("Killing", "Stopping container {name}")
        await report("stopped")
        await call("DELETE", own, {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}})
        self.census.present -= 1
