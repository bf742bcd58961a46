"""The tables of a run's phases and of the whole comparison, in Markdown."""

from collections.abc import Callable, Iterable

import spread
from results import Phase, Run, Traffic

Figures = dict[str, float | None]


def row(cells: Iterable[str]) -> str:
    return f"| {' | '.join(cells)} |"


def header(names: list[str], text_columns: int = 1) -> str:
    return row(names) + "\n" + row("---" if at < text_columns else "---:" for at in range(len(names)))


def all_traffic(phase: Phase) -> Traffic:
    return phase.traffic + (phase.cut_off or Traffic())


COLUMNS: dict[str, Callable[[Phase], float | None]] = {
    "wall s": lambda it: it.seconds,
    "writes": lambda it: it.writes,
    "store CPU s": lambda it: it.store_cpu_seconds,
    "API CPU s": lambda it: it.api_cpu_seconds,
    "controllers CPU s": lambda it: it.controllers_cpu_seconds,
    "other CPU s": lambda it: it.other_cpu_seconds,
    "anonymous MiB": lambda it: it.store_anonymous.peak_mib,
    "resident MiB": lambda it: it.store_resident.peak_mib,
    "written MiB": lambda it: it.store_written_mib,
    "database MiB": lambda it: it.database_mib,
    "mean ms": lambda it: all_traffic(it).storage.mean_ms(),
    "p99 ms": lambda it: all_traffic(it).storage.quantile_ms(0.99),
    "failed calls": lambda it: all_traffic(it).storage.failed,
}


def phase_header() -> str:
    return header(["phase", *COLUMNS])


def phase_row(phase: Phase) -> str:
    return row([phase.name, *(spread.rounded(column(phase)) for column in COLUMNS.values())])


def failures(prefix: str, traffic: Traffic | None) -> Figures:
    return {
        f"{prefix}: failed storage calls": traffic.storage.failed if traffic else None,
        f"{prefix}: longest storage call, at most s": traffic.storage.longest_seconds() if traffic else None,
        f"{prefix}: 5xx answers to nodes": traffic.nodes.server_errors if traffic else None,
        f"{prefix}: longest call of a node, s": traffic.nodes.longest_seconds if traffic else None,
    }


def figures(run: Run) -> Figures:
    """The rows of the summary, for one run."""
    idle, roll = (next(phase for phase in run if phase.name == name) for name in ("idle", "roll"))
    # Nodes wait for a restarting API server, whatever the store does.
    traffic = [Traffic(it.traffic.storage) if it.name == "restart" else it.traffic for it in run if it is not roll]
    calm = sum(traffic, Traffic())
    store_cpu, writes = sum(it.store_cpu_seconds for it in run), sum(it.writes for it in run)
    device = [it.device_written_mib for it in run if it.device_written_mib is not None]
    return {
        "store: CPU s": store_cpu,
        "store: CPU ms a write": 1000 * store_cpu / writes,
        "store: millicores when idle": 1000 * idle.store_cpu_seconds / idle.seconds,
        "store: anonymous MiB, peak": max(it.store_anonymous.peak_mib for it in run),
        "store: anonymous MiB when idle": idle.store_anonymous.mean_mib,
        "store: resident MiB, peak": max(it.store_resident.peak_mib for it in run),
        "store: resident MiB when idle": idle.store_resident.mean_mib,
        "store: MiB written": sum(it.store_written_mib for it in run),
        "block device: MiB written": sum(device) if device else None,
        "database: MiB, peak": max(it.database_mib for it in run),
        "API servers: CPU s": sum(it.api_cpu_seconds for it in run),
        "API servers: anonymous MiB, peak": max(it.api_anonymous.peak_mib for it in run),
        "controllers: CPU s": sum(it.controllers_cpu_seconds for it in run),
        "writes": writes,
        "compactions": sum(it.compactions for it in run),
        "revisions removed by compaction": sum(it.compacted_revisions for it in run),
        # The first election is no change.
        "leader changes": sum(it.leader_changes for it in run[1:]),
        "without rollout: storage calls": calm.storage.count,
        "without rollout: storage call, mean ms": calm.storage.mean_ms(),
        "without rollout: storage call, p50 ms": calm.storage.quantile_ms(0.5),
        "without rollout: storage call, p99 ms": calm.storage.quantile_ms(0.99),
        **failures("without rollout", calm),
        "rollout: wall s": roll.seconds,
        "rollout: storage call, p99 ms": roll.traffic.storage.quantile_ms(0.99),
        **failures("rollout", roll.traffic),
        **failures("rollout, killed member", roll.cut_off),
        "driver: CPU s": sum(it.driver_cpu_seconds for it in run),
        "other CPU s": sum(it.other_cpu_seconds for it in run),
        "wall s": sum(it.seconds for it in run),
    }


def summary(runs: dict[str, list[Run]]) -> str:
    """Has a column for each server, and one for each ratio to the first. A row that no run has is left out."""
    first, *others = runs
    measured = {server: [figures(run) for run in own] for server, own in runs.items()}
    lines = [
        header(["", *runs, *(f"{server} / {first}" for server in others)]),
        row(["complete runs", *(str(len(own)) for own in runs.values()), *("" for _ in others)]),
    ]
    for name in dict.fromkeys(name for own in measured.values() for run in own for name in run):
        values = {server: [it for run in own if (it := run[name]) is not None] for server, own in measured.items()}
        if any(values.values()):
            ratios = [spread.ratio(values[server], values[first]) for server in others]
            lines.append(row([name, *map(spread.cell, values.values()), *ratios]))
    return "\n".join(lines)
