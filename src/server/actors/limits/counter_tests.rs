//! Tests the prefix counter against a model, while the store changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::command::Command;
use quorate_core::limits::{Measure, NAMES_MAX, REVISION_BYTES, Rule, Tally};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_telemetry::metrics::Metrics;
use seeded::Random;

use super::counter::PrefixCounter;
use crate::state::limiter::{ActiveRule, Origin, Policy};
use crate::state::shared::tests::Bench;

fn counter_on(bench: &Bench) -> PrefixCounter {
    let settings = [
        ("name", "r"),
        ("prefix", "/r/"),
        ("each", "directory"),
        ("max-bytes", "1"),
        ("max-keys", "1"),
        ("max-history-bytes", "1"),
    ];
    let rule = Rule::parse(&settings, None).unwrap();
    let active = ActiveRule::new(rule, Origin::Trial, Duration::ZERO, &Metrics::new());
    bench.shared.limiter.set_policy(Policy::new(vec![active], None));
    PrefixCounter::new(bench.shared.clone())
}

fn tally(bench: &Bench, measure: Measure) -> Tally {
    let limiter = &bench.shared.limiter;
    let scope: Arc<_> = limiter.policy().scopes().find(|scope| scope.measure == measure).unwrap();
    limiter.counted.load().ledger.tally(&scope).unwrap().clone()
}

fn put(key: &str, bytes: usize) -> pb::PutRequest {
    pb::PutRequest {
        key: key.to_owned().into(),
        value: vec![0; bytes].into(),
        ..Default::default()
    }
}

fn delete(key: &str, range_end: &str) -> pb::DeleteRangeRequest {
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    pb::DeleteRangeRequest { key, range_end, ..Default::default() }
}

#[test]
fn the_sums_are_never_too_high_and_end_equal_to_the_model() {
    let first = seeded::seed("LIMITS_SEED");
    for seed in first..first + 10 {
        let (mut random, mut bench) = (Random::new(seed), Bench::new());
        let (mut counter, mut model) = (counter_on(&bench), BTreeMap::<String, usize>::new());
        let mut puts = Vec::<(String, usize)>::new();
        for round in 0..400 {
            let key =
                format!("{}{}", random.pick(&["/r/a/", "/r/b/", "/r/", "/s/"]), random.below(20));
            // The values are so large that a scan takes several slices.
            let bytes = random.index(60_000);
            match random.below(12) {
                0 => {
                    let end = format!("{key}~");
                    bench.apply(Command::DeleteRange(delete(&key, &end)));
                    model.retain(|known, _| *known < key || *known >= end);
                }
                1 => {
                    let ops = [
                        Op::RequestDeleteRange(delete(&key, "")),
                        Op::RequestPut(put(&key, bytes)),
                    ];
                    let success = ops.map(|op| pb::RequestOp { request: Some(op) }).into();
                    bench.apply(Command::Txn(pb::TxnRequest { success, ..Default::default() }));
                    puts.push((key.clone(), bytes));
                    model.insert(key, bytes);
                }
                2 => bench.commit(),
                3 if random.one_in(4)
                    && bench.shared.published.load().store.compact_revision()
                        < bench.revision() =>
                {
                    // Like a raft snapshot, this removes history that the counter has pinned.
                    bench.shared.pins.lose_below(bench.revision());
                    bench.compact(bench.revision());
                    puts.clear();
                }
                _ => {
                    bench.apply(Command::Put(put(&key, bytes)));
                    puts.push((key.clone(), bytes));
                    model.insert(key, bytes);
                }
            }
            let finishes = round % 50 == 49;
            if !finishes && !random.one_in(3) {
                continue;
            }
            while counter.step() && finishes {}
            let (keys, bytes) = (tally(&bench, Measure::Keys), tally(&bench, Measure::Bytes));
            let history = tally(&bench, Measure::History);
            for name in ["/r/a/", "/r/b/", "/r/"] {
                let is_in = |key: &str| key.strip_prefix(name).is_some_and(|it| !it.contains('/'));
                let sizes = model.iter().filter(|(key, _)| is_in(key));
                let sizes = Vec::from_iter(sizes.map(|(key, bytes)| (key.len() + bytes) as u64));
                let written = puts.iter().filter(|(key, _)| is_in(key));
                let written =
                    written.map(|(key, bytes)| (key.len() + bytes) as u64 + REVISION_BYTES).sum();
                for (tally, exact) in
                    [(&keys, sizes.len() as u64), (&bytes, sizes.iter().sum()), (&history, written)]
                {
                    let used = tally.used(name.as_bytes());
                    assert!(tally.is_complete() || !finishes);
                    let is_right = if tally.is_complete() { used == exact } else { used <= exact };
                    assert!(is_right, "seed {seed}, round {round}, {name}: {used} for {exact}");
                }
            }
        }
    }
}

#[test]
fn directories_beyond_the_most_are_counted_once_there_is_room() {
    let mut bench = Bench::new();
    let mut counter = counter_on(&bench);
    counter.step();
    let key = |n| format!("/r/{n:05}/k");
    let op = |n| pb::RequestOp { request: Some(Op::RequestPut(put(&key(n), 0))) };
    let success = (0..NAMES_MAX + 5).map(op).collect();
    bench.apply(Command::Txn(pb::TxnRequest { success, ..Default::default() }));
    while counter.step() {}
    let full = tally(&bench, Measure::Keys);
    assert_eq!(full.sums().count(), NAMES_MAX);
    assert!(full.counts(b"/r/00000/") && !full.counts(b"/r/10001/") && !full.counts(b"/r/new/"));

    bench.apply(Command::DeleteRange(delete(&key(0), &key(NAMES_MAX / 2))));
    while counter.step() {}
    let freed = tally(&bench, Measure::Keys);
    assert_eq!((freed.sums().count(), freed.used(b"/r/10001/")), (NAMES_MAX / 2 + 5, 1));
    assert!(freed.counts(b"/r/new/"));
}
