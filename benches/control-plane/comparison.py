"""Runs the servers in alternating rounds, and prints the summary."""

import asyncio
import os
import signal
import tempfile
from pathlib import Path

import certificates
import kubernetes
import table
from failure import Failure
from processes import Folders
from programs import output
from results import Run
from run import run, say
from settings import Server, Settings


def schedule(servers: list[Server], rounds: int) -> list[tuple[int, Server]]:
    """Each round begins with the next server, so that a drift of the machine favours none."""
    count = len(servers)
    return [(turn + 1, servers[(turn + step) % count]) for turn in range(rounds) for step in range(count)]


def describe(settings: Settings) -> str:
    version = output("kube-apiserver", "--version").strip()
    kill = "The leader is killed during the rollout." if settings.kills_leader else "No member is killed."
    tap = " The tap distorts these figures." if settings.tap else ""
    return (
        f"{version}; API servers: {settings.api_servers}; nodes: {settings.nodes}; pods: {settings.pods}; "
        f"idle: {settings.idle_seconds} s; CPUs: {len(os.sched_getaffinity(0))}. {kill}{tap}"
    )


class Comparison:
    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.heading = describe(settings)
        self.runs: dict[str, list[Run]] = {server.name: [] for server in settings.servers}
        self.failures: list[str] = []

    def summary(self) -> str:
        parts = [self.heading]
        if any(self.runs.values()):
            parts += [table.summary(self.runs), "After each run in the table, the members had equal hashes."]
        return "\n\n".join(parts + self.failures)

    async def run_all(self, keys: Path) -> None:
        settings = self.settings
        certificates.make(keys)
        kubernetes.write_credentials(keys, settings)
        for turn, server in schedule(settings.servers, settings.rounds):
            say(f"\n{server.name}, round {turn} of {settings.rounds}\n")
            name = f"{server.name}-{turn}"
            with tempfile.TemporaryDirectory(prefix="control-plane-run.") as temporary:
                logs = settings.out / name if settings.out else Path(temporary)
                logs.mkdir(exist_ok=True)
                folders = Folders(keys, logs if settings.keeps_data else Path(temporary), logs)
                try:
                    self.runs[server.name].append(await run(name, server, settings, folders))
                except Failure as failure:
                    self.failures.append(f"FAILED: {server.name}, round {turn}: {failure}")
                    say(f"\n{self.failures[-1]}")
                    say(f"The logs are in {logs}." if settings.out else "With --out, the logs are kept.")
            # The removal of this run's files should not reach the disk during the next run.
            os.sync()
            if settings.out:
                (settings.out / "summary.md").write_text(self.summary() + "\n")


async def compare(settings: Settings) -> int:
    """Returns the exit code. After a signal, the summary has the runs that were complete."""
    if settings.out:
        try:
            settings.out.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise Failure(f"--out: cannot make {settings.out}: {error.strerror}") from error
    comparison = Comparison(settings)
    with tempfile.TemporaryDirectory(prefix="control-plane-keys.") as keys:
        work = asyncio.create_task(comparison.run_all(Path(keys)))
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            # A signal that the caller ignores, as nohup does, stays ignored.
            if signal.getsignal(number) != signal.SIG_IGN:
                asyncio.get_running_loop().add_signal_handler(number, work.cancel)
        try:
            await work
        except asyncio.CancelledError:
            comparison.failures.append("INTERRUPTED: the remaining runs are missing.")
        finally:
            say("")
            print(comparison.summary())
    return 1 if comparison.failures else 0
