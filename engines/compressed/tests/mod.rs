//! What the tests share, and the tests of single properties.

mod conformance;
mod damage;
mod erasure;
mod model;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Bound::Unbounded;
use std::rc::Rc;

use bytes::Bytes;
use engine_api::{EngineExt, Options};
use engine_checked::COMPRESSION_KEY;
use std::ops::ControlFlow;

use engine_conformance::{Model, Rng};
use engine_shared::reclaim::BETWEEN_SLICES;

use super::*;
use crate::catalog::{Catalog, dictionary_key};
use crate::frame::Header;

/// A few hundred values are enough for a dictionary.
const SMALL: Limits =
    Limits { window_bytes_min: 48 << 10, window_bytes_max: 192 << 10, dictionaries_max: 3 };

const ON: Settings = Settings { is_on: Some(true), is_alone: true, reclaim_rate: 0 };
const OFF: Settings = Settings { is_on: Some(false), ..ON };
const KEEP: Settings = Settings { is_on: None, ..ON };

type Rows = BTreeMap<Bytes, Bytes>;

fn wrap(inner: Arc<dyn Engine>, dir: &Path, settings: Settings) -> Result<Compressed, EngineError> {
    let engine = Compressed::open(Checked::open_in(inner, dir)?, dir, settings)?;
    Ok(Compressed { limits: SMALL, ..engine })
}

fn over(inner: &Arc<impl Engine>, settings: Settings) -> Compressed {
    wrap(inner.clone(), Path::new("memory"), settings).unwrap()
}

fn over_redb(dir: &Path, settings: Settings) -> Compressed {
    let redb = engine_redb::Redb::open(dir, &Options::defaults(&engine_redb::ABOUT)).unwrap();
    wrap(Arc::new(redb), dir, settings).unwrap()
}

fn over_lmdb(dir: &Path, settings: Settings) -> Compressed {
    let lmdb = engine_lmdb::Lmdb::open(dir, &Options::defaults(&engine_lmdb::ABOUT)).unwrap();
    wrap(Arc::new(lmdb), dir, settings).unwrap()
}

const PHRASES: u64 = 8;
const PHRASE_BYTES: usize = 48;

/// Random bytes that only the values of one `kind` have.
fn phrase(kind: u64, n: u64) -> Vec<u8> {
    Rng::new(kind * PHRASES + n).bytes(PHRASE_BYTES)
}

/// Returns 8 phrases of a `kind`, with some text. It shrinks a little alone, and a lot with a
/// dictionary of its kind.
fn object(kind: u64, rng: &mut Rng) -> Vec<u8> {
    let first = rng.below(PHRASES);
    let field =
        |n| [&b",\"observedGeneration\":"[..], &phrase(kind, n % PHRASES), &rng.bytes(2)].concat();
    (first..first + PHRASES).flat_map(field).collect()
}

fn key(n: u64) -> Bytes {
    Bytes::copy_from_slice(&n.to_be_bytes())
}

fn commit(engine: &impl Engine, fill: impl FnOnce(&mut Batch)) {
    let mut batch = Batch::default();
    fill(&mut batch);
    engine.commit(&batch, Durability::Buffered).unwrap();
}

/// Puts objects under `keys`, 20 in each commit.
fn put_objects(engine: &impl Engine, kind: u64, keys: std::ops::Range<u64>) {
    let rng = &mut Rng::new(keys.start);
    for some in Vec::from_iter(keys).chunks(20) {
        commit(engine, |batch| {
            some.iter().for_each(|n| batch.put(Table::Key, key(*n), object(kind, rng)));
        });
    }
}

fn delete(engine: &impl Engine, keys: std::ops::Range<u64>) {
    commit(engine, |batch| keys.for_each(|n| batch.delete(Table::Key, key(n))));
}

fn try_rows(view: &dyn View, table: Table) -> Result<Rows, EngineError> {
    let mut rows = Rows::new();
    view.scan(table, Unbounded, Unbounded, &mut |key, value| {
        rows.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        ControlFlow::Continue(())
    })?;
    Ok(rows)
}

fn rows(engine: &impl Engine, table: Table) -> Rows {
    try_rows(&*engine.view().unwrap(), table).unwrap()
}

fn catalog(engine: &Compressed) -> Catalog {
    engine.writer.lock().catalog.clone()
}

