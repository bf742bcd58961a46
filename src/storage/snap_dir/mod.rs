//! The directory `member/snap`: snapshot files, databases received from a leader, and the remains of both after a
//! crash. An engine may have its `db` file in the same directory. This module does not touch that file.
//!
//! A file gets its name when its content is on disk, so a name always has its whole content.
//!
//! The newest snapshot has a copy beside the directory, `member/snap.copy`, unless it is large. Only a snapshot tells
//! whether there are keys of the v2 API, so a member cannot start without it even if there are none.

mod scrub;

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use prost::encoding::encoded_len_varint;
use quorate_proto::{raftpb, walpb};

use self::scrub::checksum_name;
pub use self::scrub::{DAMAGED_SNAPSHOT, checksum_index};
use quorate_core::apply::StoredState;
use quorate_core::bbolt::{ReadAt, Reader};
use quorate_core::cluster::membership::Membership;
use quorate_core::snap::{
    SnapDamage, SnapName, V2Membership, db_name, decode, frame, outline, parse_db_name,
    place_of_data,
};
use quorate_core::types::{ClusterId, MemberId};
use quorate_telemetry::metrics::Metrics;

use super::FileError;
use crate::disk::{DiskFile, OpenMode, SharedDisk, read_file};
use crate::spool::SYNC_BYTES;

/// Larger data goes to the disk piece by piece, past the system's cache. Otherwise its sync would
/// write all of it at once, and each sync of the WAL would wait for that.
const CACHED_MAX: u64 = 1 << 20;
/// The bytes in such a piece, of data that is in memory.
const PIECE: usize = 256 << 10;

/// Larger data gets no copy, which would double the work of a snapshot. Only keys of the v2 API
/// make it this large.
const COPIED_MAX: u64 = 1 << 20;

/// Why snapshots cannot be kept or read.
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

/// A snapshot file that was written, and how long parts of that took.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SavedSnapshot {
    pub path: PathBuf,
    pub encoding: Duration,
    pub sync: Duration,
}

/// Data for a snapshot. It hands its bytes over piece by piece, and can do so again.
pub type Data<'d> = dyn Fn(&mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> + 'd;

/// The data of a snapshot in its file.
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

/// The newest snapshot that can be used, and the damaged snapshots that were put aside before it.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct LoadedSnapshot {
    pub snapshot: Option<raftpb::Snapshot>,
    /// Files that were not snapshots, under their old names, now ending in `.broken`.
    pub broken: Vec<(PathBuf, SnapDamage)>,
}

impl SnapDir {
    /// The snapshots in `dir`, which is made if it does not exist; half-made files of an earlier
    /// process are removed.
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

    /// The snapshots in `dir` as they are, for a reader.
    pub fn at(disk: SharedDisk, dir: &Path) -> Self {
        SnapDir { disk, dir: dir.to_path_buf() }
    }

    /// Writes the file for `snapshot`; it is on disk when this returns. The WAL's snapshot record may
    /// be written only afterwards.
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

