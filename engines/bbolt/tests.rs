use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::ops::{Bound, ControlFlow};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::sync::{OnceLock, Weak};

use engine_api::{EngineExt, Table};
use engine_conformance::{Mirror, Model, Rng, numbered, undisturbed};

use super::*;
use crate::disk::Disk;
use crate::format::{IS_BUCKET, KEY_BYTES_MAX, NO_FREELIST, PAGE_BYTES, PageDamage, u64_at};
use crate::tree::Root;

mod conformance {
    engine_conformance::suite!(
        |dir: &std::path::Path| {
            crate::tests::synced(dir, &engine_api::Options::defaults(&crate::ABOUT))
        },
        buffered_survives_drop: true
    );
}

mod with_a_freelist {
    engine_conformance::suite!(
        |dir: &std::path::Path| crate::tests::synced(dir, &crate::tests::small(true)),
        buffered_survives_drop: true
    );
}

/// Opens the engine with real fsyncs, as a member does. For crash tests, and for tests in which
/// commits would otherwise outpace a reclaim.
fn synced(dir: &Path, options: &Options) -> Bbolt {
    undisturbed(|dir: &Path| Bbolt::open(dir, options))(dir).unwrap()
}

/// Opens the engine on files that skip fsync.
pub(crate) fn try_open(dir: &Path, options: &Options) -> Result<Bbolt, EngineError> {
    undisturbed(|dir: &Path| Bbolt::open_with(dir, options, Arc::new(Unsynced)))(dir)
}

const NEW: &str = "db.tmp.reclaim";
pub(crate) const CHECKSUMS: &str = "db.tmp.checksums";

/// Scrubs the engine, and returns the number of bytes read.
pub(crate) fn scrub(engine: &Bbolt) -> Result<u64, EngineError> {
    let mut read = 0;
    engine.scrub(&mut |bytes| {
        read += bytes;
        ControlFlow::Continue(())
    })?;
    Ok(read)
}

/// Removes the checksums, to test the structural checks that apply to a file written by another
/// program.
fn remove_checksums(dir: &Path) {
    remove_if_there(&dir.join(CHECKSUMS)).unwrap();
}

fn name(path: &Path) -> PathBuf {
    path.file_name().unwrap().into()
}

fn open(dir: &Path) -> Bbolt {
    try_open(dir, &Options::defaults(&ABOUT)).unwrap()
}

/// Returns options with the smallest cache, so that pages are written early and read back.
pub(crate) fn small(sync_freelist: bool) -> Options {
    let given = [(CACHE_BYTES, "1048576"), (SYNC_FREELIST, &sync_freelist.to_string())];
    engine_conformance::options(&ABOUT, &given)
}

pub(crate) fn open_small(dir: &Path, sync_freelist: bool) -> Bbolt {
    try_open(dir, &small(sync_freelist)).unwrap()
}

fn error_of(dir: &Path) -> EngineError {
    try_open(dir, &Options::defaults(&ABOUT)).err().expect("opening fails")
}

pub(crate) fn seed() -> u64 {
    std::env::var("ENGINE_SEED").map_or(1, |seed| seed.parse().unwrap())
}

/// Runs the conformance suite's checks and the file's consistency check.
fn check_numbered(engine: &Bbolt, context: &str) -> u64 {
    engine.check().unwrap_or_else(|error| panic!("{context}: {error}"));
    engine_conformance::check_numbered(engine, context)
}

/// Real files that skip fsync. Only a power loss could reveal the difference.
struct Unsynced;

struct UnsyncedDisk(Box<dyn Disk>);

impl Files for Unsynced {
    fn open(&self, path: &Path, create: bool) -> io::Result<Option<Box<dyn Disk>>> {
        let Some(disk) = OsFiles.open(path, create)? else { return Ok(None) };
        Ok(Some(Box::new(UnsyncedDisk(disk))))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        OsFiles.rename(from, to)
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }
}

impl Disk for UnsyncedDisk {
    fn verify_path(&self, path: &Path) -> Result<(), EngineError> {
        self.0.verify_path(path)
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        self.0.read_at(buffer, at)
    }

    fn write_at(&self, parts: &[&[u8]], at: u64) -> io::Result<()> {
        self.0.write_at(parts, at)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.0.set_len(bytes)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Clone, Debug)]
enum DiskOp {
    Create { file: usize, path: PathBuf },
    Write { file: usize, at: u64, data: Vec<u8> },
    SetLen { file: usize, len: u64 },
    Sync { file: usize },
    Rename { from: PathBuf, to: PathBuf },
    SyncDir,
}

/// Wraps [`Unsynced`] to inject errors and to record all operations in order.
struct Recorder {
    files: AtomicUsize,
    record: Mutex<Vec<DiskOp>>,
    /// The number of writes that succeed before the disk is full. Negative means unlimited.
    writes_left: AtomicI64,
    sync_fails: AtomicBool,
    bytes_read: AtomicUsize,
    /// The engine whose reclaim is cancelled as soon as the reclaim creates its file.
    cancels: OnceLock<Weak<Bbolt>>,
}

impl Recorder {
    fn new() -> Arc<Self> {
        Arc::new(Recorder {
            files: AtomicUsize::new(0),
            record: Mutex::default(),
            writes_left: AtomicI64::new(-1),
            sync_fails: AtomicBool::new(false),
            bytes_read: AtomicUsize::new(0),
            cancels: OnceLock::new(),
        })
    }

    fn recorded(&self) -> usize {
        self.record.lock().len()
    }
}

/// The handle through which the engine uses a [`Recorder`].
struct Recorded(Arc<Recorder>);

struct RecordedDisk {
    disk: Box<dyn Disk>,
    file: usize,
    recorder: Arc<Recorder>,
}

impl Files for Recorded {
    fn open(&self, path: &Path, create: bool) -> io::Result<Option<Box<dyn Disk>>> {
        let Some(disk) = Unsynced.open(path, create)? else { return Ok(None) };
        let recorder = Arc::clone(&self.0);
        if let Some(engine) = recorder.cancels.get().and_then(Weak::upgrade) {
            engine.cancel_reclaim();
        }
        let file = recorder.files.fetch_add(1, Ordering::AcqRel);
        recorder.record.lock().push(DiskOp::Create { file, path: name(path) });
        Ok(Some(Box::new(RecordedDisk { disk, file, recorder })))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        Unsynced.rename(from, to)?;
        let (from, to) = (name(from), name(to));
        self.0.record.lock().push(DiskOp::Rename { from, to });
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        Unsynced.sync_dir(dir)?;
        self.0.record.lock().push(DiskOp::SyncDir);
        Ok(())
    }
}

impl Disk for RecordedDisk {
    fn verify_path(&self, path: &Path) -> Result<(), EngineError> {
        self.disk.verify_path(path)
    }

    fn len(&self) -> io::Result<u64> {
        self.disk.len()
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        let read = self.disk.read_at(buffer, at)?;
        self.recorder.bytes_read.fetch_add(read, Ordering::AcqRel);
        Ok(read)
    }

