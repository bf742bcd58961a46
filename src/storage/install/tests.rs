use std::io;
use std::ops::{Bound, ControlFlow};
use std::sync::atomic::{AtomicUsize, Ordering};

use engine_api::{EngineExt, Table};
use parking_lot::Mutex;
use quorate_config::{LogFormat, LogLevel};
use quorate_core::apply::StoredState;
use quorate_core::bbolt::{
    BucketSource, ExportTarget, PAGE_BYTES, Pairs, write_compact, write_tables,
};
use quorate_core::cluster::membership::{MemberRecord, Membership};
use quorate_core::cluster::storage_version::STORAGE_VERSION;
use quorate_core::meta::CONSISTENT_INDEX;
use quorate_core::snap::V2Membership;
use quorate_core::types::{ClusterId, MemberId};
use quorate_telemetry::logging::{Line, Logger, Sink};

use super::*;
use crate::disk::{Disk, DiskFile, OpenMode, OsDisk};
use crate::test_support::{installer, open_redb, version};

/// A disk on which directory operations fail after a given count, as if the power had failed.
#[derive(Debug)]
struct Halting(AtomicUsize);

impl Halting {
    fn spend_step(&self) -> io::Result<()> {
        let left = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1));
        left.map(|_| ()).map_err(|_| io::Error::other("the power has failed"))
    }
}

impl Disk for Halting {
    fn open(&self, path: &Path, how: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        OsDisk.open(path, how)
    }
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        OsDisk.create_dir_all(path)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        OsDisk.list(dir)
    }
    fn exists(&self, path: &Path) -> io::Result<bool> {
        OsDisk.exists(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.spend_step()?;
        OsDisk.rename(from, to)
    }
    fn remove_file(&self, path: &Path) -> io::Result<()> {
        OsDisk.remove_file(path)
    }
    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.spend_step()?;
        OsDisk.remove_dir_all(path)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.spend_step()?;
        OsDisk.sync_dir(dir)
    }
}

pub(super) fn member(id: u64, is_learner: bool) -> MemberRecord {
    let peer_urls = vec![format!("http://127.0.0.1:{id}")];
    MemberRecord { id, peer_urls, is_learner, ..MemberRecord::default() }
}

/// An engine's content at `index`.
pub(super) fn content(
    index: u64,
    members: &[MemberRecord],
    meta: &[(&'static [u8], &'static str)],
) -> Batch {
    let mut batch = Batch::default();
    batch.put(Table::Meta, CONSISTENT_INDEX, index.to_be_bytes().to_vec());
    for (key, value) in meta {
        batch.put(Table::Meta, *key, *value);
    }
    for member in members {
        let json = serde_json::to_vec(member).unwrap();
        batch.put(Table::Members, MemberId(member.id).to_string(), json);
    }
    for n in 0..25_000u64 {
        batch.put(Table::Key, n.to_be_bytes().to_vec(), index.to_string());
    }
    batch
}

/// Stores a database with the content of `batch` as if it had been received for the snapshot at
/// `index`.
fn receive(dir: &Path, index: u64, batch: &Batch) {
    let engine = engine_memory::Memory::new();
    engine.commit(batch, Durability::Buffered).unwrap();
    let snaps = SnapDir::open(Arc::new(OsDisk), &dir.join("snap")).unwrap();
    let mut receiver = snaps.receive_db(index).unwrap();
    write_tables(&*engine.view().unwrap(), ExportTarget::Member, &mut receiver).unwrap();
    receiver.finish().unwrap();
}

pub(super) fn snapshot(
    index: u64,
    voters: &[u64],
    v2_members: &[MemberRecord],
) -> raftpb::Snapshot {
    let mut membership = Membership::new(ClusterId(0), MemberId(0), 1);
    membership.restore(v2_members.to_vec(), [MemberId(9)]);
    let conf_state = raftpb::ConfState { voters: voters.to_vec(), ..Default::default() };
    raftpb::Snapshot {
        data: V2Membership::from(&membership).to_v2_store().into(),
        metadata: Some(raftpb::SnapshotMetadata { conf_state: Some(conf_state), index, term: 4 }),
    }
}

pub(super) fn stored(engine: &dyn Engine) -> StoredState {
    let blank = Membership::new(ClusterId(0), MemberId(0), 1);
    StoredState::read(&*engine.view().unwrap(), blank).unwrap()
}

