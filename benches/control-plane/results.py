"""What a run has measured."""

from dataclasses import dataclass, field

from metrics import Calls

PHASES = ["start", "nodes", "create", "roll", "delete", "idle", "restart", "compact"]


@dataclass(frozen=True)
class Answers:
    """What simulated nodes have seen of an API server."""

    server_errors: int = 0
    longest_seconds: float = 0

    def __add__(self, other: Answers) -> Answers:
        return Answers(self.server_errors + other.server_errors, max(self.longest_seconds, other.longest_seconds))


@dataclass(frozen=True)
class Traffic:
    """The calls from and to some API servers."""

    storage: Calls = field(default_factory=Calls)
    nodes: Answers = Answers()

    def __add__(self, other: Traffic) -> Traffic:
        return Traffic(self.storage + other.storage, self.nodes + other.nodes)


@dataclass(frozen=True)
class Memory:
    mean_mib: float
    peak_mib: float


@dataclass(frozen=True)
class Phase:
    """The store's CPU, memory and written bytes are sums over the members. Its other figures are the largest."""

    name: str
    # In seconds since 1970, to match the times of the logs and of the tap.
    began: float
    ended: float
    writes: int
    store_cpu_seconds: float
    api_cpu_seconds: float
    controllers_cpu_seconds: float
    driver_cpu_seconds: float
    other_cpu_seconds: float
    store_anonymous: Memory
    store_resident: Memory
    api_anonymous: Memory
    store_written_mib: float
    device_written_mib: float | None
    database_mib: float
    compactions: int
    compacted_revisions: int
    leader_changes: int
    # Of the API servers whose member was up for the whole phase, and of the one whose member was killed.
    traffic: Traffic
    cut_off: Traffic | None

    @property
    def seconds(self) -> float:
        return self.ended - self.began


Run = list[Phase]
