//! Tests of a reclaim in steps, on a simulated disk.

use std::sync::atomic::AtomicU64;

use super::*;
use crate::space::{self, occupied};
use engine_api::EngineExt;

const MIB: u64 = 1 << 20;

/// A disk of a chosen size that holds nothing but the engine's files.
#[derive(Default)]
pub(crate) struct Disk {
    /// Zero stands for the real disk.
    bytes: AtomicU64,
    peak: AtomicU64,
    forces_steps: AtomicBool,
    /// How many more moves and merges the steps may make, if that is limited.
    changes_left: Mutex<Option<u64>>,
}

impl Disk {
    /// Sizes the disk so that `free` bytes are left, and returns the bytes in use.
    pub(crate) fn leave(&self, dir: &Path, free: u64) -> u64 {
        let used = occupied(dir).unwrap();
        self.bytes.store(used + free, Ordering::Relaxed);
        self.peak.store(used, Ordering::Relaxed);
        used
    }

    pub(crate) fn free(&self, dir: &Path) -> Option<u64> {
        let bytes = self.bytes.load(Ordering::Relaxed);
        (bytes > 0).then(|| bytes.saturating_sub(occupied(dir).unwrap_or(0)))
    }

    /// The engine calls this after each flush and merge, when the old tables still exist.
    pub(crate) fn note_peak(&self, dir: &Path) {
        if self.bytes.load(Ordering::Relaxed) > 0 {
            self.peak.fetch_max(occupied(dir).unwrap_or(0), Ordering::Relaxed);
        }
    }

    pub(crate) fn count_change(&self) -> Result<(), EngineError> {
        if let Some(left) = &mut *self.changes_left.lock() {
            *left = left.checked_sub(1).ok_or(EngineError::Cancelled)?;
        }
        Ok(())
    }

    pub(crate) fn forces_steps(&self) -> bool {
        self.forces_steps.load(Ordering::Relaxed)
    }
}

/// Kills the engine and cuts its power while every reclaim works in steps.
mod crashes {
    engine_conformance::suite!(|dir: &std::path::Path| super::open_stepwise(dir), crash_only: true);
}

fn open_stepwise(dir: &Path) -> Fjall {
    let engine = open_small(dir);
    engine.shared.disk.forces_steps.store(true, Ordering::Relaxed);
    engine
}

type Rows = BTreeMap<Bytes, Bytes>;

fn rows_of(view: &dyn View) -> Rows {
    let mut rows = Rows::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        rows.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        ControlFlow::Continue(())
    };
    view.scan(Table::Key, Bound::Unbounded, Bound::Unbounded, &mut visit).unwrap();
    rows
}

fn key(revision: u64) -> Bytes {
    [&revision.to_be_bytes()[..], b"_", &[0; 8]].concat().into()
}

/// Writes revisions as the server does, and keeps a model of them.
struct History {
    rng: Rng,
    rows: Rows,
    next: u64,
}

impl History {
    fn new(seed: u64) -> Self {
        History { rng: Rng::new(seed), rows: Rows::new(), next: 0 }
    }

    fn put(&mut self, engine: &Fjall, revisions: impl Iterator<Item = u64>, len: usize) {
        for revision in revisions {
            let value = Bytes::from(self.rng.bytes(len));
            let mut batch = Batch::default();
            batch.put(Table::Key, key(revision), value.clone());
            engine.commit(&batch, Durability::Buffered).unwrap();
            self.rows.insert(key(revision), value);
        }
    }

    fn append(&mut self, engine: &Fjall, rows: u64, len: usize) {
        self.next += rows;
        self.put(engine, self.next - rows..self.next, len);
    }

    fn delete(&mut self, engine: &Fjall, revisions: impl Iterator<Item = u64>) {
        let mut batch = Batch::default();
        for revision in revisions {
            batch.delete(Table::Key, key(revision));
            self.rows.remove(&key(revision));
        }
        engine.commit(&batch, Durability::Durable).unwrap();
    }

    /// Writes `rows` rows. Each round then deletes one of every eight as an operator does: it
    /// appends a marker for each, and compacts both away.
    fn fill_and_thin(&mut self, engine: &Fjall, rows: u64, rounds: u64) {
        self.append(engine, rows, 3300);
        for round in 0..rounds {
            let markers = self.next;
            self.append(engine, rows / 8, 2800);
            self.delete(engine, (round..rows).step_by(8).chain(markers..self.next));
        }
    }

