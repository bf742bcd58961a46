//! Tests of the redb engine.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::ops::{Bound, ControlFlow};
use std::os::unix::fs::FileExt;
use std::path::Path;

use engine_api::Table;
use engine_conformance::{Mirror, Model, Rng, check_numbered, numbered, undisturbed};
use redb::StorageBackend;

use super::*;
use crate::disk::Disk;
use crate::disk::faults::{self, DiskOp};

mod deletes;
mod formats;
mod long_values;

mod conformance {
    engine_conformance::suite!(|dir: &std::path::Path| crate::tests::open(dir),
        buffered_survives_drop: true);
}

fn open(dir: &Path) -> Redb {
    undisturbed(|dir: &Path| Redb::open(dir, &Options::defaults(&ABOUT)).unwrap())(dir)
}

/// Returns options with the smallest cache, so that pages spill.
fn small() -> Options {
    engine_conformance::options(&ABOUT, &[(CACHE_BYTES, "1048576")])
}

fn error_of(dir: &Path) -> EngineError {
    undisturbed(|dir: &Path| Redb::open(dir, &Options::defaults(&ABOUT)).err())(dir)
        .expect("opening fails")
}

#[test]
fn the_row_files_have_the_rows() {
    engine_conformance::cases::the_row_files_have_the_rows(open);
}

#[test]
fn only_the_owner_may_use_the_files() {
    engine_conformance::cases::only_the_owner_may_use_the_files(open);
}

#[test]
fn random_operations_match_a_mirrored_model() {
    needs::require!(Slow);
    engine_conformance::cases::random_operations_match_the_model(|dir: &Path| {
        Mirror::new(open(dir), Model::default())
    });
}

#[test]
fn small_caches_change_nothing() {
    needs::require!(Slow);
    engine_conformance::cases::commits_and_reads_go_on_during_reclaim(|dir: &Path| {
        Redb::open(dir, &small()).unwrap()
    });
}

/// A killed process leaves the same file as a copy of the open engine's file.
#[test]
fn opening_after_a_kill_walks_nothing_and_finds_the_last_durable_commit() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    for n in 1..=50 {
        let durability = if n == 40 { Durability::Durable } else { Durability::Buffered };
        engine.commit(&numbered(n), durability).unwrap();
    }
    let copy = long_values::killed(dir.path());
    let copied = open(copy.path());
    assert!(!copied.repaired(), "opening has walked the file");
    assert_eq!(check_numbered(&copied, "the copy"), 40);

    // The same holds after a reclaim and another buffered commit.
    engine.reclaim().unwrap();
    engine.commit(&numbered(51), Durability::Buffered).unwrap();
    let copy = long_values::killed(dir.path());
    let copied = open(copy.path());
    assert!(!copied.repaired(), "opening has walked the reclaimed file");
    assert_eq!(check_numbered(&copied, "the reclaimed copy"), 50);
}

