//! The directory `member/snap`: snapshot files, databases received from a leader, and the remains
//! of both after a crash. An engine may have its `db` file in the same directory. This module does
//! not touch that file.
//!
//! A file is renamed to its final name only after its content is durable, so a file with a final
//! name is always complete.
//!
//! The newest snapshot is also copied to `member/snap.copy`, unless it is large. Only a snapshot
//! shows whether there are v2 keys, so a member cannot start without its snapshot even if there are
//! none.

mod receiver;
mod scrub;

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use prost::encoding::encoded_len_varint;
use quorate_proto::{raftpb, walpb};

pub use self::receiver::DbReceiver;
pub use self::scrub::{DAMAGED_SNAPSHOT, checksum_index};
use quorate_core::apply::StoredState;
use quorate_core::bbolt::{ReadAt, Reader};
use quorate_core::cluster::membership::Membership;
use quorate_core::snap::{
    SnapDamage, SnapName, V2Membership, db_name, decode, frame, outline, parse_db_name,
    place_of_data,
};
use quorate_core::types::{ClusterId, MemberId};

use super::FileError;
use crate::disk::{DiskFile, OpenMode, SharedDisk, read_file};

/// Larger snapshot data is written in chunks that bypass the page cache. Otherwise the final fsync
/// would flush all of it at once, and stall the WAL's fsyncs.
const CACHED_MAX: u64 = 1 << 20;
/// The chunk size for writing snapshot data that is in memory.
const PIECE: usize = 256 << 10;

/// A snapshot with more data than this gets no copy, which would double the work. Only v2 keys can
/// make a snapshot this large.
const COPIED_MAX: u64 = 1 << 20;

/// Why a snapshot could not be saved or read.
#[derive(thiserror::Error, Clone, Debug)]
pub enum SnapError {
    #[error(transparent)]
    Io(#[from] FileError),
    #[error("{} is missing, although a snapshot at index {index} says that it was received", path.display())]
    NoDb { path: PathBuf, index: u64 },
}

/// The snapshots of a member.
#[derive(Clone, Debug)]
pub struct SnapDir {
    disk: SharedDisk,
    dir: PathBuf,
}

/// The path of a saved snapshot file, and how long its encoding and its fsync took.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SavedSnapshot {
    pub path: PathBuf,
    pub encoding: Duration,
    pub sync: Duration,
}

/// A source of snapshot data. It passes the bytes to a callback in chunks, and can be called more
/// than once.
pub type Data<'d> = dyn Fn(&mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> + 'd;

/// A reader for the data section of a snapshot file.
#[derive(Debug)]
pub struct SavedData {
    pub name: SnapName,
    file: Box<dyn DiskFile>,
    place: Range<u64>,
}

impl ReadAt for SavedData {
    fn size(&self) -> io::Result<u64> {
        Ok(self.place.end - self.place.start)
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        let from = self.place.end.min(self.place.start + at);
        let length = (self.place.end - from).min(buffer.len() as u64) as usize;
        DiskFile::read_at(&*self.file, &mut buffer[..length], from)
    }
}

/// The newest usable snapshot, and the corrupt files that were moved aside while looking for it.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct LoadedSnapshot {
    pub snapshot: Option<raftpb::Snapshot>,
    /// The original paths of the corrupt files, which were renamed to end in `.broken`.
    pub broken: Vec<(PathBuf, SnapDamage)>,
}

impl SnapDir {
    /// Opens the snapshot directory `dir`, creating it if needed. Removes unfinished files left by
    /// an earlier process.
    pub fn open(disk: SharedDisk, dir: &Path) -> Result<Self, SnapError> {
        disk.create_dir_all(dir).map_err(FileError::at("create", dir))?;
        for name in disk.list(dir).map_err(FileError::at("list", dir))? {
            if is_unfinished(&name) {
                let path = dir.join(name);
                disk.remove_file(&path).map_err(FileError::at("remove", &path))?;
            }
        }
        Ok(SnapDir::at(disk, dir))
    }

    /// Returns a handle for reading the snapshots in `dir`, without creating or cleaning the
    /// directory.
    pub fn at(disk: SharedDisk, dir: &Path) -> Self {
        SnapDir { disk, dir: dir.to_path_buf() }
    }