    fn write_at(&self, parts: &[&[u8]], at: u64) -> io::Result<()> {
        let next = |left: i64| (left > 0).then(|| left - 1);
        let left = &self.recorder.writes_left;
        if left.try_update(Ordering::AcqRel, Ordering::Acquire, next) == Err(0) {
            return Err(ErrorKind::StorageFull.into());
        }
        self.disk.write_at(parts, at)?;
        let op = DiskOp::Write { file: self.file, at, data: parts.concat() };
        self.recorder.record.lock().push(op);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.set_len(len)?;
        self.recorder.record.lock().push(DiskOp::SetLen { file: self.file, len });
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        if self.recorder.sync_fails.load(Ordering::Acquire) {
            return Err(io::Error::other("a failed sync was asked for"));
        }
        self.disk.sync()?;
        self.recorder.record.lock().push(DiskOp::Sync { file: self.file });
        Ok(())
    }
}

fn recorded(dir: &Path, options: &Options) -> (Bbolt, Arc<Recorder>) {
    let recorder = Recorder::new();
    let files: Arc<dyn Files> = Arc::new(Recorded(Arc::clone(&recorder)));
    let engine = undisturbed(|dir: &Path| Bbolt::open_with(dir, options, Arc::clone(&files)))(dir);
    let engine = engine.unwrap();
    (engine, recorder)
}

#[test]
fn only_the_owner_may_use_the_files() {
    engine_conformance::cases::only_the_owner_may_use_the_files(open);
}

#[test]
fn random_operations_match_a_mirrored_model() {
    needs::require!(Slow);
    engine_conformance::cases::random_operations_match_the_model(|dir: &Path| {
        Mirror::new(open_small(dir, false), Model::default())
    });
}

#[test]
fn small_caches_change_nothing() {
    needs::require!(Slow);
    engine_conformance::cases::commits_and_reads_go_on_during_reclaim(|dir: &Path| {
        synced(dir, &small(false))
    });
}

/// Writes into `dir` the files as they could be after a power loss at operation `end` of `record`.
/// All synced bytes survive, and a random subset of the unsynced sectors. Renames apply in order,
/// but the last ones may be lost if they were not synced.
fn power_loss(record: &[DiskOp], end: usize, rng: &mut Rng, dir: &Path) -> usize {
    const SECTOR: usize = 512;
    let mut synced: HashMap<usize, usize> = HashMap::new();
    let mut dir_synced = 0;
    for (at, op) in record[..end].iter().enumerate() {
        match op {
            DiskOp::Sync { file } => drop(synced.insert(*file, at)),
            DiskOp::SyncDir => dir_synced = at,
            _ => {}
        }
    }
    let names_end = dir_synced + rng.below((end - dir_synced) as u64 + 1) as usize;
    let mut names: BTreeMap<PathBuf, usize> = BTreeMap::new();
    let mut images: HashMap<usize, Vec<u8>> = HashMap::new();
    let mut losses = 0;
    for (at, op) in record[..end].iter().enumerate() {
        match op {
            DiskOp::Create { file, path } => {
                names.insert(path.clone(), *file);
                images.insert(*file, Vec::new());
            }
            DiskOp::Rename { from, to } if at < names_end => {
                let file = names.remove(from).unwrap();
                names.insert(to.clone(), file);
            }
            DiskOp::Write { file, at: offset, data } => {
                let certain = synced.get(file).is_some_and(|synced| at < *synced);
                let lost = !certain && rng.one_in(2);
                losses += usize::from(!certain);
                let image = images.get_mut(file).unwrap();
                for (sector, data) in data.chunks(SECTOR).enumerate() {
                    if certain || !lost || rng.one_in(3) {
                        let from = *offset as usize + sector * SECTOR;
                        if image.len() < from + data.len() {
                            image.resize(from + data.len(), 0);
                        }
                        image[from..from + data.len()].copy_from_slice(data);
                    }
                }
            }
            DiskOp::SetLen { file, len } => {
                let certain = synced.get(file).is_some_and(|synced| at < *synced);
                if certain || rng.one_in(2) {
                    images.get_mut(file).unwrap().resize(*len as usize, 0);
                }
            }
            DiskOp::Rename { .. } | DiskOp::Sync { .. } | DiskOp::SyncDir => {}
        }
    }
    for entry in fs::read_dir(dir).unwrap() {
        remove_if_there(&entry.unwrap().path()).unwrap();
    }
    for (path, file) in names {
        fs::write(dir.join(path), &images[&file]).unwrap();
    }
    losses
}

/// Simulates a power loss at each disk operation, with two random outcomes each.
fn power_loss_keeps_what_was_durable(sync_freelist: bool) {
    let seed = seed();
    let mut rng = Rng::new(seed);
    let (dir, crashed) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (engine, recorder) = recorded(dir.path(), &small(sync_freelist));
    // For each durable commit: the operations recorded when it was acknowledged, and its number.
    let mut durable = vec![(recorder.recorded(), 0)];
    for n in 1..=120 {
        let mut batch = numbered(n);
        if rng.one_in(40) {
            // This exceeds half the cache, so buffered pages are written immediately.
            batch.put(Table::Lease, "large", rng.bytes(600_000));
        }
        let durability = if rng.one_in(5) { Durability::Durable } else { Durability::Buffered };
        engine.commit(&batch, durability).unwrap();
        if durability == Durability::Durable {
            durable.push((recorder.recorded(), n));
        }
        if n % 50 == 0 {
            engine.reclaim().unwrap();
            durable.push((recorder.recorded(), n));
        }
        if n == 90 {
            let Reclaimed { before, after } = engine.shrink(false).unwrap();
            assert!(after < before, "{before} bytes have not shrunk");
            durable.push((recorder.recorded(), n));
        }
    }
    let record = std::mem::take(&mut *recorder.record.lock());
    assert!(durable.len() > 15 && record.len() > 150, "{} {}", durable.len(), record.len());
    assert!(
        record
            .iter()
            .filter(|op| matches!(op, DiskOp::Rename { to, .. } if to.ends_with(DATA)))
            .count()
            == 3
    );

    let mut losses = 0;
    for end in durable[0].0..=record.len() {
        for round in 0..2 {
            losses += power_loss(&record, end, &mut rng, crashed.path());
            let context = format!("seed {seed}, crash {round} at {end} of {}", record.len());
            let survivor = try_open(crashed.path(), &small(sync_freelist))
                .unwrap_or_else(|error| panic!("{context}: {error}"));
            let n = check_numbered(&survivor, &context);
            let (_, acknowledged) = durable[durable.partition_point(|(at, _)| *at <= end) - 1];
            assert!(n >= acknowledged, "{context}: {n} is the last, {acknowledged} was durable");
            assert!(survivor.has_checksums() || acknowledged == 0, "{context}");
            // The recovered engine accepts further commits.
            survivor.commit(&numbered(n + 1), Durability::Durable).unwrap();
            assert_eq!(check_numbered(&survivor, &context), n + 1);
        }
    }
    assert!(losses > 100, "only {losses} writes were at stake");
}

