//! Tests of the value file. The conformance suite covers it with kills and power losses too.

use bytes::Bytes;
use engine_api::Durability::{Buffered, Durable};

use super::*;

const LENGTH: usize = 32 << 10;

fn batch(key: &[u8], value: &[u8]) -> Batch {
    let mut batch = Batch::default();
    batch.put(Table::Key, key.to_vec(), value.to_vec());
    batch
}

pub(super) fn put(engine: &Redb, key: &[u8], value: &[u8], durability: Durability) {
    engine.commit(&batch(key, value), durability).unwrap();
}

pub(super) fn delete(engine: &Redb, key: &[u8], durability: Durability) {
    let mut batch = Batch::default();
    batch.delete(Table::Key, key.to_vec());
    engine.commit(&batch, durability).unwrap();
}

/// Returns the value of `key`, or empty bytes if the row is absent.
pub(super) fn get(engine: &Redb, key: &[u8]) -> Bytes {
    engine.view().unwrap().get(Table::Key, key).unwrap().unwrap_or_default()
}

/// Returns how many values of `LENGTH` bytes fit into the value file.
fn room(engine: &Redb) -> u64 {
    engine.store().values().file.length() / LENGTH as u64
}

/// Returns a copy of the files, as a killed process would leave them.
pub(super) fn killed(dir: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir().unwrap();
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        fs::copy(entry.path(), copy.path().join(entry.file_name())).unwrap();
    }
    copy
}

#[test]
fn they_match_a_model_in_old_views_too_and_leave_no_space_taken() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Mirror::new(open(dir.path()), Model::default());
    let (mut rng, mut views) = (Rng::new(1), Vec::new());
    let tables = [Table::Key, Table::AuthUsers];
    for _ in 0..300 {
        let mut batch = Batch::default();
        for _ in 0..=rng.below(6) {
            let (table, key) = (tables[rng.below(2) as usize], vec![rng.below(5) as u8]);
            // The lengths cluster around sector boundaries and the threshold for large values.
            let length = ((rng.below(12) << 10) + 2).saturating_sub(rng.below(5));
            match rng.one_in(5) {
                true => batch.delete(table, key),
                false => batch.put(table, key, rng.bytes(length as usize)),
            }
        }
        engine.commit(&batch, if rng.one_in(3) { Durable } else { Buffered }).unwrap();
        if rng.one_in(60) {
            engine.reclaim().unwrap();
        }
        views.retain(|_| !rng.one_in(3));
        views.push(engine.view().unwrap());
        for (view, table) in views.iter().flat_map(|view| tables.map(|table| (view, table))) {
            let all = Bound::Unbounded;
            view.scan(table, all, all, &mut |_, _| ControlFlow::Continue(())).unwrap();
            view.last(table).unwrap();
            view.get(table, &[rng.below(5) as u8]).unwrap();
        }
    }
    let mut batch = Batch::default();
    for table in tables {
        (0..5).for_each(|key| batch.delete(table, vec![key]));
    }
    engine.commit(&batch, Durable).unwrap();
    drop(views);
    drop(engine);
    // The value file may be missing only if it holds no values.
    let [only] = &values::paths(dir.path()).unwrap()[..] else { panic!("not a single file") };
    fs::remove_file(only).unwrap();
    assert_eq!(open(dir.path()).store().live_bytes(), 0);
}

#[test]
fn space_is_reused_once_its_removal_is_durable() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    put(&engine, b"a", &[1; LENGTH], Durable);
    delete(&engine, b"a", Buffered);
    put(&engine, b"b", &[2; LENGTH], Buffered);

    let copy = killed(dir.path());
    let survivor = open(copy.path());
    put(&survivor, b"c", &[3; LENGTH], Buffered);
    assert!(get(&survivor, b"a")[..] == [1; LENGTH] && get(&survivor, b"b").is_empty());
    assert_eq!(room(&survivor), 2, "the space of the lost commit is free");

    engine.commit(&Batch::default(), Durable).unwrap();
    put(&engine, b"c", &[3; LENGTH], Buffered);
    assert_eq!(room(&engine), 2);
}

#[test]
fn space_is_reused_once_no_view_can_read_it() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    put(&engine, b"a", &[1; LENGTH], Durable);
    put(&engine, b"b", &[1; LENGTH], Durable);
    let view = engine.view().unwrap();
    for key in [b"a", b"b", b"c"] {
        put(&engine, key, &[2; LENGTH], Durable);
    }
    for key in [b"a", b"b"] {
        assert!(view.get(Table::Key, key).unwrap().unwrap()[..] == [1; LENGTH]);
    }
    drop(view);
    put(&engine, b"d", &[3; 2 * LENGTH], Buffered);
    assert_eq!(room(&engine), 5);
}