    /// As [`SnapDir::save`], without the data in memory as a whole. It has about `length` bytes.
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
                // The file may have taken the disk's last space. If it cannot be removed now, the next start removes
                // it.
                self.disk.remove_file(&aside).ok();
                return Err(error.into());
            }
        };
        self.publish(&aside, &path)?;
        self.write_copy(&path, length);
        Ok(SavedSnapshot { path, encoding, sync })
    }

    /// Copies the snapshot file at `path`, whose data has about `length` bytes. The copy needs no sync, and may fail:
    /// it has a checksum, and a start writes it again.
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

    /// Copies the sound file of `record`, which holds `data`, unless it has a sound copy.
    pub fn ensure_copy(&self, record: &walpb::Snapshot, data: &SavedData) {
        if !matches!(self.load_copy(record), Ok(Some(_))) {
            self.write_copy(&self.path_of(record), data.place.end - data.place.start);
        }
    }

    /// The snapshot that the WAL's `record` is about, if its file is sound.
    pub fn load(&self, record: &walpb::Snapshot) -> Result<Option<raftpb::Snapshot>, SnapError> {
        self.load_from(&self.path_of(record), record)
    }

    /// As [`SnapDir::load`], from the copy.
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

    /// The file of the snapshot that the WAL's `record` is about.
    pub fn path_of(&self, record: &walpb::Snapshot) -> PathBuf {
        self.dir.join(SnapName { term: record.term(), index: record.index() }.to_string())
    }

    /// Outside of the directory, because etcd warns of unknown files there.
    fn copy_path(&self) -> PathBuf {
        self.dir.with_extension("copy")
    }

    /// The snapshot that the WAL's `record` is about, without its data, and the data in its file.
    /// `None` if there is no sound file: [`SnapDir::of_record`] looks further.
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

    /// The data in the newest file. Nothing is checked: the file may be damaged, or have no record
    /// in the WAL.
    pub fn open_newest_unchecked(&self) -> Result<Option<SavedData>, SnapError> {
        let Some(name) = self.newest_name()? else { return Ok(None) };
        let path = self.dir.join(name.to_string());
        let file = self.disk.open(&path, OpenMode::Read).map_err(FileError::at("open", &path))?;
        let place = place_of_data(&file).map_err(FileError::at("read", &path))?;
        Ok(place.map(|place| SavedData { name, file, place }))
    }

    /// The newest snapshot among `valid`, the WAL's valid snapshot records. A damaged file is renamed to
    /// `<name>.broken`. A file without a WAL record is left out, because its member stopped before the snapshot
    /// counted.
    ///
    /// # Errors
    /// `Io`: a file that cannot be read does not count as damaged.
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

    /// The snapshot that the WAL's `record` is about: its file, or the record itself where that
    /// file is not sound. `valid` are all records that may be started from.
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

    /// Begins to receive the backend for the snapshot at `index`.
    pub fn receive_db(&self, index: u64) -> Result<DbReceiver, SnapError> {
        let aside = self.dir.join(format!("tmp.{}", db_name(index)));
        let file =
            self.disk.open(&aside, OpenMode::Truncate).map_err(FileError::at("create", &aside))?;
        let (snaps, started) = (self.clone(), Instant::now());
        Ok(DbReceiver { snaps, index, aside, file, at: 0, crc: 0, started, finished: false })
    }

    /// The path of the database received for the snapshot at `index`, if it is there.
    pub fn received_db(&self, index: u64) -> Result<Option<PathBuf>, SnapError> {
        let path = self.dir.join(db_name(index));
        let there = self.disk.exists(&path).map_err(FileError::at("examine", &path))?;
        Ok(there.then_some(path))
    }

    /// The members in the database received for the snapshot at `index`, as the data of a snapshot.
    /// From 3.8 on, etcd sends its snapshots without data.
    pub fn data_of_db(&self, index: u64) -> Result<Vec<u8>, FileError> {
        let path = self.dir.join(db_name(index));
        let read = || {
            let file = self.disk.open(&path, OpenMode::Read)?;
            let database = Reader::open(file).map_err(io::Error::other)?;
            let blank = Membership::new(ClusterId(0), MemberId(0), 0);
            let stored = StoredState::read(&database, blank).map_err(io::Error::other)?;
            Ok(V2Membership::from(&stored.members).to_v2_store())
        };
        read().map_err(FileError::at("read the members in", &path))
    }

    /// Removes received databases for snapshots below `index`, and their checksums. Returns the databases.
    pub fn release_dbs(&self, index: u64) -> Result<Vec<PathBuf>, SnapError> {
        let mut removed = Vec::new();
        for name in self.disk.list(&self.dir).map_err(FileError::at("list", &self.dir))? {
            let database = parse_db_name(&name);
            if database.or_else(|| checksum_index(&name)).is_some_and(|of| of < index) {
                let path = self.dir.join(name);
                self.disk.remove_file(&path).map_err(FileError::at("remove", &path))?;
                removed.extend(database.map(|_| path));
            }
        }
        Ok(removed)
    }

    /// Removes the oldest snapshots until `keep` remain, and the oldest received databases in the
    /// same way; 0 keeps all. `recorded` is the index of the newest snapshot in the WAL. This
    /// snapshot always stays, as do its database and all later files, which do not count. Returns
    /// the removed files.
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

    /// Ascending.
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