#[test]
fn power_loss_at_any_operation_keeps_what_was_durable() {
    needs::require!(Slow);
    power_loss_keeps_what_was_durable(false);
}

#[test]
fn power_loss_at_any_operation_with_a_freelist_keeps_what_was_durable() {
    needs::require!(Slow);
    power_loss_keeps_what_was_durable(true);
}

/// Writes into `dir` the files as the OS page cache holds them after `record`. Returns the ID of
/// the file [`DATA`], if it exists.
fn cached(record: &[DiskOp], dir: &Path) -> Option<usize> {
    let mut names: HashMap<PathBuf, usize> = HashMap::new();
    let mut images: HashMap<usize, Vec<u8>> = HashMap::new();
    for op in record {
        match op {
            DiskOp::Create { file, path } => drop(names.insert(path.clone(), *file)),
            DiskOp::Rename { from, to } => {
                let file = names.remove(from).unwrap();
                names.insert(to.clone(), file);
            }
            DiskOp::SetLen { file, len } => {
                images.entry(*file).or_default().resize(*len as usize, 0)
            }
            DiskOp::Write { file, at, data } => {
                let image = images.entry(*file).or_default();
                let end = *at as usize + data.len();
                image.resize(image.len().max(end), 0);
                image[*at as usize..end].copy_from_slice(data);
            }
            DiskOp::Sync { .. } | DiskOp::SyncDir => {}
        }
    }
    for (name, file) in &names {
        fs::write(dir.join(name), images.remove(file).unwrap_or_default()).unwrap();
    }
    names.remove(Path::new(DATA))
}

/// A process is killed before it syncs a meta page or a rename. The next process continues from the
/// OS page cache, and then the power fails.
#[test]
fn power_loss_after_a_kill_keeps_what_was_durable() {
    needs::require!(Slow);
    let seed = seed();
    let mut rng = Rng::new(seed);
    let (dir, crashed) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (engine, recorder) = recorded(dir.path(), &small(false));
    // For each durable commit: the operations recorded when it was acknowledged, and its number.
    let mut first_durable = vec![(0, 0)];
    for n in 1..=12 {
        engine.commit(&numbered(n), Durability::Durable).unwrap();
        first_durable.push((recorder.recorded(), n));
        if n % 5 == 0 {
            engine.reclaim().unwrap();
        }
    }
    let first = std::mem::take(&mut *recorder.record.lock());
    let meta_or_name = |op: &DiskOp| match op {
        DiskOp::Write { at, .. } => *at <= PAGE_BYTES as u64,
        DiskOp::Rename { .. } => true,
        _ => false,
    };
    let kills = (1..first.len()).filter(|at| meta_or_name(&first[at - 1]));
    let mut killed = 0;
    for kill in kills {
        let next_dir = tempfile::tempdir().unwrap();
        let Some(data) = cached(&first[..kill], next_dir.path()) else { continue };
        killed += 1;
        let (engine, recorder) = recorded(next_dir.path(), &small(false));
        let found = check_numbered(&engine, "after a kill");
        let mut durable = first_durable.clone();
        durable.retain(|(at, _)| *at <= kill);
        // The first recorded operation opens the existing file, and does not count.
        let recorded_to = |recorder: &Recorder| kill + recorder.recorded() - 1;
        durable.push((recorded_to(&recorder), found));
        // A kill before the first commit leaves a file without checksums.
        while engine.add_checksums(1 << 20).unwrap().is_continue() {}
        for n in found + 1..found + 4 {
            engine.commit(&numbered(n), Durability::Durable).unwrap();
            durable.push((recorded_to(&recorder), n));
        }
        let mut record = first[..kill].to_vec();
        let id = |file| if file == 0 { data } else { first.len() + file };
        record.extend(recorder.record.lock().drain(..).skip(1).map(|op| match op {
            DiskOp::Create { file, path } => DiskOp::Create { file: id(file), path },
            DiskOp::Write { file, at, data } => DiskOp::Write { file: id(file), at, data },
            DiskOp::SetLen { file, len } => DiskOp::SetLen { file: id(file), len },
            DiskOp::Sync { file } => DiskOp::Sync { file: id(file) },
            other => other,
        }));
        for end in kill..=record.len() {
            for round in 0..3 {
                power_loss(&record, end, &mut rng, crashed.path());
                let context = format!("seed {seed}, killed at {kill}, crash {round} at {end}");
                let survivor = try_open(crashed.path(), &small(false))
                    .unwrap_or_else(|error| panic!("{context}: {error}"));
                let n = check_numbered(&survivor, &context);
                let (_, acknowledged) = durable[durable.partition_point(|(at, _)| *at <= end) - 1];
                assert!(survivor.has_checksums() || acknowledged <= 1, "{context}");
                assert!(
                    n >= acknowledged,
                    "{context}: {n} is the last, {acknowledged} was durable"
                );
            }
        }
    }
    assert!(killed > 12, "only {killed} kills");
}

/// A killed process leaves the same files as a copy of the open engine's files.
#[test]
fn a_kill_leaves_the_last_durable_commit() {
    let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let engine = open(dir.path());
    for n in 1..=50 {
        let durability = if n == 40 { Durability::Durable } else { Durability::Buffered };
        engine.commit(&numbered(n), durability).unwrap();
    }
    fs::copy(dir.path().join(DATA), copy.path().join(DATA)).unwrap();
    assert_eq!(check_numbered(&open(copy.path()), "the copy"), 40);
    engine.reclaim().unwrap();
    engine.commit(&numbered(51), Durability::Buffered).unwrap();
    fs::copy(dir.path().join(DATA), copy.path().join(DATA)).unwrap();
    assert_eq!(check_numbered(&open(copy.path()), "the reclaimed copy"), 50);
}