/// The longest of these names exceed bbolt's key size limit.
#[test]
fn a_name_of_any_length_comes_with_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let mut sent = content(9, &[member(1, false)], &[]);
    let names = [1, 1024, 32_768, 40_000, 70_000].map(|length| "n".repeat(length));
    for name in &names {
        sent.put(Table::AuthUsers, name.clone(), name.len().to_string());
    }
    receive(dir.path(), 9, &sent);
    let installer = installer(Arc::new(OsDisk), dir.path(), true);
    let engine = installer.install(&snapshot(9, &[1], &[])).unwrap().engine;
    let mut found = Vec::new();
    let view = engine.view().unwrap();
    view.scan(Table::AuthUsers, Bound::Unbounded, Bound::Unbounded, &mut |key, value| {
        assert_eq!(value, key.len().to_string().as_bytes());
        found.push(key.to_vec());
        ControlFlow::Continue(())
    })
    .unwrap();
    assert_eq!(found, names.map(String::into_bytes));
}

#[test]
fn a_snapshot_replaces_the_target_of_a_symlinked_db() {
    let [dir, elsewhere] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let home = Home { dir: dir.path().join("snap"), file: Some(engine_bbolt::DATA) };
    receive(dir.path(), 9, &content(9, &[member(1, false)], &[]));
    std::os::unix::fs::symlink(elsewhere.path().join("etcd.db"), home.path()).unwrap();
    let snaps = SnapDir::open(Arc::new(OsDisk), &home.dir).unwrap();
    let options = engine_api::Options::defaults(&engine_bbolt::ABOUT);
    let open: OpenEngine =
        Arc::new(move |dir| Ok(Arc::new(engine_bbolt::Bbolt::open(dir, &options)?)));
    let installer = Installer::new(Arc::new(OsDisk), snaps, Some(home.clone()), open, version());
    let _old = installer.open().unwrap();
    let new = installer.install(&snapshot(9, &[1], &[])).unwrap().engine;
    assert_eq!(stored(&*new).applied.0, 9);
    assert!(home.path().is_symlink() && home.installing().starts_with(&elsewhere));
    let mut names = OsDisk.list(elsewhere.path()).unwrap();
    names.sort();
    assert_eq!(names, ["etcd.db", "etcd.db.tmp.checksums"]);
    assert!(new.has_checksums());
}

#[test]
fn a_crash_at_any_step_leaves_the_old_engine_or_the_new_one() {
    needs::require!(Slow);
    let mut seen = Vec::new();
    for halt in 0.. {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        receive(dir, 9, &content(9, &[member(1, false)], &[]));
        let engine = open_redb()(&dir.join("engine-redb")).unwrap();
        engine.commit(&content(3, &[member(1, false)], &[]), Durability::Durable).unwrap();
        drop(engine);
        // Simulate the leftovers of an earlier attempt.
        std::fs::create_dir(dir.join("engine-redb.installing")).unwrap();
        std::fs::write(dir.join("engine-redb.installing/data.redb"), "half").unwrap();

        let halting = Arc::new(Halting(AtomicUsize::new(halt)));
        let received = snapshot(9, &[1], &[]);
        let installed = installer(halting, dir, true).install(&received);
        let done = installed.is_ok();
        if let Ok(Installed { engine, .. }) = installed {
            assert_eq!(stored(&*engine).applied.0, 9);
        }
        let installer = installer(Arc::new(OsDisk), dir, true);
        installer.clean().unwrap();
        let engine = installer.open().unwrap();
        let applied = stored(&*engine).applied.0;
        seen.push(applied);
        drop(engine);
        let engine = match applied {
            3 => installer.install(&received).unwrap().engine,
            _ => installer.open().unwrap(),
        };
        assert_eq!(stored(&*engine).applied.0, 9, "halted after {halt}");
        let view = engine.view().unwrap();
        let last = view.last(Table::Key).unwrap().unwrap();
        assert_eq!(last, (24_999u64.to_be_bytes().to_vec().into(), "9".into()));
        let mut names = OsDisk.list(dir).unwrap();
        names.retain(|name| name.starts_with("engine"));
        assert_eq!(names, ["engine-redb"], "halted after {halt}");
        if done {
            break;
        }
    }
    assert!(seen.is_sorted() && seen.len() > 5, "{seen:?}");
    assert!(seen.contains(&3) && seen.contains(&9), "{seen:?}");
}

