use std::ops::Bound::{self, Excluded, Included, Unbounded};

use bytes::Bytes;
use engine_api::{EngineExt, Options};
use engine_conformance::Rng;
use engine_memory::Memory;

use super::*;
use crate::guard::{GUARD, STORAGE_VERSION};

fn over_redb(dir: &Path) -> Checked {
    let redb = engine_redb::Redb::open(dir, &Options::defaults(&engine_redb::ABOUT)).unwrap();
    Checked::open_in(Arc::new(redb), dir).unwrap()
}

mod conformance {
    engine_conformance::suite!(super::over_redb, buffered_survives_drop: true);
}

type Rows = Vec<(Bytes, Bytes)>;

/// Returns the rows that the scan visited, even if it then failed, and the scan's result.
fn scan(
    engine: &dyn Engine,
    table: Table,
    from: Bound<&[u8]>,
    to: Bound<&[u8]>,
) -> (Rows, Result<(), EngineError>) {
    let mut rows = Rows::new();
    let result = engine.view().unwrap().scan(table, from, to, &mut |key, value| {
        rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        ControlFlow::Continue(())
    });
    (rows, result)
}

fn rows(engine: &dyn Engine, table: Table) -> Rows {
    let (rows, result) = scan(engine, table, Unbounded, Unbounded);
    result.unwrap();
    rows
}

fn commit(engine: &dyn Engine, fill: impl FnOnce(&mut Batch)) {
    let mut batch = Batch::default();
    fill(&mut batch);
    engine.commit(&batch, Durability::Buffered).unwrap();
}

fn scrub(engine: &dyn Engine) -> Result<(), EngineError> {
    engine.scrub(&mut |_| ControlFlow::Continue(()))
}

fn is_corrupt<T>(result: &Result<T, EngineError>) -> bool {
    matches!(result, Err(EngineError::Corrupt { .. }))
}

fn revision(main: u64) -> Vec<u8> {
    [&main.to_be_bytes()[..], b"_", &[0; 8]].concat()
}

/// Returns a random key, which may sort before or after the hidden rows.
fn random_key(rng: &mut Rng) -> Vec<u8> {
    match rng.one_in(50) {
        true => STORAGE_VERSION.to_vec(),
        false => vec![rng.below(256) as u8; 1 + rng.below(2) as usize],
    }
}

fn random_batch(rng: &mut Rng, tables: &[Table], ops: u64) -> Batch {
    let mut batch = Batch::default();
    for _ in 0..ops {
        let table = tables[rng.below(tables.len() as u64) as usize];
        match rng.one_in(4) {
            true => batch.delete(table, random_key(rng)),
            false => batch.put(table, random_key(rng), rng.bytes(8)),
        }
    }
    batch
}

struct Rig {
    disk: Arc<Memory>,
    engine: Checked,
    truth: Memory,
}

impl Rig {
    /// Creates an engine that holds `old` without checksums, as an earlier release would have
    /// written it.
    fn new(old: &Batch) -> Rig {
        let (disk, truth) = (Arc::new(Memory::new()), Memory::new());
        disk.commit(old, Durability::Buffered).unwrap();
        truth.commit(old, Durability::Buffered).unwrap();
        Rig { engine: Checked::open(disk.clone()).unwrap(), disk, truth }
    }

    fn reopen(&mut self) -> Result<(), EngineError> {
        Checked::open(self.disk.clone()).map(|engine| self.engine = engine)
    }

    fn commit(&self, batch: &Batch) -> Result<(), EngineError> {
        self.engine.commit(batch, Durability::Buffered)?;
        self.truth.commit(batch, Durability::Buffered)
    }