#[test]
fn full_disk_stops_commits_and_keeps_what_was_durable() {
    for writes in 0..40 {
        let dir = tempfile::tempdir().unwrap();
        let context = format!("disk full after {writes} writes");
        let mut durable = 0;
        {
            let (engine, recorder) = recorded(dir.path(), &Options::defaults(&ABOUT));
            for n in 1..=10 {
                engine.commit(&numbered(n), Durability::Durable).unwrap();
            }
            recorder.writes_left.store(writes, Ordering::Release);
            let error = (11..500)
                .find_map(|n| {
                    let result = engine.commit(&numbered(n), Durability::Durable);
                    durable = n - 1;
                    result.err()
                })
                .unwrap();
            match &error {
                EngineError::Io { what, source } => {
                    assert!(what.contains(&*dir.path().join(DATA).to_string_lossy()), "{what}");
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
        assert_eq!(check_numbered(&open(dir.path()), &context), durable, "{context}");
    }
}

#[test]
fn failed_sync_stops_commits() {
    let dir = tempfile::tempdir().unwrap();
    {
        let (engine, recorder) = recorded(dir.path(), &Options::defaults(&ABOUT));
        engine.commit(&numbered(1), Durability::Durable).unwrap();
        recorder.sync_fails.store(true, Ordering::Release);
        let error = engine.commit(&numbered(2), Durability::Durable).unwrap_err();
        assert!(matches!(error, EngineError::Io { .. }), "{error}");
        let error = engine.commit(&numbered(2), Durability::Durable).unwrap_err();
        assert!(error.to_string().contains("failed sync"), "{error}");
    }
    assert_eq!(check_numbered(&open(dir.path()), "after a failed sync"), 1);
}

#[test]
fn reclaim_on_a_full_disk_leaves_the_engine_as_it_was() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, recorder) = recorded(dir.path(), &Options::defaults(&ABOUT));
    for n in 1..=30 {
        engine.commit(&numbered(n), Durability::Durable).unwrap();
    }
    let mut failures = 0;
    for writes in 0..10 {
        recorder.writes_left.store(writes, Ordering::Release);
        let reclaimed = engine.reclaim();
        recorder.writes_left.store(-1, Ordering::Release);
        match reclaimed {
            Err(EngineError::Io { what, source }) => {
                assert_eq!(source.kind(), ErrorKind::StorageFull, "{what}: {source}");
                assert!(!dir.path().join(NEW).exists(), "the copy is left");
                failures += 1;
            }
            Ok(_) => {
                assert!(writes > 2, "reclaim did not notice a full disk after {writes} writes")
            }
            Err(other) => panic!("full after {writes} writes: {other}"),
        }
        let next = 31 + writes as u64;
        engine.commit(&numbered(next), Durability::Buffered).unwrap();
        assert_eq!(check_numbered(&engine, "after reclaim"), next);
    }
    assert!((3..10).contains(&failures), "{failures} failures");
    drop(engine);
    assert_eq!(check_numbered(&open(dir.path()), "reopened"), 40);
}

/// Commits continue during a reclaim, so rereading the copy would leave a growing backlog to catch
/// up with.
#[test]
fn reclaim_does_not_read_its_copy_again() {
    let dir = tempfile::tempdir().unwrap();
    let whole_file = engine_conformance::options(&ABOUT, &[(CACHE_BYTES, "8388608")]);
    let (engine, recorder) = recorded(dir.path(), &whole_file);
    let mut batch = Batch::default();
    (0..2_000_u64).for_each(|n| batch.put(Table::Key, n.to_be_bytes().to_vec(), vec![1; 3_000]));
    engine.commit(&batch, Durability::Durable).unwrap();
    let before = recorder.bytes_read.load(Ordering::Acquire);
    let reclaimed = engine.reclaim().unwrap();
    assert!(reclaimed.after > 6_000_000, "{reclaimed:?}");
    // The old file is fully cached, so any reads are of the copy.
    let read = recorder.bytes_read.load(Ordering::Acquire) - before;
    assert!(read < 100_000, "{read} bytes read");
    engine.check().unwrap();
    let damaged = engine.snapshot().store.damaged(7, PageDamage::Empty);
    assert!(damaged.to_string().contains("/db, page 7"), "{damaged}");
}

#[test]
fn reclaim_keeps_to_its_rate() {
    let options = engine_conformance::options(&ABOUT, &[(RECLAIM_RATE.name, "16")]);
    engine_conformance::cases::reclaim_keeps_to_its_rate(|dir: &Path| synced(dir, &options));
}

#[test]
fn a_reclaim_cancelled_in_its_last_slice_ends() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, recorder) = recorded(dir.path(), &Options::defaults(&ABOUT));
    let engine = Arc::new(engine);
    engine.commit(&numbered(1), Durability::Durable).unwrap();
    recorder.cancels.set(Arc::downgrade(&engine)).unwrap();
    let result = engine.reclaim();
    assert!(matches!(result, Err(EngineError::Cancelled)), "{result:?}");
    assert!(!dir.path().join(NEW).exists(), "the copy is left");
    assert_eq!(check_numbered(&engine, "cancelled"), 1);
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
fn unfinished_creation_is_begun_again() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(NEW), vec![1; 100_000]).unwrap();
    let engine = open(dir.path());
    assert!(!dir.path().join(NEW).exists());
    assert_eq!(check_numbered(&engine, "created"), 0);
}

#[test]
fn second_opening_is_refused_also_after_reclaim() {
    engine_conformance::cases::second_opening_is_refused_also_after_reclaim(|dir: &Path| {
        try_open(dir, &Options::defaults(&ABOUT))
    });
}

#[test]
fn what_is_no_database_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join(DATA);
    let name = data.display().to_string();

    fs::write(&data, "#!/bin/sh\necho not a database\n").unwrap();
    let error = error_of(dir.path());
    assert!(matches!(error, EngineError::Unusable(_)), "{error}");
    assert_eq!(error.to_string(), format!("{name} is not a bbolt file: it has no valid meta page"));

    fs::write(&data, "").unwrap();
    let error = error_of(dir.path());
    assert!(matches!(&error, EngineError::Corrupt { at, .. } if *at == name), "{error}");

    fs::remove_file(&data).unwrap();
    fs::create_dir(&data).unwrap();
    let error = error_of(dir.path());
    assert!(matches!(error, EngineError::Io { .. }), "{error}");
    assert!(error.to_string().contains(&name), "{error}");
}

#[test]
fn one_damaged_meta_page_is_one_commit_lost() {
    for (page, expected) in [(0, 4), (1, 5)] {
        let dir = tempfile::tempdir().unwrap();
        {
            let engine = open(dir.path());
            for n in 1..=5 {
                engine.commit(&numbered(n), Durability::Durable).unwrap();
            }
        }
        let file = File::options().write(true).open(dir.path().join(DATA)).unwrap();
        file.write_all_at(&[0xa5; 100], page * PAGE_BYTES as u64).unwrap();
        // Transactions 0 and 1 belong to the empty file, so the fifth commit is in page 0.
        let n = check_numbered(&open(dir.path()), "a damaged meta page");
        assert_eq!(n, expected, "page {page}");
    }
}

#[test]
fn both_meta_pages_outlive_a_shrink_of_random_trees() {
    let (mut rng, dir) = (Rng::new(seed()), tempfile::tempdir().unwrap());
    let mut rows = [BTreeMap::new(), BTreeMap::new()];
    let tables = [Table::Key, Table::Lease];
    for round in 0..8 {
        let engine = open_small(dir.path(), round % 2 == 0);
        for (table, rows) in tables.into_iter().zip(&mut rows) {
            for _ in 0..4 {
                engine.commit(&random_batch(&mut rng, rows, table), Durability::Buffered).unwrap();
            }
        }
        let after = engine.shrink(false).unwrap().after;
        let CheckStats { pages, unused, .. } = engine.check().unwrap();
        assert!(unused <= 16 + pages / 20, "round {round}: {unused} of {pages} pages are free");
        let file = fs::read(dir.path().join(DATA)).unwrap();
        assert!(file.len() as u64 >= after);
        for page in [0, 1] {
            let (mut torn, copy) = (file.clone(), tempfile::tempdir().unwrap());
            torn[page * PAGE_BYTES..][..PAGE_BYTES].fill(0);
            fs::write(copy.path().join(DATA), torn).unwrap();
            let other = open(copy.path());
            other.check().unwrap();
            assert_rows(&*other.view().unwrap(), &rows[1], &format!("round {round}, meta {page}"));
        }
    }
}