    /// Durably writes the file for `snapshot`. The WAL's snapshot record may be written only
    /// afterwards.
    ///
    /// # Errors
    /// `Io`; nothing has changed then.
    /// # Panics
    /// If the snapshot has no metadata.
    pub fn save(&self, snapshot: &raftpb::Snapshot) -> Result<SavedSnapshot, SnapError> {
        let metadata = snapshot.metadata.as_ref().expect("a snapshot has an index and a term");
        let data = &snapshot.data;
        self.save_data(metadata, data.len() as u64, &|add| data.chunks(PIECE).try_for_each(add))
    }

    /// Like [`SnapDir::save`], but streams the data instead of holding it all in memory. `length`
    /// is the data's approximate size.
    pub fn save_data(
        &self,
        metadata: &raftpb::SnapshotMetadata,
        length: u64,
        data: &Data<'_>,
    ) -> Result<SavedSnapshot, SnapError> {
        let name = SnapName { term: metadata.term, index: metadata.index }.to_string();
        let aside = self.dir.join(format!("tmp.{name}"));
        let path = self.dir.join(name);
        let file =
            self.disk.open(&aside, OpenMode::Truncate).map_err(FileError::at("create", &aside))?;
        let started = Instant::now();
        let outcome = write_all(&*file, metadata, length, data)
            .map_err(FileError::at("write", &aside))
            .and_then(|()| {
                let encoding = started.elapsed();
                file.sync_all().map_err(FileError::at("sync", &aside))?;
                Ok((encoding, started.elapsed() - encoding))
            });
        let (encoding, sync) = match outcome {
            Ok(took) => took,
            Err(error) => {
                // The file may have taken the disk's last space. If it cannot be removed now, the
                // next start removes it.
                self.disk.remove_file(&aside).ok();
                return Err(error.into());
            }
        };
        self.publish(&aside, &path)?;
        self.write_copy(&path, length);
        Ok(SavedSnapshot { path, encoding, sync })
    }

    /// Copies the snapshot file at `path`, whose data has about `length` bytes. The copy is not
    /// synced and a failure is only logged, because the copy has a checksum and a start rewrites
    /// it.
    fn write_copy(&self, path: &Path, length: u64) {
        if length > COPIED_MAX {
            return;
        }
        let copy = self.copy_path();
        let written = read_file(&*self.disk, path)
            .and_then(|bytes| self.disk.open(&copy, OpenMode::Truncate)?.write_at(&bytes, 0));
        if let Err(error) = written {
            tracing::warn!(path = %copy.display(), %error, "cannot keep a copy of the newest snapshot file");
        }
    }

    /// Copies the intact snapshot file of `record`, which holds `data`, unless an intact copy
    /// already exists.
    pub fn ensure_copy(&self, record: &walpb::Snapshot, data: &SavedData) {
        if !matches!(self.load_copy(record), Ok(Some(_))) {
            self.write_copy(&self.path_of(record), data.place.end - data.place.start);
        }
    }

    /// Loads the snapshot that the WAL's `record` refers to. Returns `None` if its file is missing
    /// or corrupt.
    pub fn load(&self, record: &walpb::Snapshot) -> Result<Option<raftpb::Snapshot>, SnapError> {
        self.load_from(&self.path_of(record), record)
    }

    /// Like [`SnapDir::load`], but reads the copy.
    pub fn load_copy(
        &self,
        record: &walpb::Snapshot,
    ) -> Result<Option<raftpb::Snapshot>, SnapError> {
        self.load_from(&self.copy_path(), record)
    }

