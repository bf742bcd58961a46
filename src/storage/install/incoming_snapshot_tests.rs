//! Tests transfers and their installs, with every engine.

use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow};
use std::process::{Command, Stdio};

use engine_api::{EngineExt, Options, Table};
use engine_built_in::BuiltIn;
use engine_powerloss::{Metadata, Rng, mark, trace};
use prost::Message as _;
use quorate_core::bbolt::{ExportTarget, write_tables, write_tables_head_last};
use quorate_core::mvcc::Store;
use quorate_core::mvcc::encoding::revision_key;
use quorate_core::space::disk_space::Space;
use quorate_core::types::Revision;
use quorate_proto::mvccpb::KeyValue;

use super::tests::{content, member, snapshot, stored};
use super::*;
use crate::disk::{Disk, MemDisk, OsDisk};
use crate::outgoing::Form;
use crate::test_support::version;

const FORMS: [Form; 2] = [Form::File, Form::HeadLast];
const ROWS: i64 = 120;

fn durable_engines() -> impl Iterator<Item = &'static BuiltIn> {
    engine_built_in::ALL.iter().copied().filter(|engine| engine.dir(Path::new("")).is_some())
}

fn installer(engine: &'static BuiltIn, dir: &Path) -> Installer {
    let snaps = SnapDir::open(Arc::new(OsDisk), &dir.join("snap")).unwrap();
    let options = Options::defaults(engine.about);
    let alone = options.clone().alone();
    let open: OpenEngine = Arc::new(move |dir| engine.open(dir, &options));
    Installer::new(Arc::new(OsDisk), snaps, engine.home_in(dir), open, version())
        .with_open_alone(Arc::new(move |dir| engine.open(dir, &alone)))
}

/// A store at `index`, whose values tell it from others of the same size.
fn store(index: u64) -> Batch {
    let mut batch = content(index, &[member(1, false)], &[]);
    batch.ops.retain(|op| !matches!(op, engine_api::Op::Put { table: Table::Key, .. }));
    for revision in 2..2 + ROWS {
        let row = KeyValue {
            key: format!("key {}", revision % 50).into(),
            create_revision: 2 + (revision - 2) % 50,
            mod_revision: revision,
            version: 1 + (revision - 2) / 50,
            value: vec![index as u8; revision as usize * 50].into(),
            lease: revision % 3,
        };
        batch.put(Table::Key, revision_key(Revision::main(revision), false), row.encode_to_vec());
    }
    batch
}

fn sent(index: u64, form: Form) -> Vec<u8> {
    let (engine, mut bytes) = (engine_memory::Memory::new(), Vec::new());
    engine.commit(&store(index), Durability::Buffered).unwrap();
    let view = engine.view().unwrap();
    match form {
        Form::HeadLast => write_tables_head_last(&*view, ExportTarget::Member, &mut bytes).unwrap(),
        _ => drop(write_tables(&*view, ExportTarget::Member, &mut bytes).unwrap()),
    }
    bytes
}

fn receive(
    installer: &Installer,
    index: u64,
    form: Form,
    bytes: &[u8],
) -> Result<(), InstallError> {
    let mut transfer = installer.receive(&snapshot(index, &[1], &[]), form)?;
    bytes.chunks(100_000).try_for_each(|chunk| transfer.write(chunk))?;
    transfer.finish().map(drop)
}

/// Returns the index of the engine, which must have all rows of that index and no others.
fn state_of(engine: &dyn Engine) -> u64 {
    let (index, mut rows) = (stored(engine).applied.0, Batch::default());
    let visit = &mut |key: &[u8], value: &[u8]| {
        rows.put(Table::Key, key.to_vec(), value.to_vec());
        ControlFlow::Continue(())
    };
    engine.view().unwrap().scan(Table::Key, Bound::Unbounded, Bound::Unbounded, visit).unwrap();
    assert!(rows.len() == ROWS as usize && store(index).ops.ends_with(&rows.ops), "at {index}");
    index
}

fn with_old_engine(engine: &'static BuiltIn) -> (tempfile::TempDir, Installer) {
    let dir = tempfile::tempdir().unwrap();
    let installer = installer(engine, dir.path());
    installer.open().unwrap().commit(&store(3), Durability::Durable).unwrap();
    (dir, installer)
}

/// The names in `dir` and in its snapshot directory.
fn names(dir: &Path) -> Vec<String> {
    [dir.to_owned(), dir.join("snap")].iter().flat_map(|dir| OsDisk.list(dir).unwrap()).collect()
}