#[test]
fn a_short_file_is_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    {
        let engine = open(dir.path());
        for n in 1..=30 {
            engine.commit(&numbered(n), Durability::Durable).unwrap();
        }
    }
    let data = dir.path().join(DATA);
    let whole = fs::read(&data).unwrap();
    for len in [2 * PAGE_BYTES, 3 * PAGE_BYTES, 9 * PAGE_BYTES + 100] {
        fs::write(&data, &whole[..len]).unwrap();
        let error = error_of(dir.path());
        assert!(
            matches!(&error, EngineError::Corrupt { at, .. } if *at == data.display().to_string()),
            "{error}"
        );
        assert!(error.to_string().contains("meta page counts"), "{error}");
    }
}

/// An fsync of a file that was just copied takes a long time.
#[test]
fn an_opening_reads_the_pages_before_it_waits_for_the_disk() {
    const VALUE_BYTES: usize = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let mut batch = Batch::default();
    batch.put(Table::Key, 1_u64.to_be_bytes().to_vec(), vec![1; VALUE_BYTES]);
    open(dir.path()).commit(&batch, Durability::Durable).unwrap();
    let recorder = Recorder::new();
    recorder.sync_fails.store(true, Ordering::Release);
    let files: Arc<dyn Files> = Arc::new(Recorded(Arc::clone(&recorder)));
    let options = Options::defaults(&ABOUT);
    let open = |dir: &Path| Bbolt::open_with(dir, &options, Arc::clone(&files));
    let error = undisturbed(open)(dir.path()).err().expect("the sync fails");
    assert!(error.to_string().contains("failed sync"), "{error}");
    assert!(recorder.bytes_read.load(Ordering::Acquire) > VALUE_BYTES);
}

/// Overwrites bytes and pages at random. The engine must either read its rows or name the damaged
/// page, and must never hang.
fn damage_is_reported(sync_freelist: bool) {
    let seed = seed();
    let mut rng = Rng::new(seed);
    let dir = tempfile::tempdir().unwrap();
    {
        let engine = open_small(dir.path(), sync_freelist);
        for n in 0..6 {
            let mut batch = numbered(n + 1);
            for key in 0..400_u64 {
                let key = (1_000 + n * 400 + key).to_be_bytes().to_vec();
                batch.put(Table::Lease, key, rng.bytes(60));
            }
            engine.commit(&batch, Durability::Durable).unwrap();
        }
    }
    let data = dir.path().join(DATA);
    let whole = fs::read(&data).unwrap();
    let pages = (0..whole.len() / PAGE_BYTES)
        .filter(|page| u64_at(&whole, page * PAGE_BYTES) == *page as u64)
        .count() as u64;
    assert!(pages > 20, "{pages} pages");
    let (mut named, mut harmless) = (0, 0);
    for round in 0..400 {
        let mut image = whole.clone();
        for _ in 0..1 + rng.below(3) {
            let page = rng.below(pages) as usize * PAGE_BYTES;
            match rng.below(4) {
                // Copy one page over another, keeping the target's page number.
                0 => {
                    let other = rng.below(pages) as usize * PAGE_BYTES;
                    image.copy_within(other..other + PAGE_BYTES, page);
                    let number = (page / PAGE_BYTES) as u64;
                    image[page..page + 8].copy_from_slice(&number.to_le_bytes());
                }
                // Damage the page's header or its first elements.
                1 => image[page + rng.below(80) as usize] = rng.next_u64() as u8,
                2 => image[page + 8 + rng.below(8) as usize] ^= 1 << rng.below(8),
                _ => image[page + rng.below(PAGE_BYTES as u64) as usize] ^= 1 << rng.below(8),
            }
        }
        // ext4 waits for the disk when a file is truncated and rewritten, so remove the file first.
        fs::remove_file(&data).unwrap();
        fs::write(&data, &image).unwrap();
        remove_checksums(dir.path());
        let used = try_open(dir.path(), &small(rng.one_in(2))).and_then(|engine| {
            if !sync_freelist || rng.one_in(2) {
                // A stored freelist is trusted, and only `check` detects a wrong one.
                engine.check()?;
            }
            {
                let view = engine.view()?;
                for table in Table::ALL {
                    let mut last: Vec<u8> = Vec::new();
                    view.scan(table, Bound::Unbounded, Bound::Unbounded, &mut |key, _| {
                        assert!(key > &last[..], "seed {seed}, round {round}: keys out of order");
                        last = key.to_vec();
                        ControlFlow::Continue(())
                    })?;
                    view.get(table, b"n")?;
                    view.last(table)?;
                }
            }
            for n in 100..103 {
                engine.commit(&numbered(n), Durability::Durable)?;
            }
            engine.reclaim().map(|_| ())
        });
        match used {
            Ok(()) => harmless += 1,
            Err(EngineError::Corrupt { at, .. }) => {
                assert!(at.contains(&data.display().to_string()), "{at}");
                named += 1;
            }
            // The damage changed a bucket's name, or destroyed both meta pages.
            Err(EngineError::Unusable(what)) => {
                assert!(what.contains("bucket") || what.contains("meta"), "{what}");
            }
            Err(other) => panic!("seed {seed}, round {round}: {other}"),
        }
    }
    assert!(named > 100 && harmless > 20, "{named} named, {harmless} harmless");
}

#[test]
fn damage_is_reported_or_harmless() {
    needs::require!(Slow);
    damage_is_reported(false);
}

#[test]
fn damage_with_a_freelist_is_reported_or_harmless() {
    needs::require!(Slow);
    damage_is_reported(true);
}

#[test]
fn a_page_that_leads_to_itself_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    {
        let engine = open_small(dir.path(), true);
        let mut batch = Batch::default();
        (0..2_000_u64).for_each(|n| batch.put(Table::Key, n.to_be_bytes().to_vec(), vec![1; 40]));
        engine.commit(&batch, Durability::Durable).unwrap();
    }
    let data = dir.path().join(DATA);
    let mut image = fs::read(&data).unwrap();
    let branch = (2..image.len() / PAGE_BYTES)
        .find(|page| image[page * PAGE_BYTES + 8] == format::BRANCH as u8)
        .unwrap();
    let child = branch * PAGE_BYTES + 16 + 8;
    image[child..child + 8].copy_from_slice(&(branch as u64).to_le_bytes());
    fs::write(&data, &image).unwrap();
    remove_checksums(dir.path());
    // With a stored freelist, opening does not walk the trees.
    let engine = open_small(dir.path(), true);
    let view = engine.view().unwrap();
    let error = view.get(Table::Key, &0_u64.to_be_bytes()).unwrap_err();
    assert!(error.to_string().contains(&format!("page {branch}")), "{error}");
    let ignore = &mut |_: &[u8], _: &[u8]| ControlFlow::Continue(());
    assert!(view.scan(Table::Key, Bound::Unbounded, Bound::Unbounded, ignore).is_err());
    let mut batch = Batch::default();
    batch.put(Table::Key, 0_u64.to_be_bytes().to_vec(), "");
    assert!(matches!(engine.commit(&batch, Durability::Durable), Err(EngineError::Corrupt { .. })));
    drop(view);
    drop(engine);
    // Without a freelist, opening walks the trees and detects the cycle.
    fs::write(&data, without_freelist(image)).unwrap();
    let error = error_of(dir.path());
    assert!(error.to_string().contains("two trees"), "{error}");
}