#[test]
fn a_crash_at_any_step_leaves_the_file_of_an_engine_that_shares_its_directory() {
    needs::require!(Slow);
    let mut seen = Vec::new();
    for halt in 0.. {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let home = Home { dir: dir.join("snap"), file: Some("db") };
        let installer = |disk: SharedDisk| {
            let snaps = SnapDir::open(disk.clone(), &home.dir).unwrap();
            let open: OpenEngine = Arc::new(|dir| {
                let options = engine_api::Options::defaults(&engine_bbolt::ABOUT);
                Ok(Arc::new(engine_bbolt::Bbolt::open(dir, &options)?))
            });
            Installer::new(disk, snaps, Some(home.clone()), open, version())
        };
        receive(dir, 9, &content(9, &[member(1, false)], &[]));
        let old = installer(Arc::new(OsDisk)).open().unwrap();
        old.commit(&content(3, &[member(1, false)], &[]), Durability::Durable).unwrap();

        let received = snapshot(9, &[1], &[]);
        let halting = Arc::new(Halting(AtomicUsize::new(halt)));
        let installed = installer(halting).install(&received);
        let done = installed.is_ok();
        // Readers of the old engine continue.
        assert_eq!(stored(&*old).applied.0, 3);
        drop((old, installed));
        engine_bbolt::verify(&home.path()).unwrap();
        let installer = installer(Arc::new(OsDisk));
        installer.clean().unwrap();
        let applied = stored(&*installer.open().unwrap()).applied.0;
        seen.push(applied);
        assert_eq!(installer.has_received(9).unwrap(), applied == 3, "halted after {halt}");
        if applied == 3 {
            assert_eq!(stored(&*installer.install(&received).unwrap().engine).applied.0, 9);
        }
        if done {
            break;
        }
    }
    assert!(seen.is_sorted() && seen.len() > 2, "{seen:?}");
    assert!(seen.contains(&3) && seen.contains(&9), "{seen:?}");
}

/// An installer for a directory with an engine at index 3, whose first new engine finds no space.
fn on_a_full_disk(disk: SharedDisk, dir: &Path) -> Installer {
    let engine = open_redb()(&dir.join("engine-redb")).unwrap();
    engine.commit(&content(3, &[member(1, false)], &[]), Durability::Durable).unwrap();
    let opened = AtomicUsize::new(0);
    let open: OpenEngine = Arc::new(move |dir| match opened.fetch_add(1, Ordering::Relaxed) {
        0 => Err(engine_shared::files::failed("write", dir, nix::errno::Errno::ENOSPC.into())),
        _ => open_redb()(dir),
    });
    installer(disk, dir, true).with_open_alone(open)
}

#[test]
fn on_a_full_disk_the_old_engine_gives_way_and_a_crash_loses_nothing() {
    needs::require!(Slow);
    let (received, mut seen) = (snapshot(9, &[1], &[]), Vec::new());
    for halt in 0.. {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        receive(dir, 9, &content(9, &[member(1, false)], &[]));
        let halting = Arc::new(Halting(AtomicUsize::new(halt)));
        let done = on_a_full_disk(halting, dir).install_alone(&received).is_ok();
        let installer = installer(Arc::new(OsDisk), dir, true);
        installer.clean().unwrap();
        assert_eq!(installer.missing().unwrap(), None, "halted after {halt}");
        seen.push(stored(&*installer.open().unwrap()).applied.0);
        assert!(installer.has_received(9).unwrap());
        if done {
            break;
        }
    }
    seen.dedup();
    assert_eq!(seen, [3, 0, 9]);
}

#[test]
fn the_old_engine_does_not_give_way_to_a_database_that_cannot_replace_it() {
    for (found, is_changed) in [(8, false), (9, true)] {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        receive(dir, 9, &content(found, &[member(1, false)], &[]));
        let installer = on_a_full_disk(Arc::new(OsDisk), dir);
        if is_changed {
            let path = installer.received(9).unwrap();
            let mut bytes = std::fs::read(&path).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            std::fs::write(path, bytes).unwrap();
        }
        let error = installer.install_alone(&snapshot(9, &[1], &[])).err().unwrap();
        assert!(!error.is_full(), "{error}");
        assert_eq!(stored(&*installer.open().unwrap()).applied.0, 3);
    }
}

#[test]
fn what_an_older_release_left_out_is_taken_from_the_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    // The database from etcd 3.4 has no term, still lists member 2 as a learner, and still lists
    // the removed member 9.
    let stale = [member(1, false), member(2, true), member(9, false)];
    receive(dir, 9, &content(9, &stale, &[]));
    let installer = installer(Arc::new(OsDisk), dir, false);
    let v2_members = [member(1, false), member(2, false)];
    let engine = installer.install(&snapshot(9, &[2, 1], &v2_members)).unwrap().engine;
    let found = stored(&*engine);
    assert_eq!(found.term.0, 4);
    assert_eq!(found.members.conf_state().voters, [1, 2]);
    assert_eq!(found.members.removed().collect::<Vec<_>>(), [MemberId(9)]);
    // Neither the database nor the snapshot has the peer URLs of member 5.
    let error = installer.install(&snapshot(9, &[1, 5], &[])).err().unwrap();
    assert!(matches!(error, InstallError::Members { .. }), "{error}");
    assert!(error.to_string().contains("the cluster has member 5, but neither"), "{error}");
}