/// Whether a member gives this name to a snapshot or to a received database.
fn is_finished(name: &str) -> bool {
    SnapName::parse(name).is_some() || parse_db_name(name).is_some()
}

/// Whether a member gives this name to a file that it is still writing. etcd's names end in a random number.
fn is_unfinished(name: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    name.strip_prefix("tmp.").is_some_and(is_finished)
        || name.strip_prefix("tmp").is_some_and(is_number)
        || name.strip_prefix("db.tmp.").is_some_and(|end| end == "reclaim" || is_number(end))
}

/// Whether a snapshot is the one that a record is about.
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
    // The place of the data follows from the data: before it are its length, twice, and a checksum, which has 5 bytes
    // in 15 of 16 files. If the place was wrong, all is written again.
    let mut begin = 8 + 2 * encoded_len_varint(length) as u64;
    let is_long = length > CACHED_MAX;
    loop {
        if is_long {
            // An append needs a file that ends where it begins.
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

/// A backend on its way from a leader. Dropping it unfinished removes it.
#[derive(Debug)]
pub struct DbReceiver {
    snaps: SnapDir,
    index: u64,
    aside: PathBuf,
    file: Box<dyn DiskFile>,
    at: u64,
    crc: u32,
    started: Instant,
    finished: bool,
}

impl DbReceiver {
    /// Takes the next bytes.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), SnapError> {
        self.file.write_at(bytes, self.at).map_err(FileError::at("write", &self.aside))?;
        self.crc = crc32c::crc32c_append(self.crc, bytes);
        if self.at % SYNC_BYTES + bytes.len() as u64 >= SYNC_BYTES {
            self.file.sync_data().map_err(FileError::at("sync", &self.aside))?;
        }
        self.at += bytes.len() as u64;
        Ok(())
    }

    /// Bytes received so far.
    pub fn size(&self) -> u64 {
        self.at
    }

    /// Makes the backend durable under its name, with its checksum.
    pub fn finish(mut self) -> Result<PathBuf, SnapError> {
        let (metrics, syncing) = (Metrics::global(), Instant::now());
        self.file.sync_all().map_err(FileError::at("sync", &self.aside))?;
        metrics.snap_db_fsync_seconds.record(syncing.elapsed());
        let SnapDir { disk, dir } = &self.snaps;
        let checksum = dir.join(checksum_name(self.index, self.crc));
        disk.open(&checksum, OpenMode::WriteOrCreate)
            .map_err(FileError::at("create", &checksum))?;
        disk.sync_dir(dir).map_err(FileError::at("sync", dir))?;
        let path = dir.join(db_name(self.index));
        self.snaps.publish(&self.aside, &path)?;
        metrics.snap_db_save_seconds.record(self.started.elapsed());
        self.finished = true;
        Ok(path)
    }
}

/// `DbReceiver` is a writer, so that a download can be copied into it.
impl io::Write for DbReceiver {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        DbReceiver::write(self, bytes).map_err(io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for DbReceiver {
    fn drop(&mut self) {
        if !self.finished {
            // If the file cannot be removed now, the next start removes it.
            self.snaps.disk.remove_file(&self.aside).ok();
        }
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
        // A crash came before the record of the later snapshot.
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
            // The expected length may be wrong.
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
        // With the last two lengths, the head is shorter and longer than expected. Then all is written again.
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
        // A download that is given up leaves nothing.
        let mut receiver = snaps.receive_db(8).unwrap();
        receiver.write(b"half").unwrap();
        drop(receiver);
        assert_eq!(
            mem.list(Path::new("/s")).unwrap(),
            [db_name(7), checksum_name(7, crc32c::crc32c(b"new"))]
        );
    }

    #[test]
    fn a_database_that_is_received_twice_has_its_checksum_after_any_crash() {
        let go_on = &mut |_| std::ops::ControlFlow::Continue(());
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
                assert_eq!(after.scrub_db(7, go_on).unwrap(), None);
                after.disk.open(&path, OpenMode::Write).unwrap().write_at(b"?", 2).unwrap();
                assert!(after.scrub_db(7, go_on).unwrap().is_some());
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
        // A crash came before the records of the later snapshots.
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
