//! Tests that a scrub finds damage below the file system, while the page cache still holds the
//! intact bytes. A write to the file itself would change the cached pages too.

use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use engine_api::{
    Batch, Durability, Engine, EngineError, EngineExt, Options, Table, scan_in_slices,
};
use engine_conformance::Rng;
use engine_shared::refresh::refresh;
use quorate_proto::etcdserverpb as pb;
use quorate_storage::disk::{Disk, OpenMode, OsDisk};
use quorate_storage::snap_dir::SnapDir;
use quorate_storage::wal;

use super::faults;
use super::scrub::{FOUND, scrubbed};
use crate::kit::process::{Setup, runtime, snapshot_files};
use crate::kit::tmpfs::Tmpfs;

/// The rows of a filled engine. Linux caches its files in folios of up to 2 MiB.
const ROWS: u64 = 2000;
/// The rows that are damaged, in the middle of the data. `redb` keeps them in different files.
const LARGE_ROW: u64 = 1000;
const SMALL_ROW: u64 = 1050;

#[derive(Clone, Copy, Debug)]
enum Kind {
    Ext4,
    Xfs,
}

/// Runs `test` with each kind of file system, mounted at the data directory of a member.
fn on_each_file_system(test: impl Fn(Kind, &Tmpfs, &mut Setup)) {
    for kind in [Kind::Ext4, Kind::Xfs] {
        let mut setup = Setup::new(&[]);
        let disk = match kind {
            Kind::Ext4 => Tmpfs::mount_ext(&setup.data, 800, "ext4", &[]),
            Kind::Xfs => Tmpfs::mount_xfs(&setup.data, 800),
        };
        if let Some(disk) = disk {
            test(kind, &disk, &mut setup);
        }
    }
}

/// Bytes that do not compress, and occur in no other row.
fn value(row: u64) -> Vec<u8> {
    Rng::new(row).bytes(if row.is_multiple_of(100) { 600_000 } else { 100 })
}

fn puts(rows: Range<u64>) -> Batch {
    let mut batch = Batch::default();
    for row in rows {
        batch.put(Table::Key, [&row.to_be_bytes()[..], b"_", &[0; 8]].concat(), value(row));
    }
    batch
}

/// Flips a bit on the device in each copy of the row's value. The search reads the files, which
/// leaves them in the page cache.
fn damage(disk: &Tmpfs, files: &[PathBuf], row: u64) {
    faults::at_each(files, &value(row)[40..60], |path, at| disk.flip_on_device(path, at as u64));
}

fn unpaced(_: u64) -> ControlFlow<()> {
    ControlFlow::Continue(())
}

/// What happened to an engine between its commits and the damage. Each leaves other folios in the
/// page cache.
#[derive(Clone, Copy, PartialEq, Debug)]
enum History {
    Written,
    Defragmented,
    Scrubbed,
    Reopened,
}

fn open(name: &str, dir: &Path) -> Result<Arc<dyn Engine>, EngineError> {
    let built_in = engine_built_in::find(name).unwrap();
    built_in.open(dir, &Options::defaults(built_in.about))
}

/// Returns a filled engine whose rows have all been read.
fn filled(name: &str, dir: &Path, history: History) -> Arc<dyn Engine> {
    let mut engine = open(name, dir).unwrap();
    engine.commit(&puts(0..ROWS), Durability::Durable).unwrap();
    if history != History::Written {
        engine.reclaim_alone().unwrap();
    }
    match history {
        History::Written | History::Defragmented => {}
        History::Scrubbed => engine.scrub(&mut unpaced).unwrap(),
        History::Reopened => {
            drop(engine);
            engine = open(name, dir).unwrap();
        }
    }
    scan_in_slices(&*engine, &mut unpaced).unwrap();
    engine
}

fn the_first_scrub_finds_a_damaged_row(name: &str, histories: &[History]) {
    on_each_file_system(|kind, disk, setup| {
        let dir = setup.data.join(name);
        let mut missed = Vec::new();
        for history in histories {
            for row in [LARGE_ROW, SMALL_ROW] {
                let engine = filled(name, &dir, *history);
                damage(disk, &faults::files_in(&dir), row);
                match engine.scrub(&mut unpaced) {
                    Err(EngineError::Corrupt { .. }) => {}
                    other => missed.push((history, row, other)),
                }
                drop(engine);
                std::fs::remove_dir_all(&dir).unwrap();
            }
        }
        assert!(missed.is_empty(), "{kind:?}: {missed:?}");
    });
}

const HISTORIES: [History; 4] =
    [History::Written, History::Defragmented, History::Scrubbed, History::Reopened];

#[test]
fn bbolt_finds_a_damaged_row() {
    needs::require!(Slow);
    the_first_scrub_finds_a_damaged_row("bbolt", &HISTORIES);
}

#[test]
fn redb_finds_a_damaged_row() {
    needs::require!(Slow);
    the_first_scrub_finds_a_damaged_row("redb", &HISTORIES);
}

#[test]
fn lmdb_finds_a_damaged_row() {
    needs::require!(Slow);
    the_first_scrub_finds_a_damaged_row("lmdb", &HISTORIES);
}

#[test]
fn fjall_finds_a_damaged_row_in_a_table() {
    needs::require!(Slow);
    the_first_scrub_finds_a_damaged_row("fjall", &HISTORIES[1..]);
}

