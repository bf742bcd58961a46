"""Measures the phases. One begins at the reading that ends the one before, so nothing falls between them."""

import asyncio
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass

import metrics
import processes
import store
from kubernetes import Kubernetes
from processes import Folders, Usage, usage_of
from results import Memory, Phase, Traffic
from store import Member, Store

MIB = 1 << 20
SAMPLE_SECONDS = 0.5


@dataclass(frozen=True)
class Reading:
    time: float
    store: Usage
    api: Usage
    controllers: Usage
    driver_cpu_seconds: float
    machine_cpu_seconds: float
    device_written_bytes: int | None


class Meter:
    def __init__(self, cluster: Store, kubernetes: Kubernetes, folders: Folders, saves_metrics: bool) -> None:
        self.store = cluster
        self.kubernetes = kubernetes
        self.folders = folders
        self.saves_metrics = saves_metrics
        self.member_metrics: list[str] = []
        self.readings = [self.read()]

    def read(self) -> Reading:
        """Fails if a process has exited."""
        return Reading(
            time=time.time(),
            store=usage_of(self.store.processes),
            api=usage_of(self.kubernetes.api_processes),
            controllers=usage_of(self.kubernetes.controllers),
            driver_cpu_seconds=time.process_time(),
            machine_cpu_seconds=processes.machine_cpu_seconds(),
            device_written_bytes=processes.device_written_bytes(self.folders.data),
        )

    async def sample(self) -> None:
        while True:
            await asyncio.sleep(SAMPLE_SECONDS)
            self.readings.append(self.read())

    async def end_phase(self, name: str, killed: Member | None = None) -> Phase:
        """Returns what has happened since the last call. `killed` is the member that was down in that time."""
        servers = self.kubernetes.api_servers
        api_metrics = await asyncio.gather(*(server.admin.metrics() for server in servers))
        earlier, self.member_metrics = self.member_metrics, await self.store.metrics()
        readings = [*self.readings, self.read()]
        first, last = readings[0], readings[-1]
        self.readings = [last]
        if self.saves_metrics:
            sources = [it.name for it in servers] + [it.name for it in self.store.members]
            for source, text in zip(sources, api_metrics + self.member_metrics, strict=True):
                (self.folders.logs / f"{source}.{name}.metrics").write_text(text)

        traffic, cut_off = Traffic(), None
        for server, text in zip(servers, api_metrics, strict=True):
            if server.member is killed:
                cut_off = server.take_traffic(text)
            else:
                traffic += server.take_traffic(text)

        def largest(metric: str, texts: list[str]) -> float:
            # A killed member counts from zero again, but the others have seen everything.
            return max((metrics.value(text, metric) for text in texts), default=0)

        def growth(metric: str) -> int:
            return int(largest(metric, self.member_metrics) - largest(metric, earlier))

        def spent(counter: Callable[[Reading], float]) -> float:
            return counter(last) - counter(first)

        def memory(size: Callable[[Reading], int]) -> Memory:
            sizes = [size(reading) / MIB for reading in readings[1:]]
            return Memory(statistics.fmean(sizes), max(sizes))

        def own_cpu_seconds(it: Reading) -> float:
            return (it.store + it.api + it.controllers).cpu_seconds + it.driver_cpu_seconds

        has_device = last.device_written_bytes is not None
        return Phase(
            name=name,
            began=first.time,
            ended=last.time,
            writes=growth(store.REVISION),
            store_cpu_seconds=spent(lambda it: it.store.cpu_seconds),
            api_cpu_seconds=spent(lambda it: it.api.cpu_seconds),
            controllers_cpu_seconds=spent(lambda it: it.controllers.cpu_seconds),
            driver_cpu_seconds=spent(lambda it: it.driver_cpu_seconds),
            # The kernel samples the machine's time by ticks, so the difference can fall below zero.
            other_cpu_seconds=max(0, spent(lambda it: it.machine_cpu_seconds) - spent(own_cpu_seconds)),
            store_anonymous=memory(lambda it: it.store.anonymous_bytes),
            store_resident=memory(lambda it: it.store.resident_bytes),
            api_anonymous=memory(lambda it: it.api.anonymous_bytes),
            store_written_mib=spent(lambda it: it.store.written_bytes) / MIB,
            device_written_mib=spent(lambda it: it.device_written_bytes or 0) / MIB if has_device else None,
            database_mib=largest("etcd_mvcc_db_total_size_in_bytes", self.member_metrics) / MIB,
            compactions=growth(store.FINISHED_COMPACTIONS),
            compacted_revisions=growth(store.COMPACTED_REVISIONS),
            leader_changes=growth("etcd_server_leader_changes_seen_total"),
            traffic=traffic,
            cut_off=cut_off,
        )