#[test]
fn damage_names_the_leaf_and_not_the_root_above_it() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_small(dir.path(), true);
    let mut batch = Batch::default();
    // These inline buckets are too large to fit into one leaf together.
    Table::ALL.iter().for_each(|table| batch.put(*table, "row", vec![1; 900]));
    (0..500_u64).for_each(|n| batch.put(Table::Key, n.to_be_bytes().to_vec(), vec![1; 40]));
    engine.commit(&batch, Durability::Durable).unwrap();
    let snapshot = engine.snapshot();
    let Some(Root::Page(rows)) = snapshot.root(Table::Key) else { panic!("it is not inline") };
    let page = |id| snapshot.store.page(id, snapshot.version.pages).unwrap();
    let (buckets, rows) = (page(snapshot.version.root), page(*rows));
    assert!(!buckets.is_leaf() && !rows.is_leaf());
    let (bucket_leaf, row_leaf) = (buckets.child(1), rows.child(1));
    let (bucket, row) = (page(bucket_leaf), page(row_leaf));
    drop((snapshot, engine));
    remove_checksums(dir.path());
    let data = dir.path().join(DATA);
    let image = fs::read(&data).unwrap();
    let with_flags = |page: u64, flags: u8| {
        let mut image = image.clone();
        image[page as usize * PAGE_BYTES + format::HEADER_BYTES] = flags;
        fs::write(&data, &image).unwrap();
    };

    with_flags(bucket_leaf, 0);
    let error = try_open(dir.path(), &small(true)).err().unwrap();
    assert!(error.to_string().contains(&format!("page {bucket_leaf}: ")), "{error}");
    assert_eq!(bucket.flags(0), IS_BUCKET);

    with_flags(row_leaf, IS_BUCKET as u8);
    let engine = open_small(dir.path(), true);
    let error = engine.view().unwrap().get(Table::Key, row.key(0)).unwrap_err();
    assert!(error.to_string().contains(&format!("page {row_leaf}: ")), "{error}");
}

/// Returns `image` with the freelist removed from both meta pages.
fn without_freelist(mut image: Vec<u8>) -> Vec<u8> {
    for page in 0..2 {
        let mut meta = format::Meta::decode(&image[page * PAGE_BYTES..]).unwrap();
        meta.freelist = NO_FREELIST;
        let bytes = meta.encode(page as u64);
        image[page * PAGE_BYTES..(page + 1) * PAGE_BYTES].copy_from_slice(&bytes);
    }
    image
}

/// Returns a random batch for `table`, and also applies it to `rows`.
fn random_batch(rng: &mut Rng, rows: &mut BTreeMap<Vec<u8>, Vec<u8>>, table: Table) -> Batch {
    let mut batch = Batch::default();
    let growing = rng.one_in(2);
    for _ in 0..rng.below(600) {
        let key = match rng.below(40) {
            0 => {
                let len = 1 + rng.below(3_000) as usize;
                rng.bytes(len)
            }
            _ => (rng.below(4_000) * 7).to_be_bytes().to_vec(),
        };
        if rng.one_in(if growing { 5 } else { 2 }) {
            rows.remove(&key);
            batch.delete(table, key);
        } else {
            let len = if rng.one_in(100) { rng.below(30_000) } else { rng.below(150) } as usize;
            let value = rng.bytes(len);
            rows.insert(key.clone(), value.clone());
            batch.put(table, key, value);
        }
    }
    if !growing && rng.one_in(3) {
        // Delete a range, so that entire subtrees are removed.
        let from = rng.below(4_000) * 7;
        let range = from.to_be_bytes().to_vec()..(from + 9_000).to_be_bytes().to_vec();
        for key in rows.extract_if(range, |_, _| true).map(|(key, _)| key) {
            batch.delete(table, key);
        }
    }
    if rng.one_in(3) {
        // Few long keys fit into a branch, so the tree is deep, and deleting a run of them removes
        // most of it.
        let from = rng.below(200);
        let run = (from..from + rng.below(100)).map(long_key);
        if growing {
            for key in run {
                let value = rng.bytes(3_000);
                rows.insert(key.clone(), value.clone());
                batch.put(table, key, value);
            }
        } else {
            for key in run {
                rows.remove(&key);
                batch.delete(table, key);
            }
        }
    }
    batch
}

/// Four such keys fit into a branch, and one with a value of 3000 bytes fits into a leaf.
fn long_key(n: u64) -> Vec<u8> {
    let mut key = n.to_be_bytes().to_vec();
    key.resize(1_000, 0xff);
    key
}

/// bbolt panics when it removes the only child of a branch.
#[test]
fn no_branch_is_left_with_a_single_child() {
    for (from, to) in [(1, 16), (1, 64), (0, 63), (17, 48), (2, 62), (31, 33)] {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        let mut batch = Batch::default();
        (0..64).for_each(|n| batch.put(Table::Lease, long_key(n), vec![0; 3_000]));
        engine.commit(&batch, Durability::Durable).unwrap();
        let mut batch = Batch::default();
        (from..to).for_each(|n| batch.delete(Table::Lease, long_key(n)));
        engine.commit(&batch, Durability::Durable).unwrap();
        let checked = engine.check().unwrap_or_else(|error| panic!("{from}..{to}: {error}"));
        assert_eq!(checked.rows, 64 - (to - from), "{from}..{to}");
    }
}

/// Builds many random trees from keys so long that few fit into a branch.
#[test]
fn deep_trees_stay_in_order_under_deletes_of_runs() {
    needs::require!(Slow);
    let seed = seed();
    let mut rng = Rng::new(seed);
    let dir = tempfile::tempdir().unwrap();
    let engine = open_small(dir.path(), false);
    let mut rows = BTreeMap::new();
    for step in 0..400 {
        let context = format!("seed {seed}, step {step}");
        let mut batch = Batch::default();
        for _ in 0..1 + rng.below(4) {
            let from = rng.below(200);
            let longest = if rng.one_in(4) { 150 } else { 20 };
            let run = from..from + 1 + rng.below(longest);
            let filling = rng.one_in(2);
            for key in run.map(long_key) {
                if filling {
                    let len = if rng.one_in(3) { rng.below(100) } else { 3_000 };
                    let value = rng.bytes(len as usize);
                    rows.insert(key.clone(), value.clone());
                    batch.put(Table::Lease, key, value);
                } else {
                    rows.remove(&key);
                    batch.delete(Table::Lease, key);
                }
            }
        }
        engine.commit(&batch, Durability::Buffered).unwrap();
        let checked = engine.check().unwrap_or_else(|error| panic!("{context}: {error}"));
        assert_eq!(checked.rows, rows.len() as u64, "{context}");
        assert_rows(&*engine.view().unwrap(), &rows, &context);
    }
}