#[test]
fn fjall_finds_a_damaged_journal_only_when_it_opens() {
    needs::require!(Slow);
    on_each_file_system(|kind, disk, setup| {
        let dir = setup.data.join("fjall");
        let engine = open("fjall", &dir).unwrap();
        engine.commit(&puts(SMALL_ROW..SMALL_ROW + 1), Durability::Durable).unwrap();
        damage(disk, &faults::files_in(&dir), SMALL_ROW);
        engine.scrub(&mut unpaced).unwrap();
        drop(engine);
        // A reboot would empty the page cache.
        for path in faults::files_in(&dir) {
            OsDisk.open(&path, OpenMode::Read).unwrap().forget();
        }
        let error = open("fjall", &dir).err();
        assert!(matches!(error, Some(EngineError::Corrupt { .. })), "{kind:?}: {error:?}");
    });
}

/// A buffered commit leaves folios dirty, and Linux evicts no such folio.
#[test]
fn a_refresh_reloads_the_neighbours_of_a_dirty_page() {
    needs::require!(Slow);
    on_each_file_system(|kind, disk, setup| {
        let path = setup.data.join("file");
        let file = OsDisk.open(&path, OpenMode::WriteOrCreate).unwrap();
        file.write_at(&vec![0; 2 << 20], 0).unwrap();
        disk.flip_on_device(&path, 8192);
        file.write_at(b"dirty", 0).unwrap();
        let read = || std::fs::read(&path).unwrap()[8192];
        assert!(refresh(&path, &mut unpaced).is_continue());
        let refreshed = read();
        // Some kernels write the whole folio back, which undoes the damage.
        file.sync_all().unwrap();
        file.forget();
        assert_eq!(refreshed, read(), "{kind:?}");
    });
}

#[test]
fn bbolt_finds_a_damaged_meta_page() {
    needs::require!(Slow);
    on_each_file_system(|kind, disk, setup| {
        for history in HISTORIES {
            let dir = setup.data.join(format!("{history:?}"));
            let engine = filled("bbolt", &dir, history);
            // Either page may be the newer one. The byte is in its transaction ID.
            [64, 4096 + 64].into_iter().for_each(|at| disk.flip_on_device(&dir.join("db"), at));
            let found = format!("{:?}", engine.scrub(&mut unpaced));
            assert!(found.contains("meta page"), "{kind:?}, {history:?}: {found}");
        }
    });
}

fn a_member_finds_a_damaged_value(name: &str, flags: &[&str]) {
    on_each_file_system(|kind, disk, setup| {
        setup.args = vec![format!("--engine={name}"), "--scrub-interval=100ms".into()];
        setup.args.extend(flags.iter().map(ToString::to_string));
        let mut daemon = setup.start();
        runtime().block_on(async {
            let mut client = daemon.client();
            for row in (0..ROWS).step_by(100) {
                client.put(&row.to_string(), value(row)).await.unwrap();
            }
            client.maintenance.defragment(pb::DefragmentRequest {}).await.unwrap();
        });
        // This scrub has mapped all pages of `lmdb`.
        scrubbed(&daemon);
        assert_eq!(daemon.logged(FOUND), None);
        let home = engine_built_in::find(name).unwrap().home(&setup.data).unwrap();
        damage(disk, &faults::files_in(&home.dir), LARGE_ROW);
        assert_eq!(daemon.wait_logged(FOUND)["part"], "engine", "{name} on {kind:?}");
    });
}

#[test]
fn a_running_member_finds_a_damaged_value_after_a_defragmentation() {
    needs::require!(Slow);
    for name in ["bbolt", "redb", "lmdb", "fjall"] {
        a_member_finds_a_damaged_value(name, &[]);
    }
}

#[test]
fn lmdb_finds_a_damaged_value_under_locked_memory() {
    needs::require!(Slow);
    // SAFETY: the range is empty, so the call only checks the advice.
    if unsafe { libc::madvise(std::ptr::null_mut(), 0, libc::MADV_DONTNEED_LOCKED) } != 0 {
        return needs::forbidden("Linux releases locked pages only since 5.18");
    }
    a_member_finds_a_damaged_value("lmdb", &["--memory-mlock"]);
}

#[test]
fn damage_to_the_wal_and_to_a_snapshot_file_is_found() {
    needs::require!(Slow);
    on_each_file_system(|kind, disk, setup| {
        setup.args = vec!["--snapshot-count=5".into()];
        let mut daemon = setup.start();
        for row in (0..ROWS).step_by(100) {
            runtime().block_on(async { daemon.client().put("k", value(row)).await.unwrap() });
        }
        daemon.wait_logged("saved snapshot to disk");
        daemon.stop();

        damage(disk, &faults::named(&setup.wal_dir(), "wal"), LARGE_ROW);
        let damaged = wal::scrub(&OsDisk, &setup.wal_dir(), None, &mut unpaced).unwrap();
        assert_eq!(damaged.len(), 1, "{kind:?}: {damaged:?}");

        let snapshots = SnapDir::at(Arc::new(OsDisk), &setup.member_dir().join("snap"));
        let file = snapshot_files(snapshots.dir()).pop().unwrap();
        disk.flip_on_device(&file, std::fs::read(&file).unwrap().len() as u64 / 2);
        let damaged = snapshots.scrub(None, &mut unpaced).unwrap();
        assert_eq!(damaged.len(), 1, "{kind:?}: {damaged:?}");
    });
}

#[test]
fn damage_to_a_received_database_is_found() {
    needs::require!(Slow);
    on_each_file_system(|kind, disk, setup| {
        let snapshots = SnapDir::open(Arc::new(OsDisk), &setup.data.join("snap")).unwrap();
        let mut receiver = snapshots.receive_db(7).unwrap();
        receiver.write(&value(LARGE_ROW)).unwrap();
        damage(disk, &[receiver.finish().unwrap()], LARGE_ROW);
        assert!(snapshots.scrub_db(7, &mut unpaced).unwrap().is_some(), "{kind:?}");
    });
}