#[test]
fn a_stream_needs_no_second_copy_and_brings_its_index_and_checksums() {
    for engine in durable_engines() {
        let (dir, installer) = with_old_engine(engine);
        // Two files of one size have equal meta pages.
        for index in [9, 10] {
            receive(&installer, index, Form::HeadLast, &sent(index, Form::HeadLast)).unwrap();
            assert!(installer.has_received(index).unwrap());
            let installed = installer.install(&snapshot(index, &[1], &[])).unwrap();
            assert_eq!(
                (state_of(&*installed.engine), stored(&*installed.engine).term.0),
                (index, 4)
            );
            assert!(installed.engine.has_checksums() && !installer.has_received(index).unwrap());
            let built = installed.store.unwrap();
            let read = Store::restore(&*installed.engine.view().unwrap()).unwrap();
            assert_eq!(built.attached, read.attached);
            let [built, read] = [&built, &read].map(|it| it.store.now());
            assert_eq!((built.revision(), built.live_keys()), (read.revision(), 50));
            assert_eq!(built.find(b"key 7", 60), read.find(b"key 7", 60));
        }
        assert_eq!(state_of(&*installer.open().unwrap()), 10, "{:?}", names(dir.path()));
    }
}

#[test]
fn a_file_becomes_the_engine_bbolt_without_a_copy() {
    use std::os::unix::fs::MetadataExt;
    let (_dir, installer) = with_old_engine(engine_built_in::etcds().unwrap());
    receive(&installer, 9, Form::File, &sent(9, Form::File)).unwrap();
    let inode = installer.received(9).unwrap().metadata().unwrap().ino();
    let engine = installer.install(&snapshot(9, &[1], &[])).unwrap().engine;
    assert_eq!(installer.home().unwrap().path().metadata().unwrap().ino(), inode);
    assert!(state_of(&*engine) == 9 && engine.has_checksums());
}

#[test]
fn an_engine_in_memory_keeps_a_stream_as_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let installer = installer(engine_built_in::find("memory").unwrap(), dir.path());
    for index in [9, 12] {
        receive(&installer, index, Form::HeadLast, &sent(index, Form::HeadLast)).unwrap();
    }
    installer.discard_all_at(9, 9).unwrap();
    assert!(std::fs::read(installer.received(9).unwrap()).unwrap() == sent(9, Form::File));
    assert_eq!(state_of(&*installer.install(&snapshot(9, &[1], &[])).unwrap().engine), 9);
    assert!(!installer.has_received(12).unwrap());
}

#[test]
fn a_stream_that_is_cut_damaged_behind_or_refused_changes_nothing() {
    let whole = sent(9, Form::HeadLast);
    let mut damaged = whole.clone();
    damaged[whole.len() / 2] ^= 1;
    for engine in durable_engines() {
        let (dir, installer) = with_old_engine(engine);
        let before = names(dir.path());
        for (index, bytes) in [(9, &whole[..whole.len() - 1]), (9, &damaged), (10, &whole)] {
            let error = receive(&installer, index, Form::HeadLast, bytes).unwrap_err();
            assert!(!error.is_of_the_disk(), "{error}");
            assert_eq!(names(dir.path()), before);
        }
        receive(&installer, 9, Form::HeadLast, &whole).unwrap();
        installer.discard(9).unwrap();
        assert_eq!((names(dir.path()), state_of(&*installer.open().unwrap())), (before, 3));
    }
}

#[test]
fn an_install_removes_older_engines_and_admits_none_afterwards() {
    let (_dir, installer) = with_old_engine(engine_built_in::DEFAULT);
    let arrives = |index| {
        receive(&installer, index, Form::HeadLast, &sent(index, Form::HeadLast)).unwrap();
        installer.has_received(index).unwrap()
    };
    assert_eq!([8, 9, 9, 11].map(arrives), [true; 4]);
    assert_eq!(state_of(&*installer.install(&snapshot(9, &[1], &[])).unwrap().engine), 9);
    assert_eq!(
        [8, 9, 11].map(|index| installer.has_received(index).unwrap()),
        [false, false, true]
    );
    assert_eq!([9, 10].map(arrives), [false, true]);
    installer.forget_received().unwrap();
    assert!(installer.received_engines().unwrap().is_empty() && arrives(9));
}

#[test]
fn a_file_is_refused_unless_its_engine_fits_in_place_of_the_old_one() {
    let (disk, dir) = (MemDisk::new(), Path::new("/member"));
    let snaps = SnapDir::open(Arc::new(disk.clone()), &dir.join("snap")).unwrap();
    let open: OpenEngine = Arc::new(|_| Ok(Arc::new(engine_memory::Memory::new())));
    let home = Some(Home::own(dir.join("engine")));
    let installer = Installer::new(Arc::new(disk.clone()), snaps, home, open, version());
    let mut transfer = installer.receive(&snapshot(9, &[1], &[]), Form::File).unwrap();
    transfer.write(&sent(9, Form::File)).unwrap();
    disk.report_space(Some(Space { free: 100_000, size: 1 << 30, ..Space::default() }));
    let error = transfer.check_room(100_000).unwrap_err().to_string();
    assert!(
        error.starts_with("the snapshot needs 1 MiB of disk space, and this member lacks 1 MiB"),
        "{error}"
    );
    transfer.check_room(1 << 20).unwrap();
}