#[test]
fn trees_stay_in_order_under_random_changes() {
    needs::require!(Slow);
    for sync_freelist in [false, true] {
        let seed = seed();
        let mut rng = Rng::new(seed);
        let dir = tempfile::tempdir().unwrap();
        let mut rows = BTreeMap::new();
        for round in 0..8 {
            let engine = open_small(dir.path(), sync_freelist);
            let mut views = Vec::new();
            for step in 0..25 {
                let context = format!("seed {seed}, round {round}, step {step}");
                let batch = random_batch(&mut rng, &mut rows, Table::Lease);
                let durable = rng.one_in(4);
                let durability = if durable { Durability::Durable } else { Durability::Buffered };
                engine.commit(&batch, durability).unwrap();
                let checked = engine.check().unwrap_or_else(|error| panic!("{context}: {error}"));
                assert_eq!(checked.rows, rows.len() as u64, "{context}");
                let in_use = (checked.pages - checked.unused) * PAGE_BYTES as u64;
                assert_eq!(engine.space().unwrap().in_use, in_use, "{context}");
                if rng.one_in(6) {
                    views.push((engine.view().unwrap(), rows.clone()));
                }
                if rng.one_in(8) && !views.is_empty() {
                    let (view, rows) = views.swap_remove(rng.below(views.len() as u64) as usize);
                    assert_rows(&*view, &rows, &context);
                }
            }
            assert_rows(&*engine.view().unwrap(), &rows, "at the end of a round");
        }
        // Finally, all rows can be deleted.
        let engine = open_small(dir.path(), sync_freelist);
        let mut batch = Batch::default();
        rows.into_keys().for_each(|key| batch.delete(Table::Lease, key));
        engine.commit(&batch, Durability::Durable).unwrap();
        let checked = engine.check().unwrap();
        assert_eq!(checked.rows, 0);
        // Only the meta pages, the root of the bucket tree and the freelist remain.
        let list = format::freelist_pages(checked.unused as usize, PAGE_BYTES) as u64;
        let expected = if sync_freelist { 3 + list } else { 3 };
        assert_eq!(checked.pages - checked.unused, expected, "{checked:?}");
    }
}

fn assert_rows(view: &dyn View, rows: &BTreeMap<Vec<u8>, Vec<u8>>, context: &str) {
    let mut expected = rows.iter();
    view.scan(Table::Lease, Bound::Unbounded, Bound::Unbounded, &mut |key, value| {
        assert!(expected.next() == Some((&key.to_vec(), &value.to_vec())), "{context}: {key:02x?}");
        ControlFlow::Continue(())
    })
    .unwrap();
    assert_eq!(expected.next(), None, "{context}");
}

#[test]
fn space_is_reused_while_no_view_needs_it() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let churn = |from: u64, to: u64, every: u64| {
        for n in from..to {
            let durable = n % every == 0;
            let durability = if durable { Durability::Durable } else { Durability::Buffered };
            engine.commit(&numbered(n), durability).unwrap();
        }
    };
    churn(1, 100, 1);
    let size = engine.space().unwrap().size;
    churn(100, 400, 1);
    assert!(
        engine.space().unwrap().size <= size * 2,
        "{size}, then {}",
        engine.space().unwrap().size
    );
    // Pages of buffered commits are reused without waiting for a durable commit.
    let size = engine.space().unwrap().size;
    churn(400, 900, 1_000);
    assert!(
        engine.space().unwrap().size <= size * 2,
        "{size}, then {}",
        engine.space().unwrap().size
    );
    // A view does not block the reuse of pages that it cannot see.
    let view = engine.view().unwrap();
    churn(900, 1_500, 10);
    assert!(
        engine.space().unwrap().size <= size * 4,
        "{size}, then {}",
        engine.space().unwrap().size
    );
    let n = view.get(Table::Meta, b"n").unwrap().unwrap();
    assert_eq!(n[..], 899_u64.to_be_bytes());
    drop(view);
    check_numbered(&engine, "after churn");
}

#[test]
fn large_buffered_commits_do_not_stay_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, recorder) = recorded(dir.path(), &small(false));
    let mut rng = Rng::new(4);
    for n in 0..40_u64 {
        let mut batch = Batch::default();
        batch.put(Table::Key, n.to_be_bytes().to_vec(), rng.bytes(200_000));
        let before = recorder.recorded();
        engine.commit(&batch, Durability::Buffered).unwrap();
        let record = recorder.record.lock();
        assert!(!record[before..].iter().any(|op| matches!(op, DiskOp::Sync { .. })));
        assert!(
            !record[before..].iter().any(|op| matches!(op, DiskOp::Write { at, .. } if *at < 8192))
        );
    }
    let written: usize = recorder
        .record
        .lock()
        .iter()
        .map(|op| if let DiskOp::Write { data, .. } = op { data.len() } else { 0 })
        .sum();
    assert!(written > 7_000_000, "{written} bytes written");
    engine.check().unwrap();
}

#[test]
fn appending_rewrites_little() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, recorder) = recorded(dir.path(), &Options::defaults(&ABOUT));
    let mut rng = Rng::new(9);
    for commit in 0..5_u64 {
        let mut batch = Batch::default();
        for n in 0..10_000 {
            batch.put(Table::Key, (commit * 10_000 + n).to_be_bytes().to_vec(), rng.bytes(100));
        }
        let before = recorder.recorded();
        engine.commit(&batch, Durability::Durable).unwrap();
        let record = recorder.record.lock();
        let written: Vec<usize> = record[before..]
            .iter()
            .filter_map(
                |op| if let DiskOp::Write { data, .. } = op { Some(data.len()) } else { None },
            )
            .collect();
        // Each row takes 124 bytes, and pages are filled to 90%.
        let bytes: usize = written.iter().sum();
        assert!(bytes < 1_240_000 * 12 / 10, "commit {commit} wrote {bytes} bytes");
        assert!(written.len() < 8, "commit {commit} made {} writes", written.len());
    }
    engine.check().unwrap();
}

#[test]
fn the_longest_keys_of_the_format_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    // Two keys of the maximum length do not fit into a one-page branch.
    let mut batch = Batch::default();
    for n in 0..200 {
        batch.put(Table::Meta, vec![n; KEY_BYTES_MAX], vec![n; 10]);
    }
    engine.commit(&batch, Durability::Durable).unwrap();
    assert_eq!(engine.check().unwrap().rows, 200);
    assert_eq!(
        engine.view().unwrap().get(Table::Meta, &[77; KEY_BYTES_MAX]).unwrap().unwrap(),
        [77; 10][..]
    );
    let mut batch = Batch::default();
    (1..200).for_each(|n| batch.delete(Table::Meta, vec![n; KEY_BYTES_MAX]));
    engine.commit(&batch, Durability::Durable).unwrap();
    assert_eq!(engine.check().unwrap().rows, 1);
}