/// Checks the catalog and the hidden rows against the stored rows.
fn audit(engine: &Compressed) {
    let found = catalog(engine);
    let frames = Some(found.current).filter(|id| *id > 0).map(|id| (id, 0)).into_iter().collect();
    let mut counted = Catalog { frames, stored_bytes: 0, value_bytes: 0, ..found.clone() };
    for stored in rows(&engine.inner, Table::Key).values() {
        Header::of(stored).unwrap().into_iter().for_each(|frame| counted.add(frame));
    }
    assert_eq!(found, counted);
    assert!(found.dictionaries().count() <= SMALL.dictionaries_max_of_rewrite());
    assert!(engine.decoders.read().keys().copied().eq(found.dictionaries()));
    let mut hidden = Vec::from_iter((!found.is_needless()).then(|| COMPRESSION_KEY.to_vec()));
    hidden.extend(found.dictionaries().map(dictionary_key));
    let meta = rows(&engine.inner, Table::Meta).into_keys();
    assert_eq!(Vec::from_iter(meta.filter(|key| is_hidden(Table::Meta, key))), hidden);
}

/// Releases without compression refuse any version but 1.
fn root_version(inner: &impl Engine) -> u8 {
    inner.view().unwrap().get(Table::Meta, b"~quorate/").unwrap().unwrap()[0]
}

#[test]
fn a_rewrite_does_not_raise_the_bytes_that_the_quota_counts() {
    let dir = tempfile::tempdir().unwrap();
    put_objects(&over_lmdb(dir.path(), OFF), 1, 0..3000);
    for settings in [ON, OFF] {
        let engine = Arc::new(over_lmdb(dir.path(), settings));
        let (before, most) = (engine.space().unwrap().in_use, Rc::new(Cell::new(0)));
        let (watched, seen) = (engine.clone(), most.clone());
        let watch = move || seen.set(seen.get().max(watched.space().unwrap().in_use));
        BETWEEN_SLICES.set(Some(Box::new(watch)));
        engine.reclaim().unwrap();
        BETWEEN_SLICES.set(None);
        assert!((before / 2..before + before / 10).contains(&most.get()), "{most:?} of {before}");
    }
}

#[test]
fn old_values_that_do_not_shrink_keep_no_dictionary_from_being_learned() {
    let (engine, rng) = (over(&Arc::new(Model::default()), ON), &mut Rng::new(1));
    commit(&engine, |batch| (0..100).for_each(|n| batch.put(Table::Key, key(n), rng.bytes(4000))));
    put_objects(&engine, 1, 100..2000);
    engine.reclaim().unwrap();
    assert_eq!(engine.compression().unwrap().dictionaries, 1);
}

#[test]
fn the_setting_lasts_and_a_reclaim_rewrites_in_both_directions() {
    let inner = Arc::new(Model::default());
    put_objects(&over(&inner, KEEP), 1, 0..400);
    let plain = rows(&*inner, Table::Key);
    let (size, in_use) = (inner.space().unwrap().size, over(&inner, KEEP).space().unwrap().in_use);
    assert_eq!((root_version(&*inner), over(&inner, KEEP).compression()), (1, None));

    over(&inner, ON).reclaim().unwrap();
    let engine = over(&inner, KEEP);
    assert!(engine.compression().is_some_and(|now| now.is_on && now.dictionaries == 1));
    assert!(rows(&engine, Table::Key) == plain && rows(&engine, Table::Meta).is_empty());
    assert!(inner.space().unwrap().size < size / 4 && root_version(&*inner) == 2);
    assert!((in_use..in_use + in_use / 8).contains(&engine.space().unwrap().in_use));

    put_objects(&over(&inner, OFF), 1, 0..20);
    let engine = over(&inner, KEEP);
    assert!(engine.compression().is_some_and(|now| !now.is_on) && root_version(&*inner) == 2);
    engine.reclaim().unwrap();
    assert!(rows(&*inner, Table::Key) == plain);
    assert_eq!((root_version(&*inner), engine.compression()), (1, None));
    audit(&engine);
}

#[test]
fn dictionaries_follow_the_data_within_their_limit() {
    let engine = over(&Arc::new(Model::default()), ON);
    let dictionaries = || engine.compression().unwrap().dictionaries;
    put_objects(&engine, 1, 0..1000);
    let first = catalog(&engine).last_id;
    put_objects(&engine, 1, 1000..2000);
    assert_eq!(catalog(&engine).last_id, first, "the same data needs no new dictionary");
    for kind in 2..6 {
        put_objects(&engine, kind, kind * 1000..kind * 1000 + 1000);
    }
    assert_eq!(dictionaries(), SMALL.dictionaries_max);
    delete(&engine, 0..6000);
    assert_eq!(dictionaries(), 1, "only the current one stays");
    put_objects(&engine, 6, 6000..7000);
    let newest = engine.inner.view().unwrap().get(Table::Key, &key(6999)).unwrap().unwrap();
    assert!(newest.len() < 120, "{} bytes", newest.len());
    audit(&engine);
}

