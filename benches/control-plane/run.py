"""One run: a new cluster of one server goes through all phases."""

import asyncio
import contextlib
import dataclasses
import json
import os
import signal
import sys
from pathlib import Path

import mix
import store
import table
from failure import Failure
from kubernetes import Kubernetes
from meter import Meter
from phases import TAP_OFFSET, Phases
from processes import DIES_WITH_PARENT, Folders, Process
from results import PHASES, Run
from settings import Server, Settings
from store import Store
from tasks import Background


def say(text: str) -> None:
    """Progress goes to stderr, so that stdout has the summary alone."""
    print(text, file=sys.stderr, flush=True)


async def run_command(command: str, name: str, keys: Path) -> None:
    """Runs a command of --after."""
    variables = {
        "RUN": name,
        "KUBECONFIG": f"{keys}/admin.conf",
        "ETCDCTL_ENDPOINTS": store.url(store.CLIENT_PORTS[0]),
        "ETCDCTL_CACERT": f"{keys}/etcd-ca.crt",
        "ETCDCTL_CERT": f"{keys}/client.crt",
        "ETCDCTL_KEY": f"{keys}/client.key",
    }
    child = await asyncio.create_subprocess_exec(
        *DIES_WITH_PARENT, "sh", "-c", command, env=os.environ | variables, stdout=sys.stderr, start_new_session=True
    )
    try:
        if code := await child.wait():
            raise Failure(f"`{command}` has failed with exit code {code}")
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)


async def go_through_phases(name: str, phases: Phases, meter: Meter, folders: Folders) -> Run:
    settings = phases.settings
    results: Run = []
    say(table.phase_header())
    for phase in PHASES:
        try:
            async with asyncio.timeout(settings.limit_seconds):
                await getattr(phases, phase)()
                results.append(await meter.end_phase(phase, phases.killed if phase == "roll" else None))
        except TimeoutError:
            raise Failure(f"the phase {phase} has not ended within {settings.limit_seconds} s (--limit)") from None
        say(table.phase_row(results[-1]))
        (folders.logs / "phases.json").write_text(json.dumps([dataclasses.asdict(it) for it in results], indent=1))
        if phase in settings.after:
            await run_command(settings.after[phase], name, folders.keys)
            # What the cluster has done meanwhile belongs to no phase.
            await meter.end_phase(f"after-{phase}")
    return results


def first_failure(group: BaseExceptionGroup[Failure]) -> Failure:
    first = group.exceptions[0]
    return first if isinstance(first, Failure) else first_failure(first)


async def run(name: str, server: Server, settings: Settings, folders: Folders) -> Run:
    """Leaves no process behind, however it ends."""
    cluster, kubernetes = Store(server, folders), Kubernetes(settings.api_servers, folders)
    tap, requests = Process("tap", folders), folders.logs / "requests.jsonl"
    try:
        if settings.tap:
            relays = [f"{port + TAP_OFFSET}:{port}" for port in store.CLIENT_PORTS]
            tap.start([sys.executable, "-B", Path(__file__).resolve().with_name("tap.py"), requests, *relays])
        async with asyncio.TaskGroup() as group:
            background = Background(group)
            meter = Meter(cluster, kubernetes, folders, saves_metrics=settings.out is not None)
            background.spawn(meter.sample())
            results = await go_through_phases(name, Phases(settings, cluster, kubernetes, background), meter, folders)
            background.cancel()
        tap.check()
        kubernetes.stop()
        say(f"\n{await cluster.agreement()}")
    except* Failure as failures:
        raise first_failure(failures) from None
    finally:
        kubernetes.stop()
        tap.kill()
        cluster.stop()
    if settings.tap:
        report = mix.report(requests, results)
        (folders.logs / "mix.md").write_text(report)
        say(f"\n{report}")
    return results