/// A log sink that collects the logged lines.
#[derive(Clone, Default)]
struct Lines(Arc<Mutex<Vec<String>>>);

impl Sink for Lines {
    fn write(&self, line: &Line<'_>) -> io::Result<()> {
        self.0.lock().push(line.text.to_owned());
        Ok(())
    }
}

#[test]
fn buckets_that_are_not_etcds_are_left_out_with_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let json = serde_json::to_vec(&member(1, false)).unwrap();
    let index = 9_u64.to_be_bytes();
    let pairs = |name: &'static str, pairs| Pairs { name: name.as_bytes(), pairs };
    let members = [(&b"1"[..], &json[..])];
    let meta = [(CONSISTENT_INDEX, &index[..])];
    let mine = [(&b"key"[..], &b"value"[..])];
    let buckets = [pairs("members", &members), pairs("meta", &meta), pairs("mine", &mine)];
    let snaps = SnapDir::open(Arc::new(OsDisk), &dir.join("snap")).unwrap();
    let mut receiver = snaps.receive_db(9).unwrap();
    let sources = [0, 1, 2].map(|at| &buckets[at] as &dyn BucketSource);
    write_compact(&mut receiver, &sources, PAGE_BYTES).unwrap();
    receiver.finish().unwrap();

    let lines = Lines::default();
    let sinks: Vec<Box<dyn Sink>> = vec![Box::new(lines.clone())];
    let logger = Logger::new(LogLevel::Info, LogFormat::Json, false, sinks);
    let installed = tracing::subscriber::with_default(logger, || {
        installer(Arc::new(OsDisk), dir, true).install(&snapshot(9, &[1], &[]))
    });
    assert_eq!(stored(&*installed.unwrap().engine).applied.0, 9);
    let lines = lines.0.lock();
    assert_eq!(lines.len(), 1, "{lines:?}");
    assert!(lines[0].contains("\"level\":\"warn\""), "{lines:?}");
    assert!(lines[0].contains("\"buckets\":[\"mine\"]"), "{lines:?}");
}

#[test]
fn a_database_that_cannot_stand_for_the_snapshot_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let installer = installer(Arc::new(OsDisk), dir, true);
    let refused = |index, voters: &[u64]| {
        let error = installer.install(&snapshot(index, voters, &[])).err().unwrap();
        assert!(!dir.join("engine-redb").exists());
        error.to_string()
    };
    assert!(refused(8, &[1]).ends_with(
        "0000000000000008.snap.db is missing, although a snapshot at index 8 says that it was \
         received"
    ));
    receive(dir, 10, &content(9, &[member(1, false)], &[]));
    let text = refused(10, &[1]);
    assert!(text.ends_with(" index 9) does not match with snapshot (index 10)"), "{text}");
    receive(dir, 11, &content(11, &[member(1, false)], &[(STORAGE_VERSION, "3.8.0")]));
    let text = refused(11, &[1]);
    assert!(text.ends_with("storage version \"3.8.0\", newer than this server's 3.7"), "{text}");
    let snaps = SnapDir::open(Arc::new(OsDisk), &dir.join("snap")).unwrap();
    let mut receiver = snaps.receive_db(12).unwrap();
    receiver.write(&[7; 8192]).unwrap();
    receiver.finish().unwrap();
    let text = refused(12, &[1]);
    assert!(text.ends_with("not a bbolt file: no valid meta page"), "{text}");
}

#[test]
fn a_database_that_has_changed_since_its_transfer_is_refused() {
    for (persistent, is_bbolt) in [(true, false), (true, true), (false, false)] {
        let dir = tempfile::tempdir().unwrap();
        let mut installer = installer(Arc::new(OsDisk), dir.path(), persistent);
        if is_bbolt {
            installer.home = engine_built_in::etcds().unwrap().home_in(dir.path());
        }
        receive(dir.path(), 9, &content(9, &[member(1, false)], &[(b"note", "a value")]));
        let path = dir.path().join("snap").join(quorate_core::snap::db_name(9));
        let mut bytes = std::fs::read(&path).unwrap();
        let at = bytes.windows(7).position(|window| window == b"a value").unwrap();
        bytes[at] ^= 1;
        std::fs::write(&path, bytes).unwrap();
        let error = installer.install(&snapshot(9, &[1], &[])).err().unwrap();
        assert!(matches!(error, InstallError::Database { source: BboltError::Changed, .. }));
        assert!(!dir.path().join("engine-redb").exists());
    }
}
