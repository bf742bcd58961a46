"""Tests of the parts that need no process. `python3 -m unittest` runs them in this folder."""

import contextlib
import dataclasses
import io
import math
import unittest
from pathlib import Path

import messages
import metrics
import mix
import settings
import spread
import table
from comparison import schedule
from failure import Failure
from messages import Record
from metrics import Calls
from phases import plan_apps
from results import PHASES, Answers, Memory, Phase, Run, Traffic

SCRAPE = """etcd_request_duration_seconds_bucket{operation="get",le="0.005"} 50
etcd_request_duration_seconds_bucket{operation="get",le="0.025"} 60
etcd_request_duration_seconds_bucket{operation="get",le="4"} 60
etcd_request_duration_seconds_bucket{operation="get",le="+Inf"} 60
etcd_request_duration_seconds_sum{operation="get"} 0.25
# HELP etcd_request_errors_total Failed calls.
etcd_request_duration_seconds_bucket{operation="update",le="0.005"} 0
etcd_request_duration_seconds_bucket{operation="update",le="0.025"} 40
etcd_request_duration_seconds_bucket{operation="update",le="4"} 40
etcd_request_duration_seconds_bucket{operation="update",le="+Inf"} 40
etcd_request_duration_seconds_sum{operation="update"} 7.5e-01
etcd_request_errors_total{operation="get",resource="a} b"} 2
"""


def calls(fast: int, slow: int, failed: int = 0) -> Calls:
    return Calls({0.005: fast, 4: fast + slow, math.inf: fast + slow}, slow, failed)


def phase(name: str, store_cpu_seconds: float = 1) -> Phase:
    return Phase(
        name=name,
        began=10 * PHASES.index(name),
        ended=10 * PHASES.index(name) + 10,
        writes=100,
        store_cpu_seconds=store_cpu_seconds,
        api_cpu_seconds=2,
        controllers_cpu_seconds=1,
        driver_cpu_seconds=0,
        other_cpu_seconds=0,
        store_anonymous=Memory(10, 30 if name == "create" else 20),
        store_resident=Memory(40, 50),
        api_anonymous=Memory(60, 70),
        store_written_mib=1,
        device_written_mib=None,
        database_mib=1,
        compactions=int(name == "compact"),
        compacted_revisions=0,
        leader_changes=int(name in ("start", "roll")),
        traffic=Traffic(calls(10, 0)),
        cut_off=None,
    )


def run(store_cpu_seconds: float = 1) -> Run:
    return [phase(name, store_cpu_seconds) for name in PHASES]


def field(number: int, content: bytes | int) -> bytes:
    """A protobuf field of less than 128 bytes, or with a value below 128."""
    if isinstance(content, int):
        return bytes([number << 3, content])
    return bytes([number << 3 | 2, len(content)]) + content


class Spread(unittest.TestCase):
    def test_a_cell_has_the_median_and_the_range(self) -> None:
        self.assertEqual(spread.cell([3, 1234.4, 1.234]), "3 (1.23 to 1234)")
        self.assertEqual(spread.cell([1, 2]), "1.5 (1 to 2)")
        self.assertEqual(spread.cell([0]), "0")
        self.assertEqual(spread.cell([]), "-")

    def test_a_ratio_that_proves_nothing_is_marked(self) -> None:
        self.assertEqual(spread.ratio([1, 2, 3], [3.1, 4, 5]), "0.5")
        self.assertEqual(spread.ratio([1, 2, 3], [3, 4, 5]), "0.5 ~")
        self.assertEqual(spread.ratio([2], [3, 4, 5]), "0.5 ?")
        self.assertEqual(spread.ratio([1, 2], [0, 0]), "-")
        self.assertEqual(spread.ratio([1, 2], []), "-")


class Metrics(unittest.TestCase):
    def test_series_are_summed(self) -> None:
        self.assertEqual(Calls.parse(SCRAPE), Calls({0.005: 50, 0.025: 100, 4: 100, math.inf: 100}, 1, 2))

    def test_a_missing_metric_is_not_a_zero(self) -> None:
        with self.assertRaisesRegex(Failure, "etcd_request is missing"):
            metrics.value(SCRAPE, "etcd_request")

    def test_latencies_come_from_the_buckets(self) -> None:
        parsed = Calls.parse(SCRAPE)
        self.assertEqual(parsed.mean_ms(), 10)
        self.assertAlmostEqual(parsed.quantile_ms(0.25) or 0, 2.5)
        self.assertAlmostEqual(parsed.quantile_ms(0.75) or 0, 15)
        self.assertEqual(parsed.longest_seconds(), 0.025)

    def test_a_difference_has_only_the_new_calls(self) -> None:
        self.assertEqual((calls(9, 1) - calls(2, 1)).longest_seconds(), 0.005)
        none = calls(9, 1) - calls(9, 1)
        self.assertEqual([none.mean_ms(), none.quantile_ms(0.5), none.longest_seconds()], [None] * 3)