    fn load_from(
        &self,
        path: &Path,
        record: &walpb::Snapshot,
    ) -> Result<Option<raftpb::Snapshot>, SnapError> {
        match read_file(&*self.disk, path) {
            Ok(bytes) => Ok(decode(bytes.into()).ok().filter(|snapshot| is_of(snapshot, record))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(FileError::at("read", path)(error).into()),
        }
    }

    /// Returns the path of the snapshot file that the WAL's `record` refers to.
    pub fn path_of(&self, record: &walpb::Snapshot) -> PathBuf {
        self.dir.join(SnapName { term: record.term(), index: record.index() }.to_string())
    }

    /// The copy is outside the snapshot directory, because etcd warns about unknown files there.
    fn copy_path(&self) -> PathBuf {
        self.dir.with_extension("copy")
    }

    /// Opens the snapshot that the WAL's `record` refers to. Returns the snapshot without its data,
    /// and a reader for the data. Returns `None` if the file is missing or corrupt, a case that
    /// [`SnapDir::of_record`] handles.
    pub fn open_record(
        &self,
        record: &walpb::Snapshot,
    ) -> Result<Option<(raftpb::Snapshot, SavedData)>, SnapError> {
        let name = SnapName { term: record.term(), index: record.index() };
        let path = self.dir.join(name.to_string());
        if !self.disk.exists(&path).map_err(FileError::at("examine", &path))? {
            return Ok(None);
        }
        let file = self.disk.open(&path, OpenMode::Read).map_err(FileError::at("open", &path))?;
        let outlined = outline(&file).map_err(FileError::at("read", &path))?;
        let found = outlined.filter(|(snapshot, _)| is_of(snapshot, record));
        Ok(found.map(|(snapshot, place)| (snapshot, SavedData { name, file, place })))
    }

    /// The name of the newest file, which may be damaged, or have no record in the WAL.
    pub fn newest_name(&self) -> Result<Option<SnapName>, SnapError> {
        Ok(self.names(".snap")?.iter().rev().find_map(|name| SnapName::parse(name)))
    }

    /// Opens the data of the newest snapshot file without any checks. The file may be corrupt, or
    /// have no record in the WAL.
    pub fn open_newest_unchecked(&self) -> Result<Option<SavedData>, SnapError> {
        let Some(name) = self.newest_name()? else { return Ok(None) };
        let path = self.dir.join(name.to_string());
        let file = self.disk.open(&path, OpenMode::Read).map_err(FileError::at("open", &path))?;
        let place = place_of_data(&file).map_err(FileError::at("read", &path))?;
        Ok(place.map(|place| SavedData { name, file, place }))
    }

    /// Loads the newest snapshot that has a record in `valid`, the WAL's valid snapshot records. A
    /// corrupt file is renamed to `<name>.broken`. A file without a WAL record is skipped, because
    /// the member stopped before that snapshot took effect.
    ///
    /// # Errors
    /// `Io` if a file cannot be read. Such a file does not count as corrupt.
    pub fn load_newest(&self, valid: &[walpb::Snapshot]) -> Result<LoadedSnapshot, SnapError> {
        let mut loaded = LoadedSnapshot::default();
        for name in self.names(".snap")?.iter().rev() {
            let path = self.dir.join(name);
            let bytes = read_file(&*self.disk, &path).map_err(FileError::at("read", &path))?;
            match decode(bytes.into()) {
                Ok(snapshot) => {
                    let metadata = snapshot.metadata.clone().unwrap_or_default();
                    let known = valid.iter().any(|record| {
                        (record.index(), record.term()) == (metadata.index, metadata.term)
                    });
                    if known {
                        loaded.snapshot = Some(snapshot);
                        break;
                    }
                }
                Err(damage) => {
                    let aside = self.dir.join(format!("{name}.broken"));
                    self.disk.rename(&path, &aside).map_err(FileError::at("rename", &path))?;
                    loaded.broken.push((path, damage));
                }
            }
        }
        Ok(loaded)
    }

    /// Loads the snapshot that the WAL's `record` refers to. If its file is missing or corrupt,
    /// returns a snapshot with only the record's fields. `valid` lists all valid snapshot records.
    pub fn of_record(
        &self,
        record: &walpb::Snapshot,
        valid: &[walpb::Snapshot],
    ) -> Result<raftpb::Snapshot, SnapError> {
        let LoadedSnapshot { snapshot, broken } = self.load_newest(valid)?;
        for (path, damage) in broken {
            tracing::warn!(path = %path.display(), %damage, "put a broken snapshot file aside");
        }
        let own = snapshot.filter(|snapshot| is_of(snapshot, record));
        Ok(own.unwrap_or_else(|| raftpb::Snapshot {
            data: Default::default(),
            metadata: Some(raftpb::SnapshotMetadata {
                conf_state: record.conf_state.clone(),
                index: record.index(),
                term: record.term(),
            }),
        }))
    }

    /// The path of the database received for the snapshot at `index`, if it is there.
    pub fn received_db(&self, index: u64) -> Result<Option<PathBuf>, SnapError> {
        let path = self.dir.join(db_name(index));
        let there = self.disk.exists(&path).map_err(FileError::at("examine", &path))?;
        Ok(there.then_some(path))
    }

    /// Builds snapshot data from the membership in the database at `path`. From 3.8 on, etcd sends
    /// its snapshots without data.
    pub fn data_of_db(&self, path: &Path) -> Result<Vec<u8>, FileError> {
        let read = || {
            let file = self.disk.open(path, OpenMode::Read)?;
            let database = Reader::open(file).map_err(io::Error::other)?;
            let blank = Membership::new(ClusterId(0), MemberId(0), 0);
            let stored = StoredState::read(&database, blank).map_err(io::Error::other)?;
            Ok(V2Membership::from(&stored.members).to_v2_store())
        };
        read().map_err(FileError::at("read the members in", path))
    }

    /// Removes the received databases for snapshots below `index`, and their checksum files.
    /// Returns the removed databases.
    pub fn release_dbs(&self, index: u64) -> Result<Vec<PathBuf>, SnapError> {
        self.remove_dbs(&|of| of < index)
    }

    /// Like [`SnapDir::release_dbs`], for the indexes that `is_unneeded` accepts.
    pub fn remove_dbs(&self, is_unneeded: &dyn Fn(u64) -> bool) -> Result<Vec<PathBuf>, SnapError> {
        let mut removed = Vec::new();
        for name in self.disk.list(&self.dir).map_err(FileError::at("list", &self.dir))? {
            let database = parse_db_name(&name);
            if database.or_else(|| checksum_index(&name)).is_some_and(is_unneeded) {
                let path = self.dir.join(name);
                self.disk.remove_file(&path).map_err(FileError::at("remove", &path))?;
                removed.extend(database.map(|_| path));
            }
        }
        Ok(removed)
    }

    /// Removes the oldest snapshots until `keep` remain, and likewise the oldest received
    /// databases. A `keep` of 0 keeps all. `recorded` is the index of the newest snapshot in the
    /// WAL. That snapshot and its database are never removed, and later files are neither removed
    /// nor counted. Returns the removed files.
    pub fn purge(&self, keep: usize, recorded: u64) -> Result<Vec<PathBuf>, SnapError> {
        // A start does not use a later file, because its record is missing.
        let known = |name: &str| SnapName::parse(name).is_some_and(|of| of.index <= recorded);
        let mut removed = super::purge(&*self.disk, &self.dir, keep, known)?;
        let old = |name: &str| parse_db_name(name).is_some_and(|of| of < recorded);
        removed.extend(super::purge(&*self.disk, &self.dir, keep, old)?);
        Ok(removed)
    }

    /// The directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the names of the finished files that end in `suffix`, in ascending order.
    fn names(&self, suffix: &str) -> Result<Vec<String>, SnapError> {
        let mut names = self.disk.list(&self.dir).map_err(FileError::at("list", &self.dir))?;
        names.retain(|name| name.ends_with(suffix) && is_finished(name));
        Ok(names)
    }

    fn publish(&self, aside: &Path, path: &Path) -> Result<(), FileError> {
        self.disk.rename(aside, path).map_err(FileError::at("rename", aside))?;
        self.disk.sync_dir(&self.dir).map_err(FileError::at("sync", &self.dir))
    }
}

/// Whether `name` is the final name of a snapshot or a received database.
fn is_finished(name: &str) -> bool {
    SnapName::parse(name).is_some() || parse_db_name(name).is_some()
}

/// Whether `name` is the temporary name of a file that a member is still writing. etcd's temporary
/// names end in a random number.
fn is_unfinished(name: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    name.strip_prefix("tmp.").is_some_and(is_finished)
        || name.strip_prefix("tmp").is_some_and(is_number)
        || name.strip_prefix("db.tmp.").is_some_and(|end| end == "reclaim" || is_number(end))
}

/// Whether `snapshot` has the index and term of `record`.
fn is_of(snapshot: &raftpb::Snapshot, record: &walpb::Snapshot) -> bool {
    let metadata = snapshot.metadata.as_ref();
    metadata.is_some_and(|m| (m.index, m.term) == (record.index(), record.term()))
}

/// Writes a snapshot whose data has about `length` bytes.
fn write_all(
    file: &dyn DiskFile,
    metadata: &raftpb::SnapshotMetadata,
    length: u64,
    data: &Data<'_>,
) -> io::Result<()> {
    // The data's offset depends on the data itself: the header holds the length twice, and a varint
    // checksum that takes 5 bytes in 15 of 16 files. Guess the offset, and rewrite the file if the
    // guess was wrong.
    let mut begin = 8 + 2 * encoded_len_varint(length) as u64;
    let is_long = length > CACHED_MAX;
    loop {
        if is_long {
            // An append requires the file to end at the append's offset.
            file.set_size(0)?;
            file.append_at(&[], 0, begin)?;
        }
        let (mut crc, mut at) = (0, begin);
        data(&mut |piece| {
            match is_long {
                true => file.append_at(piece, at, 0)?,
                false => file.write_at(piece, at)?,
            }
            crc = crc32c::crc32c_append(crc, piece);
            at += piece.len() as u64;
            Ok(())
        })?;
        let (head, end) = frame(crc, (at - begin) as usize, Some(metadata));
        if head.len() as u64 == begin {
            file.write_at(&head, 0)?;
            file.write_at(&end, at)?;
            return file.set_size(at + end.len() as u64);
        }
        begin = head.len() as u64;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::disk::{Disk, Fault, MemDisk, OsDisk};
    use quorate_core::snap::encode;

    fn snapshot(term: u64, index: u64) -> raftpb::Snapshot {
        raftpb::Snapshot {
            data: "{}".into(),
            metadata: Some(raftpb::SnapshotMetadata { conf_state: None, index, term }),
        }
    }

    fn record(term: u64, index: u64) -> walpb::Snapshot {
        walpb::Snapshot { index: Some(index), term: Some(term), conf_state: None }
    }

    fn open() -> (MemDisk, SnapDir) {
        let mem = MemDisk::new();
        let snaps = SnapDir::open(Arc::new(mem.clone()), Path::new("/s")).unwrap();
        mem.sync_dir(Path::new("/")).unwrap();
        (mem, snaps)
    }

    #[test]
    fn the_newest_with_a_wal_record_is_loaded_and_broken_ones_are_put_aside() {
        let (mem, snaps) = open();
        for (term, index) in [(1, 10), (1, 20), (2, 30), (2, 40)] {
            snaps.save(&snapshot(term, index)).unwrap();
        }
        let valid = [record(0, 0), record(1, 10), record(1, 20), record(2, 30)];
        assert_eq!(snaps.load_newest(&valid).unwrap().snapshot, Some(snapshot(2, 30)));
        let broken = Path::new("/s/0000000000000002-000000000000001e.snap");
        mem.open(broken, OpenMode::Write).unwrap().write_at(b"?", 4).unwrap();
        let loaded = snaps.load_newest(&valid).unwrap();
        assert_eq!(loaded.snapshot, Some(snapshot(1, 20)));
        assert_eq!(loaded.broken.len(), 1);
        assert!(mem.exists(&broken.with_extension("snap.broken")).unwrap());
        assert_eq!(snaps.load_newest(&[record(1, 20)]).unwrap().broken, []);
        assert_eq!(snaps.load_newest(&[record(0, 0)]).unwrap(), LoadedSnapshot::default());
    }

    #[test]
    fn only_files_of_a_member_are_removed_or_renamed() {
        let (mem, _) = open();
        let users = ["backup.snap", "db.tmp.mine", "tmp", "tmp-backup.db", "tmp.db"];
        let members = ["db.tmp.123", "db.tmp.reclaim", "tmp.0000000000000007.snap.db", "tmp4711"];
        for name in users.iter().chain(&members) {
            mem.open(&Path::new("/s").join(name), OpenMode::Truncate).unwrap();
        }
        let snaps = SnapDir::open(Arc::new(mem.clone()), Path::new("/s")).unwrap();
        assert_eq!(snaps.load_newest(&[]).unwrap(), LoadedSnapshot::default());
        assert_eq!(mem.list(Path::new("/s")).unwrap(), users);
    }

    #[test]
    fn the_copy_stands_only_for_its_own_snapshot() {
        let (_, snaps) = open();
        snaps.save(&snapshot(1, 10)).unwrap();
        snaps.save(&snapshot(1, 20)).unwrap();
        assert_eq!(snaps.load_copy(&record(1, 20)).unwrap(), Some(snapshot(1, 20)));
        assert_eq!(snaps.load_copy(&record(2, 20)).unwrap(), None);
        assert_eq!(snaps.load_copy(&record(1, 10)).unwrap(), None);
        // Simulate a crash before the later snapshot's WAL record was written.
        let (_, data) = snaps.open_record(&record(1, 10)).unwrap().unwrap();
        snaps.ensure_copy(&record(1, 10), &data);
        assert_eq!(snaps.load_copy(&record(1, 10)).unwrap(), Some(snapshot(1, 10)));
    }

    #[test]
    fn long_data_stays_in_its_file() {
        let (_, snaps) = open();
        for (index, length) in (1..).zip([1, 127, 128, 16_383, 16_384, 600_000]) {
            let saved = raftpb::Snapshot { data: vec![b'x'; length].into(), ..snapshot(1, index) };
            let metadata = saved.metadata.as_ref().unwrap();
            // The length passed below is deliberately wrong.
            let data = |add: &mut dyn FnMut(&[u8]) -> io::Result<()>| {
                saved.data.chunks(1000).try_for_each(add)
            };
            snaps.save_data(metadata, 1000, &data).unwrap();
            let (found, data) = snaps.open_record(&record(1, index)).unwrap().unwrap();
            assert_eq!(found, raftpb::Snapshot { data: Default::default(), ..saved.clone() });
            let mut read = vec![0; length + 1];
            assert_eq!(data.read_at(&mut read, 0).unwrap(), length);
            assert!(read[..length] == saved.data && data.size().unwrap() == length as u64);
            assert!(snaps.load_newest(&[record(1, index)]).unwrap().snapshot == Some(saved));
        }
        assert!(snaps.open_record(&record(2, 1)).unwrap().is_none());
    }

    #[test]
    fn data_that_is_written_with_direct_io_makes_the_same_file() {
        let dir = tempfile::tempdir().unwrap();
        let snaps = SnapDir::open(Arc::new(OsDisk), dir.path()).unwrap();
        // With the last two lengths, the header is respectively shorter and longer than guessed,
        // which forces a rewrite.
        for (index, length) in (1..).zip([(1 << 20) + 7, 300, (2 << 20) + 4096]) {
            let mut random = fastrand::Rng::with_seed(index);
            let data = std::iter::repeat_with(|| random.u8(1..)).take(length).collect();
            let saved = raftpb::Snapshot { data, ..snapshot(1, index) };
            let data = |add: &mut dyn FnMut(&[u8]) -> io::Result<()>| {
                saved.data.chunks(100_003).try_for_each(add)
            };
            let metadata = saved.metadata.as_ref().unwrap();
            let path = snaps.save_data(metadata, CACHED_MAX + 1, &data).unwrap().path;
            assert!(std::fs::read(path).unwrap() == encode(&saved), "{length} bytes");
            let newest = snaps.open_newest_unchecked().unwrap().unwrap();
            assert_eq!((newest.name.index, newest.size().unwrap()), (index, length as u64));
        }
    }

    #[test]
    fn what_was_saved_survives_a_crash_and_what_failed_leaves_nothing() {
        let (mem, snaps) = open();
        snaps.save(&snapshot(1, 10)).unwrap();
        for n in 0.. {
            mem.fail_from(mem.changes() + n, Fault::NoSpace);
            let saved = snaps.save(&snapshot(1, 20));
            mem.heal();
            for seed in 0..8 {
                let disk = mem.crash(seed);
                let snaps = SnapDir::open(Arc::new(disk.clone()), Path::new("/s")).unwrap();
                let loaded = snaps.load_newest(&[record(1, 10), record(1, 20)]).unwrap();
                assert_eq!(loaded.broken, []);
                let index = loaded.snapshot.unwrap().metadata.unwrap().index;
                assert_eq!(index, if saved.is_ok() { 20 } else { 10 });
                let names = disk.list(Path::new("/s")).unwrap();
                assert!(names.iter().all(|name| name.ends_with(".snap")), "{names:?}");
            }
            match saved {
                Ok(_) => break,
                Err(error) => assert!(error.to_string().contains("/s/tmp.")),
            }
            assert!(n < 10);
        }
    }

    #[test]
    fn a_received_backend_has_its_name_when_all_of_it_is_there() {
        let (mem, snaps) = open();
        let mut receiver = snaps.receive_db(7).unwrap();
        receiver.write(b"ne").unwrap();
        receiver.write(b"w").unwrap();
        assert_eq!(receiver.size(), 3);
        assert_eq!(snaps.received_db(7).unwrap(), None);
        let path = receiver.finish().unwrap();
        assert_eq!(snaps.received_db(7).unwrap(), Some(path.clone()));
        assert_eq!(read_file(&mem.crash(0), &path).unwrap(), b"new");
        // An aborted download leaves no file.
        let mut receiver = snaps.receive_db(8).unwrap();
        receiver.write(b"half").unwrap();
        drop(receiver);
        assert_eq!(
            mem.list(Path::new("/s")).unwrap(),
            [db_name(7), scrub::checksum_name(7, crc32c::crc32c(b"new"))]
        );
    }

    #[test]
    fn a_database_that_is_received_twice_has_its_checksum_after_any_crash() {
        let should_continue = &mut |_| std::ops::ControlFlow::Continue(());
        for step in 0..10 {
            let (mem, snaps) = open();
            let receive = |bytes: &[u8]| {
                let mut receiver = snaps.receive_db(7)?;
                receiver.write(bytes)?;
                receiver.finish()
            };
            let path = receive(b"first").unwrap();
            mem.fail_from(mem.changes() + step, Fault::Io);
            assert!(receive(b"second").is_ok() || step < 9);
            for seed in 0..8 {
                let after = SnapDir::at(Arc::new(mem.crash(seed)), snaps.dir());
                assert_eq!(after.scrub_db(7, should_continue).unwrap(), None);
                after.disk.open(&path, OpenMode::Write).unwrap().write_at(b"?", 2).unwrap();
                assert!(after.scrub_db(7, should_continue).unwrap().is_some());
            }
        }
    }

    #[test]
    fn a_scrub_finds_damaged_replaced_and_missing_snapshots() {
        let (mem, snaps) = open();
        let paths = [1, 2, 3, 4].map(|index| snaps.save(&snapshot(1, index)).unwrap().path);
        let found = |recorded| {
            let damaged = snaps.scrub(Some(recorded), &mut |_| std::ops::ControlFlow::Continue(()));
            Vec::from_iter(damaged.unwrap().iter().map(|file| file.number))
        };
        assert!(found(4).is_empty());
        mem.open(&paths[0], OpenMode::Write).unwrap().write_at(b"??", 12).unwrap();
        mem.rename(&paths[3], &paths[1]).unwrap();
        assert_eq!((found(1), found(4)), (vec![1], vec![1, 2, 4]));
        [1, 2].into_iter().try_for_each(|index| snaps.discard(index)).unwrap();
        assert!(found(3).is_empty());
        assert_eq!(mem.list(snaps.dir()).unwrap()[1..], [DAMAGED_SNAPSHOT]);
    }

    #[test]
    fn old_files_are_purged() {
        let (mem, snaps) = open();
        for index in 1..=4 {
            snaps.save(&snapshot(1, index)).unwrap();
            snaps.receive_db(index).unwrap().finish().unwrap();
        }
        assert_eq!(snaps.purge(0, 9).unwrap(), Vec::<PathBuf>::new());
        // Simulate a crash before the later snapshots' WAL records were written.
        assert_eq!(snaps.purge(1, 1).unwrap(), Vec::<PathBuf>::new());
        assert_eq!(snaps.purge(3, 4).unwrap().len(), 1);
        assert_eq!(snaps.purge(3, 5).unwrap().len(), 1);
        assert_eq!(snaps.release_dbs(4).unwrap().len(), 2);
        assert_eq!(
            mem.list(Path::new("/s")).unwrap(),
            [
                "0000000000000001-0000000000000002.snap",
                "0000000000000001-0000000000000003.snap",
                "0000000000000001-0000000000000004.snap",
                "0000000000000004.snap.db",
                "0000000000000004.snap.db.crc-00000000",
            ]
        );
    }
}