#[test]
fn a_commit_does_not_wait_for_the_training() {
    let engine = over(&Arc::new(Model::default()), Settings { is_alone: false, ..ON });
    let rng = &mut Rng::new(1);
    commit(&engine, |batch| (0..200).for_each(|n| batch.put(Table::Key, key(n), object(1, rng))));
    assert_eq!(catalog(&engine).current, 0);
    let began = std::time::Instant::now();
    while catalog(&engine).current == 0 {
        assert!(began.elapsed().as_secs() < 120, "no dictionary has come");
        std::thread::sleep(std::time::Duration::from_millis(5));
        commit(&engine, |batch| batch.put(Table::Meta, "index", "1"));
    }
    audit(&engine);
}

#[test]
fn a_view_keeps_the_dictionaries_of_its_rows() {
    let engine = over(&Arc::new(Model::default()), ON);
    put_objects(&engine, 1, 0..400);
    let (view, before) = (engine.view().unwrap(), rows(&engine, Table::Key));
    delete(&engine, 0..400);
    engine.reclaim().unwrap();
    assert_eq!(engine.compression().unwrap().dictionaries, 0);
    assert!(try_rows(&*view, Table::Key).unwrap() == before);
}

#[test]
fn values_that_do_not_shrink_are_stored_as_they_are() {
    let (inner, rng) = (Arc::new(Model::default()), &mut Rng::new(1));
    let engine = over(&inner, ON);
    commit(&engine, |batch| {
        (0..500).for_each(|n| batch.put(Table::Key, key(n), rng.bytes(n as usize)));
        batch.put(Table::Key, "too long", vec![0; VALUE_BYTES_MAX + 1]);
    });
    engine.reclaim().unwrap();
    assert!(rows(&*inner, Table::Key) == rows(&engine, Table::Key));
    let Compression { is_on, saved_bytes, rewrite_bytes, dictionaries, .. } =
        engine.compression().unwrap();
    assert_eq!((is_on, saved_bytes, rewrite_bytes, dictionaries), (true, 0, 0, 0));
}

#[test]
fn values_without_any_variety_do_not_trouble_the_trainer() {
    for length in [64, 1000, 100_000] {
        let engine = over(&Arc::new(Model::default()), ON);
        let value = Bytes::from(vec![0; length]);
        let keys = 0..400_000 / length as u64;
        commit(&engine, |batch| keys.for_each(|n| batch.put(Table::Key, key(n), value.clone())));
        engine.reclaim().unwrap();
        assert!(rows(&engine, Table::Key).values().all(|found| *found == value));
    }
}

#[test]
fn an_engine_of_an_earlier_release_gets_its_checksums_first() {
    let inner = Arc::new(Model::default());
    put_objects(&*inner, 1, 0..20);
    let engine = over(&inner, ON);
    put_objects(&engine, 1, 20..40);
    engine.reclaim().unwrap();
    assert!(engine.compression().is_none() && rows(&*inner, Table::Meta).is_empty());
    while engine.add_checksums(1000).unwrap().is_continue() {}
    put_objects(&engine, 1, 40..60);
    assert_eq!((catalog(&engine).frames[&0], root_version(&*inner)), (20, 2));
}

#[test]
fn hidden_rows_cannot_be_read_or_written() {
    let engine = over(&Arc::new(Model::default()), ON);
    put_objects(&engine, 1, 0..200);
    commit(&engine, |batch| batch.put(Table::Meta, "term", "1"));
    let view = engine.view().unwrap();
    assert_eq!(view.last(Table::Meta).unwrap().unwrap().0, "term");
    for key in [COMPRESSION_KEY.to_vec(), dictionary_key(1)] {
        assert_eq!(view.get(Table::Meta, &key).unwrap(), None);
        let batch = Batch { ops: vec![Op::Delete { table: Table::Meta, key: key.into() }] };
        let refused = engine.commit(&batch, Durability::Buffered);
        assert!(matches!(refused, Err(EngineError::Unusable(_))), "{refused:?}");
    }
    put_objects(&engine, 1, 0..1);
    audit(&engine);
}
