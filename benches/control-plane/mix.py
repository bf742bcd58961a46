"""The tables of the requests that the tap has recorded."""

import json
import statistics
from collections import defaultdict
from pathlib import Path

from messages import Record
from results import Phase, Run
from table import header, row

# The phases that share a table.
PARTS = [["start"], ["nodes"], ["create", "roll", "delete"], ["idle"], ["restart", "compact"]]
COLUMNS = [
    "message",
    "resource",
    "count",
    "a second",
    "bytes sent: median; most",
    "bytes received",
    "keys or events",
    "conflicts",
    "connections",
]


def median_and_most(values: list[int]) -> str:
    return f"{statistics.median_high(values)}; {max(values)}"


def mix_row(kind: str, resource: str, records: list[Record], seconds: float) -> str:
    return row(
        [
            kind,
            resource,
            str(len(records)),
            f"{len(records) / seconds:.1f}",
            median_and_most([it.sent_bytes for it in records]),
            median_and_most([it.received_bytes for it in records]),
            median_and_most([it.items for it in records]),
            str(sum(it.is_conflict for it in records)),
            str(len({it.connection for it in records})),
        ]
    )


def mix_table(records: list[Record], phases: list[Phase]) -> str:
    """Has a row for each kind of message, and one for each resource with at least ten and 2 % of them."""
    kinds: defaultdict[str, list[Record]] = defaultdict(list)
    for record in records:
        if any(phase.began <= record.time < phase.ended for phase in phases):
            kinds[record.kind].append(record)
    seconds = sum(phase.seconds for phase in phases)
    lines = [header(COLUMNS, text_columns=2)]
    for kind, of_kind in sorted(kinds.items()):
        lines.append(mix_row(kind, "all", of_kind, seconds))
        for resource in sorted({it.resource for it in of_kind} - {""}):
            of_resource = [it for it in of_kind if it.resource == resource]
            if len(of_resource) >= max(10, len(of_kind) / 50):
                lines.append(mix_row(kind, resource, of_resource, seconds))
    return "\n".join(lines)


def report(requests: Path, run: Run) -> str:
    # The tap may have been killed within its last line.
    records = [Record(**json.loads(line)) for line in requests.read_text().split("\n")[:-1]]
    return "\n".join(
        f"## {', '.join(names)}\n\n{mix_table(records, [it for it in run if it.name in names])}\n" for names in PARTS
    )