#[test]
fn an_engine_that_compresses_needs_less_room() {
    let mut needs = Vec::new();
    for compresses in [false, true] {
        let (disk, dir) = (MemDisk::new(), Path::new("/member"));
        let snaps = SnapDir::open(Arc::new(disk.clone()), &dir.join("snap")).unwrap();
        let open: OpenEngine = Arc::new(|_| Ok(Arc::new(engine_memory::Memory::new())));
        let home = Some(Home::own(dir.join("engine")));
        let installer = Installer::new(Arc::new(disk.clone()), snaps, home, open, version())
            .with_compression(move || compresses);
        let streams = [None, Some(10), Some(70)].map(|stored| installer.stream_bytes(100, stored));
        assert_eq!(streams, [100, if compresses { 20 } else { 100 }, 100]);
        let mut transfer = installer.receive(&snapshot(9, &[1], &[]), Form::File).unwrap();
        transfer.write(&sent(9, Form::File)).unwrap();
        disk.report_space(Some(Space { free: 0, size: 1 << 30, ..Space::default() }));
        let Err(InstallError::NoRoom { needed, .. }) = transfer.check_room(0) else {
            panic!("a full disk has room");
        };
        needs.push(needed);
    }
    assert!(needs[1] < needs[0] * 3 / 4, "{needs:?}");
}

/// Marks the point from which the WAL may have recorded the snapshot.
const RECEIVED: &[u8] = b"received";

/// The process whose power fails in the next test.
#[test]
#[ignore = "started by another test"]
fn traced_member() {
    let Ok(case) = std::env::var("TRACED_MEMBER") else { return };
    let [engine, form, dir] = case.splitn(3, ' ').collect::<Vec<_>>()[..] else { panic!("{case}") };
    let form = FORMS.into_iter().find(|it| format!("{it:?}") == form).unwrap();
    let installer = installer(engine_built_in::find(engine).unwrap(), Path::new(dir));
    let old = installer.open().unwrap();
    receive(&installer, 8, form, &sent(8, form)).unwrap();
    installer.discard(8).unwrap();
    receive(&installer, 9, form, &sent(9, form)).unwrap();
    mark(RECEIVED);
    let new = installer.install(&snapshot(9, &[1], &[])).unwrap();
    drop((old, new));
}

#[test]
fn a_power_loss_at_any_step_leaves_the_old_state_or_the_new_one() {
    needs::require!(Slow);
    let mut random = Rng::new(1);
    for (engine, form) in durable_engines().flat_map(|engine| FORMS.map(|form| (engine, form))) {
        let (dir, _) = with_old_engine(engine);
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["install::incoming_snapshot_tests::traced_member", "--exact", "--ignored"]);
        let case = format!("{} {form:?} {}", engine.name(), dir.path().display());
        command.env("TRACED_MEMBER", &case).stdin(Stdio::null()).stdout(Stdio::null());
        let (log, status) = trace(command, dir.path()).unwrap().wait().unwrap();
        assert!(status.success(), "{case}: {status}");
        let received = log.marks().find(|(_, mark)| *mark == RECEIVED).unwrap().0;

        // Every step of the install, and a sample of those before, which touch no old file.
        let all = Vec::from_iter(log.cuts());
        let mut cuts = BTreeSet::from_iter(log.syncs().filter(|cut| *cut + 12 > received));
        cuts.extend((0..12).map(|_| all[random.below(all.len() as u64) as usize]));
        cuts.extend([received + 1, *log.cuts().end()]);
        let mut seen = BTreeSet::new();
        for cut in cuts {
            println!("{case}: cut {cut} of {:?}", log.cuts());
            let image = tempfile::tempdir().unwrap();
            log.image(cut, &mut random, Metadata::Posix, image.path()).unwrap();
            let installer = installer(engine, image.path());
            installer.clean().unwrap();
            assert_eq!(installer.missing().unwrap(), None);
            let mut index = state_of(&*installer.open().unwrap());
            seen.insert(index);
            if cut > received && index == 3 {
                index =
                    state_of(&*installer.install_alone(&snapshot(9, &[1], &[])).unwrap().engine);
            }
            assert_eq!(index, if cut > received { 9 } else { 3 });
            installer.discard_all_at(index, index).unwrap();
            let mut left = names(image.path());
            left.retain(|name| {
                name.contains("receiv") || name.contains("snap.db") || name.contains("install")
            });
            assert_eq!(left, [""; 0]);
        }
        assert_eq!(seen, [3, 9].into());
    }
}