    /// Asserts that each kind of read agrees with the reference engine, or returns `Corrupt` if
    /// `may_fail`.
    fn read(&self, rng: &mut Rng, table: Table, key: &[u8], may_fail: bool) {
        let (view, truth) = (self.engine.view().unwrap(), self.truth.view().unwrap());
        let (got, last) = (view.get(table, key), view.last(table));
        assert!((may_fail && is_corrupt(&got)) || got.unwrap() == truth.get(table, key).unwrap());
        assert!((may_fail && is_corrupt(&last)) || last.unwrap() == truth.last(table).unwrap());
        let other = random_key(rng);
        let bounds = [Unbounded, Included(key), Excluded(key), Included(&other[..])];
        for (from, to) in bounds.into_iter().flat_map(|from| bounds.map(|to| (from, to))) {
            let (seen, result) = scan(&self.engine, table, from, to);
            let (expected, _) = scan(&self.truth, table, from, to);
            assert!(expected.starts_with(&seen), "a wrong row, or a row behind a gap");
            assert!((may_fail && is_corrupt(&result)) || (result.is_ok() && seen == expected));
        }
    }
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Fault {
    ValueBit,
    KeyBit,
    Missing,
    Extra,
    Stale,
    StaleWithNodes,
}

/// Injects `fault` into a row of `table`, and returns the row's key.
fn inject(rig: &Rig, rng: &mut Rng, table: Table, fault: Fault) -> Bytes {
    let all = rows(&rig.truth, table);
    let inside = rng.below(all.len() as u64) as usize;
    let (key, value) = all[[0, inside, inside, all.len() - 1][rng.below(4) as usize]].clone();
    let old_meta = rows(&*rig.disk, Table::Meta);
    let mut change = Batch::default();
    match fault {
        Fault::Extra => change.delete(table, key.clone()),
        Fault::Stale | Fault::StaleWithNodes => change.put(table, key.clone(), "newer"),
        _ => {}
    }
    rig.commit(&change).unwrap();
    let mut flipped = |bytes: &Bytes| {
        let mut copy = bytes.to_vec();
        copy[rng.below(bytes.len() as u64) as usize] ^= 1 << rng.below(8);
        copy
    };
    commit(&*rig.disk, |batch| {
        batch.delete(table, key.clone());
        match fault {
            Fault::Missing => {}
            Fault::ValueBit => batch.put(table, key.clone(), flipped(&value)),
            Fault::KeyBit => batch.put(table, flipped(&key), value),
            _ => batch.put(table, key.clone(), value),
        }
        if fault == Fault::StaleWithNodes {
            let others = old_meta.into_iter().filter(|(key, _)| *key != ROOT);
            others.for_each(|(key, value)| batch.put(Table::Meta, key, value));
        }
    });
    key
}

#[test]
fn no_fault_in_any_table_passes_a_read_and_no_commit_hides_it() {
    needs::require!(Slow);
    use Fault::*;
    let faults = [ValueBit, KeyBit, Missing, Extra, Stale, StaleWithNodes];
    for seed in 0..600 {
        let (table, fault) = (Table::ALL[seed % 10], faults[seed / 10 % 6]);
        eprintln!("seed {seed}: {fault:?} in {table}");
        let (mut rig, rng) = (Rig::new(&Batch::default()), &mut Rng::new(seed as u64));
        for _ in 0..3 {
            rig.commit(&random_batch(rng, &[table], 100)).unwrap();
        }
        rig.read(rng, table, STORAGE_VERSION, false);
        let key = inject(&rig, rng, table, fault);
        if rng.one_in(2) {
            rig.reopen().unwrap();
        }
        let mut others = random_batch(rng, &[table], 40);
        others.ops.retain(|(Op::Put { key: at, .. } | Op::Delete { key: at, .. })| *at != key);
        let committed = rig.commit(&others);
        assert!(committed.is_ok() || is_corrupt(&committed));
        rig.read(rng, table, &key, true);
        assert!(is_corrupt(&rig.engine.view().unwrap().get(table, &key)));
        assert!(rig.commit(&others).is_err(), "a finding stops commits");
        rig.reopen().unwrap();
        assert!(is_corrupt(&scrub(&rig.engine)));
        rig.reopen().unwrap();
        assert!(is_corrupt(&rig.engine.reclaim()));
    }
}

#[test]
fn a_scrub_finds_each_damaged_or_lost_hidden_row_behind_the_cache() {
    let mut rig = Rig::new(&Batch::default());
    rig.commit(&random_batch(&mut Rng::new(1), &Table::ALL, 2000)).unwrap();
    for table in [Table::Meta, Table::Members] {
        let mut hidden = rows(&*rig.disk, table);
        hidden.retain(|(key, _)| is_hidden(table, key));
        assert!(!hidden.is_empty());
        for ((key, value), lost) in hidden.iter().flat_map(|row| [(row, true), (row, false)]) {
            rig.reopen().unwrap();
            scrub(&rig.engine).unwrap();
            commit(&*rig.disk, |batch| match lost {
                true => batch.delete(table, key.clone()),
                false => batch.put(table, key.clone(), [&value[..], &[0]].concat()),
            });
            assert!(is_corrupt(&scrub(&rig.engine)), "{key:?}");
            assert_eq!(is_corrupt(&rig.reopen()), *key == ROOT || *key == GUARD);
            commit(&*rig.disk, |batch| batch.put(table, key.clone(), value.clone()));
        }
    }
}

#[test]
fn a_lost_commit_or_table_is_not_taken_for_an_older_engine() {
    let mut rig = Rig::new(&Batch::default());
    commit(&rig.engine, |batch| batch.put(Table::Meta, "term", "1"));
    let old = rows(&*rig.disk, Table::Meta);
    commit(&rig.engine, |batch| batch.put(Table::Meta, "term", "2"));
    commit(&*rig.disk, |batch| old.iter().cloned().for_each(|(k, v)| batch.put(Table::Meta, k, v)));
    assert!(is_corrupt(&rig.engine.view().unwrap().get(Table::Meta, b"term")));
    commit(&*rig.disk, |batch| old.into_iter().for_each(|(key, _)| batch.delete(Table::Meta, key)));
    assert_eq!(
        rig.reopen().unwrap_err().to_string(),
        "corrupt storage at engine memory, table meta, key ~quorate/: the row is missing"
    );
}

#[test]
fn a_migration_goes_on_beside_commits_and_after_a_restart_at_each_step() {
    needs::require!(Slow);
    for seed in 0..10 {
        let rng = &mut Rng::new(seed);
        let mut rig = Rig::new(&random_batch(rng, &Table::ALL, 1000));
        rig.commit(&random_batch(rng, &Table::ALL, 10)).unwrap();
        scrub(&rig.engine).unwrap();
        assert_eq!(rows(&*rig.disk, Table::Meta), rows(&rig.truth, Table::Meta), "the old format");
        let mut steps = 0;
        while rig.engine.add_checksums(rng.below(400)).unwrap().is_continue() {
            steps += 1;
            rig.reopen().unwrap();
            assert!(!rig.engine.has_checksums());
            rig.commit(&random_batch(rng, &Table::ALL, 10)).unwrap();
            for table in Table::ALL {
                let key = random_key(rng);
                rig.read(rng, table, &key, false);
            }
        }
        assert!(steps > 10);
        for table in Table::ALL {
            rig.reopen().unwrap();
            assert!(rig.engine.has_checksums());
            assert_eq!(rows(&rig.engine, table), rows(&rig.truth, table));
            let key = inject(&rig, rng, table, Fault::ValueBit);
            assert!(is_corrupt(&rig.engine.view().unwrap().get(table, &key)));
        }
    }
}

#[test]
fn nodes_are_small_and_go_with_their_rows() {
    let (rig, rng) = (Rig::new(&Batch::default()), &mut Rng::new(1));
    let mut left: Vec<u64> = (0..20_000).collect();
    for part in left.chunks(50) {
        commit(&rig.engine, |batch| {
            part.iter().for_each(|n| batch.put(Table::Key, revision(*n), ""))
        });
    }
    while !left.is_empty() {
        let bytes = rig.engine.root().node_bytes;
        assert!(bytes < 18 * left.len() as u64 + 500, "{bytes} for {} rows", left.len());
        commit(&rig.engine, |batch| {
            for _ in 0..left.len().div_ceil(10) {
                let at = rng.below(left.len() as u64) as usize;
                batch.delete(Table::Key, revision(left.swap_remove(at)));
            }
        });
        assert_eq!(rows(&rig.engine, Table::Key).len(), left.len());
    }
    assert_eq!(rig.engine.root().node_bytes, 0);
    let keys: Vec<_> = rows(&*rig.disk, Table::Meta).into_iter().map(|(key, _)| key).collect();
    assert_eq!(keys, [STORAGE_VERSION, ROOT]);
}

#[test]
fn a_newer_format_and_a_reserved_key_are_no_damage() {
    let mut rig = Rig::new(&Batch::default());
    let mut reserved = Batch::default();
    reserved.delete(Table::Meta, ROOT);
    assert!(matches!(rig.commit(&reserved), Err(EngineError::Unusable(_))));
    commit(&rig.engine, |batch| batch.put(Table::AuthUsers, ROOT, "a user"));
    assert_eq!(rows(&rig.engine, Table::AuthUsers).len(), 1);
    let newer = [&[3][..], &format::checksum(ROOT, &[3]).to_le_bytes()].concat();
    commit(&*rig.disk, |batch| batch.put(Table::Meta, ROOT, newer));
    assert!(matches!(rig.reopen(), Err(EngineError::Unusable(_))));
}