    /// Compares scans and lookups, because only lookups depend on the order of the levels.
    #[track_caller]
    fn check(&self, engine: &Fjall) {
        let view = engine.view().unwrap();
        assert!(rows_of(&*view) == self.rows, "a scan differs from the model");
        for key in (0..self.next).map(key) {
            assert!(view.get(Table::Key, &key).unwrap().as_ref() == self.rows.get(&key), "{key:?}");
        }
    }
}

/// Opens the engine on a disk that is too full for background compaction to merge anything.
fn open_full(dir: &Path) -> Fjall {
    let engine = open_small(dir);
    engine.shared.disk.leave(dir, 0);
    engine
}

/// Reclaims with `free` bytes left, and checks that half of them stay free throughout.
#[track_caller]
fn reclaim_with(engine: &Fjall, free: u64) -> Result<Reclaimed, EngineError> {
    let shared = &engine.shared;
    shared.wait_until_flushed().unwrap();
    let used = shared.disk.leave(&shared.dir, free);
    let result = engine.reclaim();
    let extra = shared.disk.peak.load(Ordering::Relaxed) - used;
    assert!(extra <= free / 2, "{extra} more bytes were used, of {free}");
    result
}

#[track_caller]
fn assert_refused(result: Result<Reclaimed, EngineError>) {
    let error = result.unwrap_err();
    assert!(
        matches!(&error, EngineError::Io { source, .. }
            if source.kind() == io::ErrorKind::StorageFull),
        "{error}"
    );
}

/// Frees the journal, which is far larger in proportion than in a real store, and would make room
/// for a whole copy.
fn free_journal(engine: &Fjall) {
    let dir = &engine.shared.dir;
    engine.shared.disk.leave(dir, 0);
    let fill = space::beginning(dir).unwrap().unwrap();
    space::flush(engine).unwrap();
    space::give_back(engine, fill).unwrap();
}

/// A disk of 280 MiB with 31 MiB in use and 30 MiB free, at a 32nd of that size.
#[test]
fn a_full_disk_is_freed_in_steps() {
    for has_journal in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let engine = open_full(dir.path());
        let mut history = History::new(1);
        history.fill_and_thin(&engine, 37_000 / 32, 6);
        if !has_journal {
            free_journal(&engine);
        }
        let (live, free) = (engine.space().unwrap().in_use, 30 * MIB / 32);
        assert!(engine.reclaim_room().unwrap() < live);
        assert!(live > free / 2);
        let reclaimed = reclaim_with(&engine, free).unwrap();
        assert!(reclaimed.before > 5 * live, "{reclaimed:?} for {live}");
        assert!(reclaimed.after < live + live / 4, "{reclaimed:?} for {live}");
        history.check(&engine);
        drop(engine);
        history.check(&open_small(dir.path()));
    }
}

#[test]
fn the_room_does_not_grow_with_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_full(dir.path());
    let mut history = History::new(2);
    history.fill_and_thin(&engine, 6000, 1);
    free_journal(&engine);
    let live = engine.space().unwrap().in_use;
    assert!(engine.reclaim_room().unwrap() < live / 4);
    let reclaimed = reclaim_with(&engine, 3 * MIB).unwrap();
    assert!(reclaimed.before > live + live / 6, "{reclaimed:?} for {live}");
    assert!(reclaimed.after < live + live / 16, "{reclaimed:?} for {live}");
    history.check(&engine);
    drop(engine);
    history.check(&open_small(dir.path()));
}

/// Stops before each move and merge in turn, which leaves the manifest as a crash would.
#[test]
fn every_state_between_two_changes_is_sound() {
    let prepared = tempfile::tempdir().unwrap();
    let engine = open_small(prepared.path());
    let mut history = History::new(8);
    history.append(&engine, 400, 3300);
    // The background compaction may be late, and level 0 alone would take a single merge.
    space::flush(&engine).unwrap();
    engine.shared.compact().unwrap();
    engine.shared.disk.leave(prepared.path(), 0);
    history.put(&engine, (0..400).step_by(5), 1000);
    history.delete(&engine, (0..400).step_by(3));
    free_journal(&engine);
    history.delete(&engine, (0..400).step_by(2));
    drop(engine);
    // Opening cuts off the preallocated end of the journal, which would be slow to copy.
    drop(open_full(prepared.path()));
    for changes in 0.. {
        let dir = tempfile::tempdir().unwrap();
        copy_dir(prepared.path(), dir.path());
        let engine = open_stepwise(dir.path());
        *engine.shared.disk.changes_left.lock() = Some(changes);
        let result = engine.reclaim();
        history.check(&engine);
        drop(engine);
        let engine = open_stepwise(dir.path());
        history.check(&engine);
        engine.reclaim().unwrap();
        history.check(&engine);
        match result {
            Err(EngineError::Cancelled) => {}
            result => return assert!(result.is_ok() && changes >= 4, "{result:?} at {changes}"),
        }
    }
}