/// Simulates a power loss. All synced bytes survive, and a random subset of the sectors written
/// since.
#[test]
fn power_loss_keeps_what_was_durable() {
    needs::require!(Slow);
    const SECTOR: usize = 512;
    let seed = std::env::var("ENGINE_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut rng = Rng::new(seed);
    let (dir, crashed) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let engine = Redb::open(dir.path(), &small()).unwrap();
    engine.commit(&Batch::default(), Durability::Durable).unwrap();
    let base = fs::read(dir.path().join(DATA)).unwrap();
    let store = engine.store();
    let faults = &store.disk().faults;
    faults.record();
    // With this pin no value is overwritten, so the final value file fits every crash image. The
    // conformance suite tests torn writes to that file.
    let _pin = store.values().hold();
    // For each durable commit: the operations recorded when it was acknowledged, and its number.
    let mut durable = vec![(0, 0)];
    for n in 1..=250 {
        let mut batch = numbered(n);
        if rng.one_in(50) {
            // These rows exceed the cache, so buffered pages spill into the file.
            for row in 0..480_u16 {
                batch.put(Table::Lease, format!("{n} {row}"), rng.bytes(1900));
            }
        }
        let durability = if rng.one_in(6) { Durability::Durable } else { Durability::Buffered };
        engine.commit(&batch, durability).unwrap();
        if durability == Durability::Durable {
            durable.push((faults.recorded(), n));
        }
    }
    let record = faults.take_record();
    assert!(durable.len() > 20 && record.len() > 1_000);

    let mut losses = 0;
    for round in 0..60 {
        let end = rng.below(record.len() as u64 + 1) as usize;
        let synced = record[..end].iter().rposition(|op| matches!(op, DiskOp::Sync)).unwrap_or(0);
        let mut image = base.clone();
        let write = |image: &mut Vec<u8>, offset: u64, data: &[u8]| {
            let (from, to) = (offset as usize, offset as usize + data.len());
            if image.len() < to {
                image.resize(to, 0);
            }
            image[from..to].copy_from_slice(data);
        };
        for (at, op) in record[..end].iter().enumerate() {
            let lost = at > synced && rng.one_in(2);
            match op {
                DiskOp::Write { offset, data } if at > synced => {
                    losses += 1;
                    for (sector, data) in data.chunks(SECTOR).enumerate() {
                        if !lost || rng.one_in(3) {
                            write(&mut image, offset + (sector * SECTOR) as u64, data);
                        }
                    }
                }
                DiskOp::Write { offset, data } => write(&mut image, *offset, data),
                DiskOp::SetLen(len) if !lost => image.resize(*len as usize, 0),
                DiskOp::SetLen(_) | DiskOp::Sync => {}
            }
        }
        fs::write(crashed.path().join(DATA), &image).unwrap();
        fs::copy(store.values().file.path(), values::path(crashed.path(), 0)).unwrap();
        let context = format!("seed {seed}, round {round}, crash at {end} of {}", record.len());
        let survivor = Redb::open(crashed.path(), &Options::defaults(&ABOUT))
            .unwrap_or_else(|error| panic!("{context}: {error}"));
        let n = check_numbered(&survivor, &context);
        let (_, acknowledged) = durable[durable.partition_point(|(at, _)| *at <= end) - 1];
        assert!(n >= acknowledged, "{context}: {n} is the last, {acknowledged} was durable");
        assert!(!survivor.repaired(), "{context}: opening has walked the file");
        // The recovered engine accepts further commits.
        survivor.commit(&numbered(n + 1), Durability::Durable).unwrap();
        assert_eq!(check_numbered(&survivor, &context), n + 1);
    }
    assert!(losses > 100, "only {losses} writes were at stake");
}

#[test]
fn full_disk_stops_commits_and_keeps_what_was_durable() {
    for writes in 0..40 {
        let dir = tempfile::tempdir().unwrap();
        let context = format!("disk full after {writes} writes");
        let mut durable = 0;
        {
            let engine = open(dir.path());
            for n in 1..=10 {
                engine.commit(&numbered(n), Durability::Durable).unwrap();
            }
            engine.store().disk().faults.fill_disk_after(writes);
            let error = (11..500)
                .find_map(|n| {
                    let result = engine.commit(&numbered(n), Durability::Durable);
                    durable = n - 1;
                    result.err()
                })
                .unwrap();
            match &error {
                EngineError::Io { what, source } => {
                    assert!(what.contains("data.redb"), "{context}: {what}");
                    assert_eq!(source.kind(), ErrorKind::StorageFull, "{context}");
                }
                other => panic!("{context}: {other}"),
            }
            for durability in [Durability::Buffered, Durability::Durable] {
                let error = engine.commit(&numbered(99), durability).unwrap_err();
                assert!(matches!(error, EngineError::Poisoned(_)), "{context}: {error}");
            }
            assert!(matches!(engine.view().err(), Some(EngineError::Poisoned(_))), "{context}");
            assert!(matches!(engine.reclaim(), Err(EngineError::Poisoned(_))), "{context}");
        }
        let n = check_numbered(&open(dir.path()), &context);
        // The failed commit was not acknowledged, so it may or may not have become durable.
        assert!(
            n == durable || n == durable + 1,
            "{context}: {n} is the last, {durable} was durable"
        );
    }
}

#[test]
fn failed_sync_stops_commits() {
    let dir = tempfile::tempdir().unwrap();
    {
        let engine = open(dir.path());
        engine.commit(&numbered(1), Durability::Durable).unwrap();
        engine.store().disk().faults.fail_syncs();
        let error = engine.commit(&numbered(2), Durability::Durable).unwrap_err();
        assert!(matches!(error, EngineError::Io { .. }), "{error}");
        let error = engine.commit(&numbered(2), Durability::Durable).unwrap_err();
        assert!(error.to_string().contains("failed sync"), "{error}");
    }
    assert!(check_numbered(&open(dir.path()), "after a failed sync") >= 1);
}

#[test]
fn reclaim_on_a_full_disk_leaves_the_engine_as_it_was() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    for n in 1..=30 {
        engine.commit(&numbered(n), Durability::Buffered).unwrap();
    }
    for writes in 0..30 {
        faults::fill_disk_of_next_file_after(writes);
        match engine.reclaim() {
            Err(EngineError::Io { what, source }) => {
                assert!(what.contains(NEW), "{what}");
                assert_eq!(source.kind(), ErrorKind::StorageFull, "{what}: {source}");
                assert!(!dir.path().join(NEW).exists(), "the copy is left");
                assert_eq!(
                    values::paths(dir.path()).unwrap(),
                    [engine.store().values().file.path()]
                );
            }
            // Either the space was sufficient, or it ran out only while redb closed the file. redb
            // hides that error, and reopening has repaired the file.
            Ok(_) => {
                assert!(writes > 5, "reclaim did not notice a full disk after {writes} writes")
            }
            Err(other) => panic!("full after {writes} writes: {other}"),
        }
        let next = 31 + u64::from(writes);
        engine.commit(&numbered(next), Durability::Buffered).unwrap();
        assert_eq!(check_numbered(&engine, "after reclaim"), next);
    }
    drop(engine);
    assert_eq!(check_numbered(&open(dir.path()), "reopened"), 60);
}

