"""What happens to the cluster in each phase. A phase ends when its result is seen, not after a fixed time."""

import asyncio
import itertools
from collections import Counter
from dataclasses import dataclass

import metrics
import objects
import store
from client import Json, Request
from failure import Failure
from kubelet import Census, Kubelet
from kubernetes import Kubernetes
from settings import Settings
from store import Member, Store
from tasks import Background, until

NAMESPACES = [f"team-{word}" for word in ("billing", "catalog", "identity", "search", "shipping")]
REPLICAS = [3, 10, 5, 30, 2, 20, 10]
DOWN_SECONDS = 3
COMPACTION_SECONDS = 5
# With --tap, an API server reaches its member through the port that is this much higher.
TAP_OFFSET = 50


@dataclass
class App:
    number: int
    replicas: int
    release: int = 1

    @property
    def namespace(self) -> str:
        return NAMESPACES[self.number % len(NAMESPACES)]

    @property
    def deployments(self) -> str:
        return f"/apis/apps/v1/namespaces/{self.namespace}/deployments"

    @property
    def path(self) -> str:
        return f"{self.deployments}/{objects.app_name(self.number)}"

    def deployment(self) -> Json:
        return objects.deployment(self.number, self.replicas, self.release)


def plan_apps(pods: int) -> list[App]:
    apps: list[App] = []
    sizes = itertools.cycle(REPLICAS)
    while pods > 0:
        apps.append(App(len(apps), min(next(sizes), pods)))
        pods -= apps[-1].replicas
    return apps


class Phases:
    """It has a method for each name in `results.PHASES`."""

    def __init__(self, settings: Settings, cluster: Store, kubernetes: Kubernetes, background: Background) -> None:
        self.settings = settings
        self.store = cluster
        self.kubernetes = kubernetes
        self.background = background
        self.census = Census()
        self.apps = plan_apps(settings.pods)
        self.killed: Member | None = None
        self.metrics_before_restart: list[str] = []
        self.compaction_due = 0.0

    async def send(self, method: str, path: str, body: Json | None = None) -> None:
        await self.kubernetes.admin.call(Request(method, path, body))

    async def until_status(self, path: str, status: int) -> None:
        async def has_status() -> bool:
            return (await self.kubernetes.admin.once(Request("GET", path))).status == status

        await until(has_status, 0.5)

    async def until_settled(self) -> None:
        """Waits until the nodes run the wanted pods and no others."""
        wanted: Counter[int] = Counter()
        for app in self.apps:
            wanted[app.release] += app.replicas

        async def is_settled() -> bool:
            return self.census.ready_by_release == wanted and self.census.present == wanted.total()

        await until(is_settled)

    async def start(self) -> None:
        for member in self.store.members:
            member.start()
        await until(self.store.is_ready)
        # The leader comes last, so that the controllers' API servers are on followers, whoever has won the election.
        leader = await self.store.leader()
        members = sorted(self.store.members, key=lambda member: member is leader)
        for server, member in zip(self.kubernetes.api_servers, members, strict=False):
            server.start(member, member.port + (TAP_OFFSET if self.settings.tap else 0))
        await until(self.kubernetes.is_ready)
        self.kubernetes.start_controllers()
        for client in [it.monitor for it in members] + [it.admin for it in self.kubernetes.api_servers]:
            self.background.spawn(client.probe())
        for namespace in NAMESPACES:
            await self.send("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
        for namespace in NAMESPACES:
            await self.until_status(f"/api/v1/namespaces/{namespace}/serviceaccounts/default", 200)

    async def nodes(self) -> None:
        servers = itertools.cycle(self.kubernetes.api_servers)
        async with asyncio.TaskGroup() as group:
            for number in range(self.settings.nodes):
                group.create_task(Kubelet(number, next(servers), self.census, self.background).register())

        async def are_untainted() -> bool:
            response = await self.kubernetes.admin.once(Request("GET", "/api/v1/nodes?resourceVersion=0"))
            return response.ok and b"node.kubernetes.io/not-ready" not in response.body

        await until(are_untainted, 1)

    async def create(self) -> None:
        async def install(app: App) -> None:
            for resource, body in objects.companions(app.number).items():
                await self.send("POST", f"/api/v1/namespaces/{app.namespace}/{resource}", body)
            await self.send("POST", app.deployments, app.deployment())

        async with asyncio.TaskGroup() as group:
            for app in self.apps:
                group.create_task(install(app))
        await self.until_settled()

    async def roll(self) -> None:
        rolled = self.apps[::3]
        for app in rolled:
            app.release += 1
            await self.send("PATCH", app.path, app.deployment())

        async def is_under_way() -> bool:
            return 3 * self.census.ready_by_release[2] >= sum(app.replicas for app in rolled)

        if self.settings.kills_leader:
            await until(is_under_way, 0.05)
            self.killed = await self.store.leader()
            self.killed.process.crash()
            await asyncio.sleep(DOWN_SECONDS)
            self.killed.start()
        await self.until_settled()
        await until(self.store.is_ready)
        await until(self.kubernetes.is_ready)

    async def delete(self) -> None:
        """Deletes one namespace, and every seventh Deployment of the others."""
        namespace = f"/api/v1/namespaces/{NAMESPACES[0]}"
        await self.send("DELETE", namespace)
        others = [app for app in self.apps if app.namespace != NAMESPACES[0]]
        self.apps = [app for app in others if app.number % 7 != 1]
        for app in others:
            if app not in self.apps:
                await self.send("DELETE", app.path)
        await self.until_settled()
        await self.until_status(namespace, 404)

    async def idle(self) -> None:
        await asyncio.sleep(self.settings.idle_seconds)

    async def restart(self) -> None:
        """The API server comes back with a short compaction interval. README.md says why."""
        self.metrics_before_restart = await self.store.metrics()
        self.kubernetes.api_servers[-1].restart(f"--etcd-compaction-interval={COMPACTION_SECONDS}s")
        # It notes the revision after one interval, and compacts to it after the second.
        self.compaction_due = asyncio.get_running_loop().time() + 2 * COMPACTION_SECONDS
        await until(self.kubernetes.is_ready)

    async def compact(self) -> None:
        """Waits until each member has compacted all history from before the restart."""

        def has_grown(name: str, before: str, now: str) -> bool:
            return metrics.value(now, name) > metrics.value(before, name)

        def is_compacted(before: str, now: str) -> bool:
            has_begun = metrics.value(now, store.COMPACT_REVISION) >= metrics.value(before, store.REVISION)
            return has_begun and has_grown(store.FINISHED_COMPACTIONS, before, now)

        # A scrape costs the members CPU, so none is made before the compaction can have begun.
        await asyncio.sleep(self.compaction_due - asyncio.get_running_loop().time())
        while True:
            await asyncio.sleep(0.5)
            pairs = list(zip(self.metrics_before_restart, await self.store.metrics(), strict=True))
            if all(is_compacted(*pair) for pair in pairs):
                break
        if not all(has_grown(store.COMPACTED_REVISIONS, *pair) for pair in pairs):
            raise Failure("a member's compaction has removed no revision")
        # A server may commit the last deletes after its metrics have changed.
        await asyncio.sleep(2)
