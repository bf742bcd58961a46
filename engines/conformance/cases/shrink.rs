//! Tests defragmentation in place, and that deleted values are erased. An engine passes the cases
//! of what it lacks.

use std::io::Read as _;
use std::sync::Arc;

use engine_shared::reclaim::BETWEEN_SLICES;

use super::*;

/// Commits about `bytes` of values, and deletes half of them at random, as a compaction does.
fn fill_and_halve(engine: &impl Engine, rng: &mut Rng, bytes: usize, length: fn(&mut Rng) -> u64) {
    let (mut rows, mut written) = (0, 0);
    while written < bytes {
        commit(engine, Durability::Buffered, |batch| {
            for _ in 0..50 {
                let length = length(rng) as usize;
                batch.put(Table::Key, revision_key(rows, 0), rng.bytes(length));
                (rows, written) = (rows + 1, written + length);
            }
        });
    }
    // A copy compresses all values anew, and a shrink does not. Without this copy, their sizes
    // would depend on how many values were written while the first dictionary was being trained.
    if engine.space().unwrap().compression.is_some() {
        engine.reclaim().unwrap();
    }
    for first in (0..rows).step_by(1000) {
        commit(engine, Durability::Durable, |batch| {
            for n in (first..rows.min(first + 1000)).filter(|_| rng.one_in(2)) {
                batch.delete(Table::Key, revision_key(n, 0));
            }
        });
    }
}

fn mixed(rng: &mut Rng) -> u64 {
    match rng.below(100) {
        0 => rng.below(300_000),
        1..40 => 2000 + rng.below(20_000),
        _ => rng.below(1500),
    }
}

/// Runs `work` with `hook` called between the steps of its shrink.
fn between_steps<T>(hook: impl FnMut() + 'static, work: impl FnOnce() -> T) -> T {
    BETWEEN_SLICES.set(Some(Box::new(hook)));
    let result = work();
    BETWEEN_SLICES.set(None);
    result
}

pub fn shrink_comes_close_to_a_copy<E: Engine>(open: impl Fn(&Path) -> E) {
    let lengths: [fn(&mut Rng) -> u64; 5] = [|_| 300, |_| 1300, |_| 5000, |_| 60_000, mixed];
    for (case, length) in lengths.into_iter().enumerate() {
        let dir = temp_dir();
        let engine = open(dir.path());
        if engine.in_place().is_none() {
            return;
        }
        fill_and_halve(&engine, &mut Rng::new(1), 8 << 20, length);
        let (kept, full) =
            (all_rows(&*engine.view().unwrap(), Table::Key), engine.space().unwrap().size);
        let promised = engine.in_place().unwrap().free_bytes;
        let online = engine.shrink(false).unwrap().after;
        assert!(
            online + promised <= full + full / 16,
            "case {case}: {full} - {promised} < {online}"
        );
        let shrunk = engine.shrink(true).unwrap().after;
        drop(engine);
        let engine = open(dir.path());
        assert!(all_rows(&*engine.view().unwrap(), Table::Key) == kept, "case {case}: rows differ");
        let copied = engine.reclaim().unwrap().after;
        assert!(shrunk * 10 <= copied * 13, "case {case}: {full} to {shrunk}, a copy has {copied}");
    }
}