#[test]
fn reclaim_that_cannot_create_its_file_leaves_the_engine_as_it_was() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    engine.commit(&numbered(1), Durability::Buffered).unwrap();
    fs::create_dir(dir.path().join(NEW)).unwrap();
    let error = engine.reclaim().unwrap_err();
    assert!(error.to_string().contains(NEW), "{error}");
    engine.commit(&numbered(2), Durability::Durable).unwrap();
    fs::remove_dir(dir.path().join(NEW)).unwrap();
    engine.reclaim().unwrap();
    assert_eq!(check_numbered(&engine, "after reclaim"), 2);
}

#[test]
fn reclaim_keeps_to_its_rate() {
    let options = engine_conformance::options(&ABOUT, &[(RECLAIM_RATE.name, "16")]);
    let open = undisturbed(|dir: &Path| Redb::open(dir, &options).unwrap());
    engine_conformance::cases::reclaim_keeps_to_its_rate(open);
}

#[test]
fn unfinished_copy_is_removed_on_opening() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path()).commit(&numbered(1), Durability::Buffered).unwrap();
    fs::write(dir.path().join(NEW), "half a file").unwrap();
    let engine = open(dir.path());
    assert!(!dir.path().join(NEW).exists());
    assert_eq!(check_numbered(&engine, "reopened"), 1);
}

#[test]
fn second_opening_is_refused_also_after_reclaim() {
    let open = undisturbed(|dir: &Path| Redb::open(dir, &Options::defaults(&ABOUT)));
    engine_conformance::cases::second_opening_is_refused_also_after_reclaim(open);
}

#[test]
fn foreign_files_are_named() {
    let path = |dir: &Path| dir.join(DATA).display().to_string();

    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(DATA), "#!/bin/sh\necho not a database\n").unwrap();
    let error = error_of(dir.path());
    assert!(
        matches!(&error, EngineError::Corrupt { at, .. } if *at == path(dir.path())),
        "{error}"
    );

    let dir = tempfile::tempdir().unwrap();
    drop(redb::Database::create(dir.path().join(DATA)).unwrap());
    let error = error_of(dir.path());
    assert!(matches!(error, EngineError::Unusable(_)), "{error}");
    assert!(error.to_string().contains("another program"), "{error}");
    assert!(error.to_string().contains(&path(dir.path())), "{error}");

    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(DATA), "").unwrap();
    let error = error_of(dir.path());
    assert!(matches!(error, EngineError::Corrupt { .. }), "{error}");
    assert!(error.to_string().contains(&path(dir.path())), "{error}");

    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join(DATA)).unwrap();
    let error = error_of(dir.path());
    assert!(matches!(error, EngineError::Io { .. }), "{error}");
    assert!(error.to_string().contains(&path(dir.path())), "{error}");
}

#[test]
fn truncated_and_overwritten_files_are_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    {
        let engine = open(dir.path());
        for n in 1..=30 {
            engine.commit(&numbered(n), Durability::Durable).unwrap();
        }
    }
    let data = dir.path().join(DATA);
    let whole = fs::read(&data).unwrap();
    let name = data.display().to_string();
    let expect_corrupt = |what: &str| {
        let error = error_of(dir.path());
        assert!(
            matches!(&error, EngineError::Corrupt { at, .. } if *at == name),
            "{what}: {error:?}"
        );
    };
    for len in [9, 100, 320, 4_095, 4_096, 8_192, whole.len() / 2, whole.len() - 4_096] {
        fs::write(&data, &whole[..len]).unwrap();
        expect_corrupt(&format!("cut to {len} bytes"));
    }
    for (from, to) in [(9, 64), (64, 320), (9, 4_096)] {
        fs::write(&data, &whole).unwrap();
        let file = File::options().write(true).open(&data).unwrap();
        file.write_all_at(&vec![0xa5; to - from], from as u64).unwrap();
        expect_corrupt(&format!("bytes {from} to {to} overwritten"));
    }
}