#[test]
fn a_step_that_does_not_fit_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_full(dir.path());
    let mut history = History::new(3);
    history.append(&engine, 1500, 3300);
    free_journal(&engine);
    history.delete(&engine, (0..1200).step_by(8));
    for free in [0, MIB / 4, MIB] {
        assert_refused(reclaim_with(&engine, free));
        history.append(&engine, 1, 100);
        history.check(&engine);
    }
    reclaim_with(&engine, 3 * MIB).unwrap();
    history.check(&engine);
}

#[test]
fn a_refused_reclaim_does_not_crowd_the_first_level() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_full(dir.path());
    let mut history = History::new(9);
    let tree = &engine.shared.tables[position(Table::Key)].tree;
    for round in 0..4 {
        history.append(&engine, 200, 3300);
        history.delete(&engine, round..=round);
        free_journal(&engine);
        // The compaction thread can move the first table down only until the next overlaps it.
        launcher::wait_for("the first table to leave level 0", || {
            let runs = tree.l0_run_count();
            (runs as u64 == round).then_some(()).ok_or(format!("{runs} runs"))
        });
    }
    history.delete(&engine, 4..5);
    assert_eq!(tree.l0_run_count(), 3);
    assert_refused(reclaim_with(&engine, MIB));
    assert_eq!(tree.l0_run_count(), 3);
    history.check(&engine);
}

#[test]
fn a_long_view_keeps_its_rows_and_stops_the_steps() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_full(dir.path());
    let mut history = History::new(4);
    history.append(&engine, 1500, 3300);
    let (view, rows) = (engine.view().unwrap(), history.rows.clone());
    history.delete(&engine, (0..1500).step_by(2));
    assert_refused(reclaim_with(&engine, 3 * MIB));
    assert!(rows_of(&*view) == rows);
    drop(view);
    reclaim_with(&engine, 3 * MIB).unwrap();
    history.check(&engine);
}

/// Each round leaves another level behind, because there is never room to merge them. So rows are
/// overwritten and deleted at every depth, and the empty levels run out.
#[test]
fn steps_match_the_model_at_every_depth() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = open_full(dir.path());
    let mut history = History::new(5);
    let mut deepest = 0;
    for round in 0..9 {
        history.append(&engine, 250, 3300);
        let (mut rng, all) = (Rng::new(round), history.next);
        history.put(&engine, (0..20).map(|_| rng.below(all)), 1000);
        history.delete(&engine, (0..all / 12).map(|_| rng.below(all)));
        free_journal(&engine);
        if let result @ Err(_) = reclaim_with(&engine, 2 * MIB) {
            assert_refused(result);
        }
        let tree = &engine.shared.tables[position(Table::Key)].tree;
        deepest = deepest.max((1..7).filter(|n| tree.level_table_count(*n) != Some(0)).count());
        history.check(&engine);
        if round % 3 == 2 {
            drop(engine);
            engine = open_full(dir.path());
            history.check(&engine);
        }
    }
    assert!(deepest >= 4, "only {deepest} levels were in use");
}

#[test]
fn commits_views_and_cancellations_go_on_during_steps() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_stepwise(dir.path());
    let mut history = History::new(6);
    history.fill_and_thin(&engine, 1200, 2);
    let finished = AtomicU64::new(0);
    thread::scope(|scope| {
        let reclaims = scope.spawn(|| {
            while finished.load(Ordering::Relaxed) < 3 {
                match engine.reclaim() {
                    Ok(_) => drop(finished.fetch_add(1, Ordering::Relaxed)),
                    Err(EngineError::Cancelled) => {}
                    // A busy machine can make any view a long one.
                    result => assert_refused(result),
                }
            }
        });
        let mut rng = Rng::new(7);
        for round in 0.. {
            if reclaims.is_finished() {
                break;
            }
            let (view, rows) = (engine.view().unwrap(), history.rows.clone());
            history.put(&engine, (0..60).map(|_| rng.below(1200)), 3300);
            history.delete(&engine, (0..60).map(|_| rng.below(1200)));
            assert!(rows_of(&*view) == rows);
            if round == 2 {
                engine.cancel_reclaim();
            }
        }
    });
    history.check(&engine);
    drop(engine);
    history.check(&open_small(dir.path()));
}