#[test]
fn a_shared_sector_is_reused_only_after_its_last_value() {
    let dir = tempfile::tempdir().unwrap();
    let (mut engine, mut rng) = (open(dir.path()), Rng::new(1));
    let length = |engine: &Redb| engine.store().values().file.length();
    let mut rows = std::collections::BTreeMap::new();
    for round in 0..100 {
        let mut batch = Batch::default();
        for _ in 0..20 {
            let (key, bytes) = (rng.below(100) as u8, 2048 + rng.below(12_000) as usize);
            rows.insert(key, vec![round; bytes]);
            batch.put(Table::Key, vec![key], rows[&key].clone());
        }
        engine.commit(&batch, Durable).unwrap();
        if round == 0 {
            let bytes: usize = batch.ops.iter().map(|op| op.len() - 1).sum();
            assert_eq!(length(&engine), bytes.next_multiple_of(4096) as u64);
        }
        if round % 20 == 1 {
            drop(engine);
            engine = open(dir.path());
        }
        assert!(rows.iter().all(|(key, value)| get(&engine, &[*key]) == *value), "round {round}");
    }
    let full = length(&engine);
    assert!(full < 2 * engine.store().live_bytes(), "{full}");
    rows.keys().for_each(|key| delete(&engine, &[*key], Buffered));
    engine.commit(&Batch::default(), Durable).unwrap();
    put(&engine, b"all", &vec![1; full as usize], Buffered);
    assert_eq!(length(&engine), full, "a sector has stayed taken");
}

#[test]
fn readers_beside_commits_never_find_a_value_overwritten() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    put(&engine, b"a", &[0; LENGTH], Durable);
    std::thread::scope(|scope| {
        let writer =
            scope.spawn(|| (0..=255).for_each(|n| put(&engine, b"a", &[n; LENGTH], Durable)));
        while !writer.is_finished() {
            let value = get(&engine, b"a");
            assert!(value[..] == [value[0]; LENGTH]);
        }
    });
}

#[test]
fn they_take_little_more_than_their_length_and_reclaim_gives_it_back() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let mut batch = Batch::default();
    (0..200).for_each(|row| batch.put(Table::Key, vec![row], vec![row; 69_000]));
    engine.commit(&batch, Durable).unwrap();
    (0..100).for_each(|row| delete(&engine, &[2 * row], Buffered));
    let Reclaimed { before, after } = engine.reclaim().unwrap();
    assert!((13_800_000..14_100_000).contains(&before), "{before}");
    assert!((6_900_000..7_200_000).contains(&after), "{after}");
    assert_eq!(values::paths(dir.path()).unwrap(), [values::path(dir.path(), 1)]);
    drop(engine);

    // Simulate the leftovers of a crash after the last reclaim, and of a crash during the next.
    for number in [0, 2] {
        fs::write(values::path(dir.path(), number), "left").unwrap();
    }
    assert!(get(&open(dir.path()), &[199])[..] == [199; 69_000]);
    assert_eq!(values::paths(dir.path()).unwrap(), [values::path(dir.path(), 1)]);
}

#[test]
fn a_reclaim_without_room_for_them_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    put(&engine, b"a", &[1; LENGTH], Buffered);
    faults::fill_disk_of_next_values();
    let error = engine.reclaim().unwrap_err();
    assert!(error.to_string().contains("values-1"), "{error}");
    assert_eq!(values::paths(dir.path()).unwrap(), [values::path(dir.path(), 0)]);
    engine.reclaim().unwrap();
    assert!(get(&engine, b"a")[..] == [1; LENGTH]);
}

#[test]
fn no_commit_becomes_durable_without_its_values() {
    for fault in ["write", "sync", "sync at the end"] {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        put(&engine, b"a", &[1; LENGTH], Durable);
        put(&engine, b"a", &[2; LENGTH], Buffered);
        let store = engine.store();
        let faults = &store.values().file.faults;
        match fault {
            "write" => faults.fill_disk_after(0),
            _ => faults.fail_syncs(),
        }
        if fault != "sync at the end" {
            let error = engine.commit(&batch(b"a", &[3; LENGTH]), Durable).unwrap_err();
            assert!(error.to_string().contains("values-0"), "{error}");
            assert!(matches!(engine.view().err(), Some(EngineError::Poisoned(_))));
            faults.pass_syncs();
        }
        drop((store, engine));
        let kept = if fault == "write" { 2 } else { 1 };
        assert!(get(&open(dir.path()), b"a")[..] == [kept; LENGTH], "a failed {fault}");
    }
}

#[test]
fn damaged_short_and_missing_files_are_named_and_left_alone() {
    let dir = tempfile::tempdir().unwrap();
    let path = values::path(dir.path(), 0);
    let names = |error: EngineError, words: &str| {
        let text = error.to_string();
        assert!(matches!(error, EngineError::Corrupt { .. }), "{text}");
        assert!(text.contains("values-0") && text.contains(words), "{text}");
    };
    put(&open(dir.path()), b"a", &[1; LENGTH], Durable);
    let file = File::options().write(true).open(&path).unwrap();
    file.write_all_at(&[0], 100).unwrap();
    let engine = open(dir.path());
    names(engine.view().unwrap().get(Table::Key, b"a").unwrap_err(), "checksum");
    names(engine.commit(&batch(b"b", b""), Buffered).unwrap_err(), "checksum");
    drop(engine);
    file.set_len(1000).unwrap();
    names(error_of(dir.path()), "has 1000 bytes");

    let lone = killed(dir.path());
    fs::remove_file(lone.path().join(DATA)).unwrap();
    names(error_of(lone.path()), DATA);
    assert!(!lone.path().join(DATA).exists());

    let other = values::path(dir.path(), 1);
    fs::rename(&path, &other).unwrap();
    names(error_of(dir.path()), "missing");
    assert!(other.exists() && !path.exists());
}