/// A durable commit, or a commit that grows the file, waits until all earlier writes are on disk.
#[test]
fn buffered_commits_leave_little_for_the_next_sync() {
    needs::require!(Slow);
    let dir = tempfile::tempdir().unwrap();
    let engine = Redb::open(dir.path(), &small()).unwrap();
    for n in 0..60_u8 {
        let mut batch = Batch::default();
        batch.put(Table::Key, vec![n], vec![7; 1_000_000]);
        for row in 0..480_u16 {
            batch.put(Table::Key, format!("{n:02} {row:03}"), vec![7; 1900]);
        }
        engine.commit(&batch, Durability::Buffered).unwrap();
        let store = engine.store();
        for waiting in
            [store.disk().write_back.dirty_bytes(), store.values().file.write_back.dirty_bytes()]
        {
            assert!(waiting < 16 << 20, "{waiting} bytes after {n} commits");
        }
    }
}

#[test]
fn a_file_has_what_was_written_last_whether_or_not_pages_are_gathered() {
    const PAGE: u64 = 4096;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(DATA);
    let file = File::options().read(true).write(true).create_new(true).open(&path).unwrap();
    let (disk, state) = Disk::new(file, &path).unwrap();
    let mut rng = Rng::new(1);
    let mut written: Vec<u8> = Vec::new();
    let mut step = |written: &mut Vec<u8>| {
        if written.is_empty() || rng.one_in(50) {
            let pages = 20 + rng.below(20);
            disk.set_len(pages * PAGE).unwrap();
            written.resize((pages * PAGE) as usize, 0);
        }
        // Like redb's pages, each write is aligned to its own length.
        let bytes = PAGE << rng.below(4);
        let offset = rng.below(written.len() as u64 / bytes) * bytes;
        let place = offset as usize..(offset + bytes) as usize;
        if rng.one_in(10) {
            let mut read = vec![1; place.len()];
            disk.read(offset, &mut read).unwrap();
            assert!(read == written[place]);
        } else {
            let page = rng.bytes(place.len());
            disk.write(offset, &page).unwrap();
            written[place].copy_from_slice(&page);
        }
        if rng.one_in(100) {
            disk.sync_data().unwrap();
            assert!(fs::read(&path).unwrap() == *written);
        }
    };
    for _ in 0..30 {
        state.in_runs(|| (0..100).for_each(|_| step(&mut written))).1.unwrap();
        (0..10).for_each(|_| step(&mut written));
        assert!(fs::read(&path).unwrap() == written);
    }
}

#[test]
fn live_bytes_are_exact_and_kept() {
    let dir = tempfile::tempdir().unwrap();
    let count = |engine: &Redb| {
        let view = engine.view().unwrap();
        let mut bytes = 0;
        for table in Table::ALL {
            view.scan(table, Bound::Unbounded, Bound::Unbounded, &mut |key, value| {
                bytes += (key.len() + value.len() + 8) as u64;
                ControlFlow::Continue(())
            })
            .unwrap();
        }
        bytes
    };
    let mut n = 0;
    for _ in 0..5 {
        let engine = open(dir.path());
        assert_eq!(engine.store().live_bytes(), count(&engine));
        for _ in 0..30 {
            n += 1;
            engine.commit(&numbered(n), Durability::Buffered).unwrap();
            assert_eq!(engine.store().live_bytes(), count(&engine));
        }
        engine.reclaim().unwrap();
        assert_eq!(engine.store().live_bytes(), count(&engine));
    }
}

#[test]
fn reads_that_miss_a_full_cache_write_no_pages() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Redb::open(dir.path(), &small()).unwrap();
    let mut batch = Batch::default();
    (0..3000_u16)
        .for_each(|n| batch.put(Table::Key, n.to_be_bytes().to_vec(), vec![n as u8; 1000]));
    engine.commit(&batch, Durability::Buffered).unwrap();
    let has_all = |engine: &Redb| {
        (0..3000_u16).all(|n| long_values::get(engine, &n.to_be_bytes())[..] == [n as u8; 1000])
    };
    engine.store().disk().faults.record();
    assert!(has_all(&engine));
    assert_eq!(engine.store().disk().faults.recorded(), 0);
    engine.commit(&Batch::default(), Durability::Durable).unwrap();
    assert!(engine.store().disk().faults.recorded() > 50, "few pages were dirty");
    drop(engine);
    assert!(has_all(&open(dir.path())));
}
