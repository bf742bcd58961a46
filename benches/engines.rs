//! Benchmarks the bare calls of every built-in engine, for their authors. `cargo bench` measures
//! them, and `cargo test` runs each once. To choose an engine, use `quorate bench engines`.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;
use divan::{Bencher, counter::ItemsCount};
use engine_api::{Batch, Durability, Engine, EngineExt, Options, Table, scan_in_slices};
use quorate_core::mvcc::encoding::revision_key;
use quorate_core::types::Revision;

/// Rows that are there before anything is measured.
const ROWS: i64 = 10_000;

fn main() {
    divan::main();
}

fn names() -> Vec<&'static str> {
    engine_built_in::ALL.iter().map(|engine| engine.name()).collect()
}

fn key(row: i64) -> Bytes {
    revision_key(Revision::main(row), false)
}

fn rows(from: i64, count: i64) -> Batch {
    let mut batch = Batch::default();
    for row in from..from + count {
        // Values differ, as the values of clients do.
        let mut value = vec![7; 256];
        value[..8].copy_from_slice(&row.to_le_bytes());
        batch.put(Table::Key, key(row), value);
    }
    batch.put(Table::Meta, "consistent_index", Bytes::copy_from_slice(&from.to_be_bytes()));
    batch
}

/// An engine with rows; its directory goes with it.
struct Filled {
    engine: Arc<dyn Engine>,
    _dir: tempfile::TempDir,
}

fn filled(name: &str) -> Filled {
    let built_in = engine_built_in::find(name).expect("a name of the registry");
    let dir = tempfile::tempdir().expect("a directory");
    let place = built_in.dir(dir.path()).unwrap_or_else(|| dir.path().to_path_buf());
    let engine = built_in.open(&place, &Options::defaults(built_in.about)).expect("it opens");
    engine.commit(&rows(0, ROWS), Durability::Durable).expect("a commit");
    Filled { engine, _dir: dir }
}

/// Commits as a member does within 10 s: a batch for every 100 ms, and then a sync. Each batch is
/// synced if other programs read the engine's files.
fn commit_as_a_member(engine: &dyn Engine, batches: &[Batch]) {
    let each =
        if engine.abilities().others_read { Durability::Durable } else { Durability::Buffered };
    batches.iter().for_each(|batch| engine.commit(batch, each).expect("a commit"));
    engine.commit(&Batch::default(), Durability::Durable).expect("a sync");
}

#[divan::bench(args = names(), sample_count = 10)]
fn commit_100_batches_of_100_rows(bencher: Bencher<'_, '_>, name: &str) {
    let filled = filled(name);
    let mut firsts = (ROWS..).step_by(100);
    bencher
        .counter(ItemsCount::new(100 * 100_usize))
        .with_inputs(|| Vec::from_iter(firsts.by_ref().take(100).map(|first| rows(first, 100))))
        .bench_local_refs(|batches| commit_as_a_member(&*filled.engine, batches));
}

/// A compaction syncs after every 1,000 deletes.
fn delete_half(engine: &dyn Engine) {
    for first in (0..ROWS).step_by(2000) {
        let mut batch = Batch::default();
        (first..first + 2000).step_by(2).for_each(|row| batch.delete(Table::Key, key(row)));
        engine.commit(&batch, Durability::Durable).expect("a commit");
    }
}

#[divan::bench(args = names(), sample_count = 10)]
fn compact_half(bencher: Bencher<'_, '_>, name: &str) {
    bencher
        .counter(ItemsCount::new(ROWS as usize / 2))
        .with_inputs(|| filled(name))
        .bench_local_refs(|filled| delete_half(&*filled.engine));
}

#[divan::bench(args = names(), sample_count = 10)]
fn reclaim_half(bencher: Bencher<'_, '_>, name: &str) {
    let halved = || {
        let filled = filled(name);
        delete_half(&*filled.engine);
        filled
    };
    bencher
        .with_inputs(halved)
        .bench_local_refs(|it| it.engine.reclaim_alone().expect("a reclaim"));
}

#[divan::bench(args = names(), sample_count = 10)]
fn scan_all_rows(bencher: Bencher<'_, '_>, name: &str) {
    let filled = filled(name);
    bencher.counter(ItemsCount::new(ROWS as usize)).bench_local(|| {
        scan_in_slices(&*filled.engine, &mut |_| ControlFlow::Continue(())).expect("a scan");
    });
}

#[divan::bench(args = names(), sample_count = 20)]
fn get_one_row(bencher: Bencher<'_, '_>, name: &str) {
    let filled = filled(name);
    let mut next = 0;
    bencher.bench_local(|| {
        next = (next + 6_007) % ROWS;
        let view = filled.engine.view().expect("a view");
        view.get(Table::Key, &key(next)).expect("a read").expect("the row is there").len()
    });
}

#[divan::bench(args = names(), sample_count = 20)]
fn scan_100_rows(bencher: Bencher<'_, '_>, name: &str) {
    let filled = filled(name);
    let mut next = 0;
    bencher.counter(ItemsCount::new(100usize)).bench_local(|| {
        next = (next + 6_007) % (ROWS - 100);
        let view = filled.engine.view().expect("a view");
        let (mut found, mut bytes) = (0, 0);
        view.scan(Table::Key, Bound::Included(&key(next)), Bound::Unbounded, &mut |_, value| {
            found += 1;
            bytes += value.len();
            if found < 100 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })
        .expect("a scan");
        assert_eq!(found, 100);
        bytes
    });
}