pub fn commits_go_on_during_a_shrink<E: Engine>(open: impl Fn(&Path) -> E) {
    each_seed([1], |seed| {
        let dir = temp_dir();
        let engine = Arc::new(open(dir.path()));
        if engine.in_place().is_none() {
            return;
        }
        let mut rng = Rng::new(seed);
        fill_and_halve(&*engine, &mut rng, 24 << 20, mixed);
        let (model, mut rows) = (Arc::new(crate::Model::default()), 0);
        for (key, value) in all_rows(&*engine.view().unwrap(), Table::Key) {
            buffered(&*model, |batch| batch.put(Table::Key, key, value));
            rows += 2;
        }
        let (full, both) = (engine.space().unwrap().size, (engine.clone(), model.clone()));
        let write = move || {
            let size = both.0.space().unwrap().size;
            assert!(size < full + full / 5, "seed {seed}: it has grown from {full} to {size}");
            let mut batch = Batch::default();
            for _ in 0..rng.below(12) {
                let table = [Table::Key, Table::Key, Table::Lease][rng.below(3) as usize];
                let (key, length) = (revision_key(rng.below(rows + 100), 0), mixed(&mut rng));
                match rng.one_in(2) {
                    true => batch.delete(table, key),
                    false => batch.put(table, key, rng.bytes(length as usize)),
                }
            }
            both.0.commit(&batch, Durability::Buffered).unwrap();
            both.1.commit(&batch, Durability::Buffered).unwrap();
        };
        let after = between_steps(write, || engine.shrink(false)).unwrap().after;
        assert!(after < full * 3 / 4, "seed {seed}: {after} bytes of {full} are left");
        commit(&*engine, Durability::Durable, |_| ());
        drop(engine);
        let engine = open(dir.path());
        for table in [Table::Key, Table::Lease] {
            let rows = [engine.view(), model.view()].map(|view| all_rows(&*view.unwrap(), table));
            assert!(rows[0] == rows[1], "seed {seed}: the rows of {table} differ");
        }
    });
}

pub fn shrink_waits_for_a_view_and_can_be_cancelled<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    if engine.in_place().is_none() {
        return;
    }
    fill_and_halve(&engine, &mut Rng::new(1), 4 << 20, |_| 5000);
    let (view, full) = (engine.view().unwrap(), engine.space().unwrap().size);
    let kept = all_rows(&*view, Table::Key);
    thread::scope(|scope| {
        let shrink = scope.spawn(|| engine.shrink(false));
        // A shrink that ignored the view would usually have ended by then.
        thread::sleep(Duration::from_millis(200));
        while !shrink.is_finished() {
            engine.cancel_reclaim();
            thread::yield_now();
        }
        assert!(matches!(shrink.join().unwrap(), Err(EngineError::Cancelled)));
    });
    assert!(all_rows(&*view, Table::Key) == kept, "the view has changed");
    assert!(engine.space().unwrap().size < full + full / 8, "it has grown while it waited");
    drop(view);
    assert!(engine.shrink(false).unwrap().after < full * 3 / 4);
    assert!(all_rows(&*engine.view().unwrap(), Table::Key) == kept, "rows differ");
}

const SECRET: &[u8] = b"a secret that is deleted";

/// Whether a file at or below `path` has the [`SECRET`]. Only its first 8 MiB count, since a
/// journal may be preallocated.
fn has_secret(path: &Path) -> bool {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.flatten().any(|entry| has_secret(&entry.path()));
    }
    let mut bytes = Vec::new();
    fs::File::open(path).and_then(|file| file.take(8 << 20).read_to_end(&mut bytes)).ok();
    bytes.windows(SECRET.len()).any(|bytes| bytes == SECRET)
}

pub fn reclaim_erases_a_small_deleted_value<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    if engine.about().reclaim == engine_api::Reclaim::Never {
        return;
    }
    let key = || revision_key(1, 0);
    commit(&engine, Durability::Durable, |batch| batch.put(Table::Key, key(), SECRET));
    assert!(has_secret(dir.path()) || engine.space().unwrap().compression.is_some());
    commit(&engine, Durability::Durable, |batch| batch.delete(Table::Key, key()));
    engine.reclaim().unwrap();
    assert!(!has_secret(dir.path()));
}

pub fn shrink_erases_if_it_says_so<E: Engine>(open: impl Fn(&Path) -> E) {
    let dir = temp_dir();
    let engine = open(dir.path());
    if !engine.in_place().is_some_and(|it| it.erases) {
        return;
    }
    let mut rng = Rng::new(1);
    buffered(&engine, |batch| {
        for n in 0..600 {
            let length = mixed(&mut rng) as usize;
            let value = if n % 7 == 0 { SECRET.repeat(1 + length / 24) } else { rng.bytes(length) };
            batch.put(Table::Key, revision_key(n, 0), value);
        }
    });
    commit(&engine, Durability::Durable, |_| ());
    buffered(&engine, |batch| {
        (0..600).step_by(7).for_each(|n| batch.delete(Table::Key, revision_key(n, 0)));
    });
    assert!(has_secret(dir.path()));
    engine.shrink(false).unwrap();
    assert!(!has_secret(dir.path()));
}