/// With every bucket near the inline size limit, the bucket tree itself needs several pages.
#[test]
fn the_bucket_tree_grows_and_shrinks() {
    let dir = tempfile::tempdir().unwrap();
    let mut rng = Rng::new(seed());
    let mut expected: BTreeMap<Table, Vec<u8>> = BTreeMap::new();
    for round in 0..60 {
        let engine = open_small(dir.path(), round % 2 == 0);
        let mut batch = Batch::default();
        for table in Table::ALL {
            if rng.one_in(2) {
                continue;
            }
            if rng.one_in(3) {
                batch.delete(table, "row");
                expected.remove(&table);
            } else {
                // A few buckets outgrow the inline limit, or shrink back below it.
                let len = rng.below(1_100) as usize;
                let value = rng.bytes(len);
                batch.put(table, "row", value.clone());
                expected.insert(table, value);
            }
        }
        engine.commit(&batch, Durability::Durable).unwrap();
        let checked = engine.check().unwrap();
        assert_eq!(checked.rows, expected.len() as u64, "round {round}");
        drop(engine);
        let engine = open_small(dir.path(), false);
        for table in Table::ALL {
            let found = engine.view().unwrap().get(table, b"row").unwrap();
            assert_eq!(found.as_deref(), expected.get(&table).map(Vec::as_slice), "{table}");
        }
    }
}

/// A file from a machine with larger pages.
#[test]
fn other_page_sizes_are_kept() {
    for page_bytes in [1024, 16 << 10, 64 << 10] {
        let dir = tempfile::tempdir().unwrap();
        let meta = |transaction| format::Meta {
            page_bytes: page_bytes as u32,
            root: 2,
            sequence: 0,
            freelist: NO_FREELIST,
            pages: 3,
            transaction,
        };
        let root = format::Builder::new(2, format::LEAF, 0, 0, page_bytes).finish(page_bytes);
        let image = [meta(4).encode(0), meta(5).encode(1), root].concat();
        fs::write(dir.path().join(DATA), &image).unwrap();
        let mut n = 0;
        for _ in 0..3 {
            let engine = open(dir.path());
            for _ in 0..50 {
                n += 1;
                engine.commit(&numbered(n), Durability::Durable).unwrap();
            }
            assert_eq!(check_numbered(&engine, "other pages"), n);
            assert_eq!(engine.space().unwrap().size % page_bytes as u64, 0);
        }
        // The second meta page is found even if the page size cannot be read from the first.
        let data = dir.path().join(DATA);
        let mut image = fs::read(&data).unwrap();
        let newer =
            [0, page_bytes].map(|at| format::Meta::decode(&image[at..]).unwrap().transaction);
        image[..100].fill(0);
        fs::write(&data, &image).unwrap();
        let survived = if newer[0] > newer[1] { n - 1 } else { n };
        assert_eq!(check_numbered(&open(dir.path()), "one meta"), survived);
    }
    let dir = tempfile::tempdir().unwrap();
    let meta = format::Meta {
        page_bytes: 1 << 20,
        root: 2,
        sequence: 0,
        freelist: NO_FREELIST,
        pages: 3,
        transaction: 1,
    };
    fs::write(dir.path().join(DATA), [meta.encode(1), vec![0; 3 << 20]].concat()).unwrap();
    let error = error_of(dir.path());
    assert!(error.to_string().contains("pages of 1048576 bytes"), "{error}");
}

/// If the freelist is wrong, the check reports how.
#[test]
fn the_check_finds_what_a_wrong_freelist_hides() {
    let dir = tempfile::tempdir().unwrap();
    {
        let engine = open_small(dir.path(), true);
        for n in 1..=40 {
            engine.commit(&numbered(n), Durability::Durable).unwrap();
        }
    }
    let data = dir.path().join(DATA);
    let image = fs::read(&data).unwrap();
    let metas = [0, PAGE_BYTES].map(|at| format::Meta::decode(&image[at..]).unwrap());
    let meta = metas.into_iter().max_by_key(|meta| meta.transaction).unwrap();
    let at = meta.freelist as usize * PAGE_BYTES;
    let ids = format::decode_freelist(&image[at..at + PAGE_BYTES], meta.pages).unwrap();
    assert!(ids.len() > 3 && !ids.contains(&meta.root));
    remove_checksums(dir.path());
    let found = |ids: &[u64]| {
        let mut image = image.clone();
        let list = format::encode_freelist(meta.freelist, ids, 1, PAGE_BYTES);
        image[at..at + PAGE_BYTES].copy_from_slice(&list);
        fs::write(&data, &image).unwrap();
        let engine = open_small(dir.path(), true);
        engine.check().map_err(|error| error.to_string())
    };
    assert_eq!(found(&ids).unwrap().unused, ids.len() as u64);
    let error = found(&ids[1..]).unwrap_err();
    assert!(error.contains(&format!("page {}: it is neither", ids[0])), "{error}");
    let mut more = ids.clone();
    more.push(meta.root);
    more.sort_unstable();
    let error = found(&more).unwrap_err();
    assert!(error.contains(&format!("page {}: it is in use and", meta.root)), "{error}");
    // Opening the file already detects this damage.
    fs::write(&data, &image).unwrap();
    let file = File::options().write(true).open(&data).unwrap();
    file.write_all_at(&1_u64.to_le_bytes(), (at + 16) as u64).unwrap();
    let error = try_open(dir.path(), &small(true)).err().unwrap();
    assert!(error.to_string().contains("number 0 of its free pages is 1"), "{error}");
}

#[test]
fn the_lengths_of_large_values_are_known_without_reading_them() {
    let (dir, mut rng) = (tempfile::tempdir().unwrap(), Rng::new(1));
    let lengths = Vec::from_iter((0..300).map(|n| 9000 + 37 * n));
    let key = |n: usize| n.to_be_bytes().to_vec();
    let mut batch = Batch::default();
    for (n, length) in lengths.iter().enumerate() {
        batch.put(Table::Key, key(n), rng.bytes(*length));
    }
    open(dir.path()).commit(&batch, Durability::Durable).unwrap();

    let (engine, recorder) = recorded(dir.path(), &Options::defaults(&ABOUT));
    let (view, before) = (engine.view().unwrap(), recorder.bytes_read.load(Ordering::Acquire));
    for (n, length) in lengths.iter().enumerate() {
        assert_eq!(view.length_hint(Table::Key, &key(n)).unwrap(), Some(*length));
    }
    let read = recorder.bytes_read.load(Ordering::Acquire) - before;
    assert!(read < lengths.iter().sum::<usize>() / 20, "{read}");
    assert_eq!(view.length_hint(Table::Key, &key(300)).unwrap(), None);
}
