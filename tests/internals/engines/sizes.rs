//! Tests that the size reported as in use is the size that a defragmentation cannot free.

use engine_api::{Batch, Durability, Engine, Options, Table};
use engine_conformance::Rng;
use quorate_core::space::disk_space::engine_bytes;
use quorate_proto::etcdserverpb as pb;

use super::persistent;
use crate::kit::process::{Setup, runtime, wait_for};

/// The pages and files that an engine needs for itself.
const SLACK: u64 = 128 << 10;

fn assert_agree(size: u64, in_use: u64, spare: u64, what: &str) {
    assert!(
        in_use <= size && size - in_use <= SLACK + spare + size / 100,
        "{what}: {in_use} of {size}"
    );
}

fn key(n: u64) -> Vec<u8> {
    [&n.to_be_bytes()[..], b"_", &[0; 8]].concat()
}

fn check(rows: u64, length: impl Fn(&mut Rng) -> usize) {
    let (mut rng, mut puts, mut deletes) = (Rng::new(1), Batch::default(), Batch::default());
    for n in 0..rows {
        let length = length(&mut rng);
        puts.put(Table::Key, key(n), rng.bytes(length));
    }
    (0..rows / 2).for_each(|n| deletes.delete(Table::Key, key(n)));
    for built_in in persistent() {
        let (name, dir) = (built_in.name(), tempfile::tempdir().unwrap());
        // bbolt's leaves hold whole values, and the copy leaves old versions of its last leaf as
        // free pages.
        let longest = puts.ops.iter().map(|op| op.len() as u64).max().unwrap_or(0);
        let spare = if name == "bbolt" { 2 * longest } else { 0 };
        let open = || built_in.open(dir.path(), &Options::defaults(built_in.about)).unwrap();
        let sizes = |engine: &dyn Engine| {
            (engine.space().unwrap().size, engine.space().unwrap().after_reclaim)
        };
        for batch in [&puts, &deletes] {
            let engine = open();
            engine.commit(batch, Durability::Durable).unwrap();
            let (_, expected) = sizes(&*engine);
            engine.reclaim().unwrap();
            let (size, in_use) = sizes(&*engine);
            assert_agree(size, in_use, spare, name);
            // Beforehand, it promises little space that does not come back, and notices deleted
            // rows.
            assert!(
                size <= expected + expected / 10 + SLACK + spare,
                "{name}: {size}, not {expected}"
            );
            assert!(expected <= size + size / 2 + SLACK, "{name}: {size}, not {expected}");
            drop(engine);
            let (size, in_use) = sizes(&*open());
            assert_agree(size, in_use, spare, &format!("{name}, reopened"));
        }
    }
}

#[test]
fn the_space_that_deletes_leave_within_pages_is_not_promised_to_new_rows() {
    const ROWS: u64 = 20_000;
    for built_in in persistent() {
        let dir = tempfile::tempdir().unwrap();
        let engine = built_in.open(dir.path(), &Options::defaults(built_in.about)).unwrap();
        if !engine.space().unwrap().is_reused {
            continue;
        }
        let commit = |rows: std::ops::Range<u64>, write: &dyn Fn(&mut Batch, u64)| {
            for first in rows.clone().step_by(500) {
                let mut batch = Batch::default();
                (first..rows.end.min(first + 500)).for_each(|n| write(&mut batch, n));
                engine.commit(&batch, Durability::Durable).unwrap();
            }
        };
        let put = |batch: &mut Batch, n| batch.put(Table::Key, key(n), vec![7; 300]);
        commit(0..ROWS, &put);
        commit(0..ROWS / 2, &|batch, n| batch.delete(Table::Key, key(2 * n)));
        let size = engine.space().unwrap().size;
        let free = size - engine.space().unwrap().after_reclaim;
        let promised =
            engine.space().unwrap().value_file.map_or(free, |file| file.other_free_bytes);
        commit(ROWS..ROWS + promised / engine_bytes(1, 317), &put);
        let grown = engine.space().unwrap().size.saturating_sub(size);
        assert!(grown <= 4 * SLACK, "{}: {promised} promised, {grown} grown", built_in.name());
    }
}

#[test]
fn no_values() {
    check(0, |_| 0);
}

#[test]
fn small_values() {
    needs::require!(Slow);
    check(30_000, |_| 40);
}

#[test]
fn values_just_above_a_page_size() {
    needs::require!(Slow);
    check(2000, |_| 2100);
    check(700, |_| 8300);
}

#[test]
fn mixed_values() {
    needs::require!(Slow);
    check(1400, |rng| {
        let least = 375 << rng.below(6);
        (least + rng.below(least)) as usize
    });
}

#[test]
fn long_values() {
    needs::require!(Slow);
    check(400, |_| 16_500);
    check(10, |_| 1 << 20);
}

#[test]
fn status_and_metrics_count_padding_and_the_quota_does_not() {
    needs::require!(Slow);
    const QUOTA: i64 = 4 << 20;
    let setup = Setup::new(&["--engine=redb", &format!("--quota-backend-bytes={QUOTA}")]);
    let (runtime, mut daemon) = (runtime(), setup.start());
    runtime.block_on(async {
        let client = daemon.client();
        // Only two of them fit into a page.
        for n in 0..2300 {
            client.put(&format!("k{n}"), vec![b'v'; 1400]).await.unwrap();
        }
        client.maintenance.clone().defragment(pb::DefragmentRequest {}).await.unwrap();
    });
    for restart in [false, true] {
        if restart {
            daemon.kill();
            daemon = setup.start();
        }
        wait_for("the gauges agree", || {
            let page = crate::kit::page::parse(&daemon.http("/metrics").body);
            let size = page["etcd_mvcc_db_total_size_in_bytes"].samples[""];
            let in_use = page["etcd_mvcc_db_total_size_in_use_in_bytes"].samples[""];
            let agree = in_use > QUOTA as f64 && in_use > size * 0.97;
            agree.then_some(()).ok_or(format!("{in_use} of {size}"))
        });
        runtime.block_on(async {
            let client = daemon.client();
            let status = client.status().await.unwrap();
            assert_agree(status.db_size as u64, status.db_size_in_use as u64, 0, "status");
            client.put("still", "fits").await.unwrap();
        });
    }
    daemon.stop();
}
