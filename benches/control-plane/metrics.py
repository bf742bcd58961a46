"""Reads Prometheus' text format."""

import math
import re
from collections import Counter
from dataclasses import dataclass, field

from failure import Failure


def samples(text: str, name: str) -> list[tuple[str, float]]:
    """The labels and the value of each series."""
    # A pattern that begins with a literal searches megabytes much faster than one that begins with ^.
    found = re.findall(rf"\n{name}(\{{.*\}})? (\S+)", "\n" + text)
    return [(labels, float(value)) for labels, value in found]


def total(text: str, name: str) -> float:
    """The sum of all series. A counter with labels has none until it first counts."""
    return sum(value for _, value in samples(text, name))


def value(text: str, name: str) -> float:
    """A metric that has to exist, so that its absence cannot pass for a zero."""
    if not (found := samples(text, name)):
        raise Failure(f"the metric {name} is missing")
    return sum(number for _, number in found)


@dataclass(frozen=True)
class Calls:
    """What API servers have counted of their calls to the store."""

    # For each upper bound in seconds, how many calls took at most that long.
    buckets: dict[float, int] = field(default_factory=dict)
    seconds: float = 0
    failed: int = 0

    @staticmethod
    def parse(text: str) -> Calls:
        buckets: Counter[float] = Counter()
        for labels, count in samples(text, "etcd_request_duration_seconds_bucket"):
            buckets[float(re.findall(r'\ble="(.*?)"', labels)[0])] += int(count)
        seconds = value(text, "etcd_request_duration_seconds_sum")
        return Calls(dict(buckets), seconds, int(total(text, "etcd_request_errors_total")))

    def combine(self, other: Calls, sign: int) -> Calls:
        bounds = sorted(self.buckets.keys() | other.buckets.keys())
        buckets = {bound: self.buckets.get(bound, 0) + sign * other.buckets.get(bound, 0) for bound in bounds}
        return Calls(buckets, self.seconds + sign * other.seconds, self.failed + sign * other.failed)

    def __add__(self, other: Calls) -> Calls:
        return self.combine(other, 1)

    def __sub__(self, other: Calls) -> Calls:
        return self.combine(other, -1)

    @property
    def count(self) -> int:
        return self.buckets.get(math.inf, 0)

    def mean_ms(self) -> float | None:
        return 1000 * self.seconds / self.count if self.count else None

    def quantile_ms(self, share: float) -> float | None:
        """Interpolates within a bucket, as Prometheus does."""
        rank, low, below = share * self.count, 0.0, 0
        for high, count in sorted(self.buckets.items()):
            if count >= rank > 0:
                return 1000 * (low if high == math.inf else low + (high - low) * (rank - below) / (count - below))
            low, below = high, count
        return None

    def longest_seconds(self) -> float | None:
        """The upper bound of the last bucket that has a call."""
        return min(bound for bound, count in self.buckets.items() if count == self.count) if self.count else None