class Table(unittest.TestCase):
    def test_the_rollout_and_the_killed_member_are_apart(self) -> None:
        phases, at = run(), PHASES.index("roll")
        sound, cut_off = Traffic(calls(5, 1, failed=1), Answers(2, 0.5)), Traffic(calls(0, 7, failed=7))
        phases[at] = dataclasses.replace(phases[at], traffic=sound, cut_off=cut_off)
        at = PHASES.index("restart")
        phases[at] = dataclasses.replace(phases[at], traffic=Traffic(calls(1, 0), Answers(5, 3)))
        figures = table.figures(phases)
        parts = ["without rollout", "rollout", "rollout, killed member"]
        self.assertEqual([figures[f"{part}: failed storage calls"] for part in parts], [0, 1, 7])
        self.assertEqual([figures[f"{part}: longest storage call, at most s"] for part in parts], [0.005, 4, 4])
        self.assertEqual([figures[f"{part}: 5xx answers to nodes"] for part in parts], [0, 2, 0])
        self.assertEqual(figures["leader changes"], 1)
        self.assertEqual(figures["store: anonymous MiB, peak"], 30)

    def test_ratios_are_to_the_first_server(self) -> None:
        text = table.summary({"old": [run(2), run(4)], "new": [run(1), run(1)], "broken": []})
        self.assertIn("|  | old | new | broken | new / old | broken / old |\n", text)
        self.assertIn("| complete runs | 2 | 2 | 0 |  |  |\n", text)
        self.assertIn("| store: CPU s | 24 (16 to 32) | 8 (8 to 8) | - | 0.333 | - |\n", text)
        self.assertNotIn("block device", text)


class Tap(unittest.TestCase):
    def test_transactions_are_told_apart(self) -> None:
        key = field(3, b"/registry/apiregistration.k8s.io/apiservices/v1.")
        for revision, operation, kind in [
            (0, field(2, field(3, 9)), "Txn create with a lease"),
            (7, field(2, b""), "Txn update"),
            (7, field(3, b""), "Txn delete"),
        ]:
            record = messages.describe_request("Txn", field(1, key + field(6, revision)) + field(2, operation))
            self.assertEqual((record.kind, record.resource), (kind, "apiservices"))

    def test_a_list_has_its_limit_and_its_keys(self) -> None:
        record = messages.describe_request("Range", field(1, b"/registry/pods/") + field(2, b"0") + b"\x18\x90\x4e")
        messages.add_response(record, "Range", 3 * field(2, b"key"))
        self.assertEqual((record.kind, record.resource, record.items), ("Range of a prefix limit=10000", "pods", 3))

    def test_the_mix_has_only_the_records_of_its_phases(self) -> None:
        records = [Record("Txn update", "pods", second / 2, sent_bytes=second) for second in range(60)]
        text = mix.mix_table(records, [phase("nodes")])
        self.assertIn("| Txn update | pods | 20 | 2.0 | 30; 39 | 0; 0 | 0; 0 | 0 | 1 |", text)


class Plan(unittest.TestCase):
    def test_each_round_begins_with_the_next_server(self) -> None:
        servers = settings.parse(["a=x", "b=x", "c=x"]).servers
        self.assertEqual("".join(server.name for _, server in schedule(servers, 4)), "abcbcacababc")

    def test_the_deployments_have_all_pods(self) -> None:
        self.assertEqual([app.replicas for app in plan_apps(20)], [3, 10, 5, 2])

    def test_a_flag_goes_to_its_server(self) -> None:
        a, b = settings.parse(["a=/x", "--flag", "b=--engine=bbolt", "b=/y"]).servers
        self.assertEqual((a.flags, b.flags, b.program), ([], ["--engine=bbolt"], Path("/y")))

    def test_slips_are_refused(self) -> None:
        for words, reason in [
            ("a=x a=y", "the same name"),
            ("a=x --flag b=--y", "no server is called b"),
            ("../a=x", "is not NAME=VALUE"),
            ("--after lunch=true", "no phase is called lunch"),
            ("--nodes 1", "raise --nodes"),
            ("--keep-data", "needs --out"),
        ]:
            with contextlib.redirect_stderr(io.StringIO()) as said, self.assertRaises(SystemExit):
                settings.parse(words.split())
            self.assertIn(reason, said.getvalue())
