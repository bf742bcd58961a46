//! The on-disk write-ahead log, in etcd's file format (docs/internals/etcd/formats.md, "Log
//! records").
//!
//! A single `Wal` owns the tail segment. [`Wal::append`] buffers records. [`Wal::sync`]
//! writes all buffered records and fsyncs them together. Records covered by a completed sync
//! survive any crash. Of the later records, a prefix may survive, never with a gap.
//!
//! Segments are fully preallocated before use, and a background thread fills them with zeros. A
//! write into zero-filled blocks changes no metadata, which saves the fsync a journal commit. The
//! first segment, and a segment begun by an earlier process, are not zero-filled in advance. The
//! next segment is zero-filled only in step with the bytes that this process writes. Where a
//! segment is not zero-filled, appends write zeros some distance ahead of the data. Large syncs
//! skip this, because writing the zeros would take as long as writing the data.
//!
//! When the disk is low on space, the WAL *saves space*: its segments are an eighth of the size,
//! and no spare segment is prepared.
//!
//! A write may [wait](Wal::wait_when_full) for a full disk. After any other I/O error the WAL is
//! poisoned, because the state of the tail is unknown. Every later call returns the first error.
//! Reopening the WAL recovers everything that was synced.

mod open;
mod preallocate;
mod read;
mod scrub;
mod sync_mark;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use failpoint::failpoint;
pub use quorate_core::wal::SYNC_MARK;
use quorate_proto::{raftpb, walpb};

pub use self::open::InspectedWal;
use self::preallocate::{Preallocator, SPARES, prepare};
pub use self::read::{
    Record, RecoveredWal, TornWrite, dump, has_log, indexes, is_live_copy, newest, read, read_near,
    read_unmarked, read_until_damage, verify_tail,
};
pub use self::scrub::{DAMAGED_SEGMENT, Extent, discard_through, drop_purged, scrub};
use self::sync_mark::MarkFile;
pub use self::sync_mark::remove_mark;
use super::FileError;
use crate::commit_claim::CommitClaim;
use crate::disk::{BLOCK, Disk, DiskFile, SharedDisk, append_cached};
use quorate_core::wal::{
    Damage, Encoder, SEGMENT_BYTES, SegmentName, SegmentsError, SyncMark, must_sync,
};

/// The buffer is flushed before the sync once it reaches this size. Each write blocks on the disk,
/// so the size is large to keep writes few.
const BUFFER_BYTES: usize = 512 << 10;
/// The sync size from which zero-filling costs more than it saves. A buffer that is flushed before
/// the sync is always larger.
const LONG_SYNC_BYTES: u64 = 256 << 10;

/// A WAL error. All variants are local to this member, which stops serving.
#[derive(thiserror::Error, Clone, Debug)]
pub enum WalError {
    #[error(transparent)]
    Io(#[from] FileError),
    #[error("{} is corrupt at byte {at}: {damage}", path.display())]
    Corrupt {
        path: PathBuf,
        at: u64,
        #[source]
        damage: Damage,
    },
    #[error(
        "{} has lost synced records: its sound data ends at byte {at}, but {SYNC_MARK} says that {} was synced up to \
         byte {}. No crash explains this: the files are damaged, or were copied while the member ran. Acknowledged \
         writes may be missing",
        path.display(), synced.segment, synced.offset
    )]
    Truncated { path: PathBuf, at: u64, synced: SyncMark },
    #[error("{} ends in a torn record, which is not cut off without a copy: free some space, and start again", path.display())]
    NoRoomForTail { path: PathBuf, source: FileError },
    #[error("no WAL in {}", dir.display())]
    Missing { dir: PathBuf },
    #[error("{} already holds a WAL", dir.display())]
    Exists { dir: PathBuf },
    #[error("WAL in {}: {source}", dir.display())]
    Segments {
        dir: PathBuf,
        #[source]
        source: SegmentsError,
    },
    #[error("{} is locked: another process uses this WAL", path.display())]
    Locked { path: PathBuf },
}

impl WalError {
    /// Whether the error means that the WAL's files are corrupt or incomplete.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Corrupt { .. } | Self::Truncated { .. } | Self::Segments { .. })
    }
}

/// Options for writing a WAL. With the defaults, the files match etcd's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WalOptions {
    /// The size at which a segment is cut, and the space preallocated for each segment.
    pub segment_bytes: u64,
    /// How far ahead of the data zeros are written in a segment that is not zero-filled. With
    /// `prepare_ahead`, the distance doubles while writes are small. 0 disables zero-filling,
    /// including that of the next segment.
    pub zero_ahead_bytes: u64,
    /// Whether a background thread prepares the next segment. Otherwise the segment is created on
    /// demand, without zero-filling.
    pub prepare_ahead: bool,
    /// Whether writes go through the page cache. That is more expensive, but then only a sync
    /// blocks on the disk.
    pub cached: bool,
    /// See [`Wal::save_space`].
    pub saves_space: bool,
}

impl WalOptions {
    /// Returns the size at which a segment is cut, which depends on `saves_space`.
    pub fn segment_end(&self) -> u64 {
        self.segment_bytes / if self.saves_space { 8 } else { 1 }
    }

    /// Preallocates a segment. When saving space on a full disk, the file is only extended, and
    /// uses whatever space is left.
    fn allocate(&self, file: &dyn DiskFile) -> io::Result<()> {
        match file.allocate(self.segment_end()) {
            Err(error) if self.saves_space && error.kind() == io::ErrorKind::StorageFull => {
                file.set_size(self.segment_end())
            }
            allocated => allocated,
        }
    }

    /// Writes `bytes`, followed by `zeros` zeros, at the end of a segment's data.
    fn append(&self, file: &dyn DiskFile, bytes: &[u8], at: u64, zeros: u64) -> io::Result<()> {
        match self.cached {
            true => append_cached(file, bytes, at, zeros),
            false => file.append_at(bytes, at, zeros),
        }
    }
}

impl Default for WalOptions {
    fn default() -> Self {
        WalOptions {
            segment_bytes: SEGMENT_BYTES,
            zero_ahead_bytes: 512 << 10,
            prepare_ahead: true,
            cached: false,
            saves_space: false,
        }
    }
}

/// An open log, locked against other processes.
#[derive(Debug)]
pub struct Wal {
    disk: SharedDisk,
    dir: PathBuf,
    options: WalOptions,
    /// The metadata is kept encoded, because all segments must hold the same bytes.
    metadata: Bytes,
    encoder: Encoder,
    /// The segments that are still locked, oldest first; the last is the tail. Never empty.
    segments: VecDeque<Segment>,
    /// The offset in the tail segment at which the buffer will be written.
    tail_at: u64,
    /// The offset up to which the tail segment is known to be zero-filled.
    tail_zeroed: u64,
    buffer: Vec<u8>,
    /// The number of bytes written to the tail since the last sync.
    unsynced: u64,
    /// The time spent so far on writes that the next sync will cover.
    waited: Duration,
    /// The number of bytes in the tail that were written by an earlier process or in large syncs.
    /// They do not count towards zero-filling the next segment.
    bytes_without_prefill: u64,
    /// Whether an append since the last sync has to be durable before it is acknowledged.
    sync_needed: bool,
    /// The last hard state that was not empty.
    hard_state: raftpb::HardState,
    last_index: u64,
    written_bytes: u64,
    mark: MarkFile,
    preallocator: Option<Preallocator>,
    failed: Option<WalError>,
    when_full: WhenFull,
}

/// See [`Wal::wait_when_full`] and [`Wal::respect`].
#[derive(Default)]
struct WhenFull {
    wait: Option<Box<dyn Fn(u32) -> bool + Send + Sync>>,
    commit_claim: Arc<CommitClaim>,
}

impl std::fmt::Debug for WhenFull {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.wait.is_some() { "wait" } else { "fail" })
    }
}

#[derive(Debug)]
struct Segment {
    name: SegmentName,
    path: PathBuf,
    file: Box<dyn DiskFile>,
}

impl Wal {
    /// Appends `entries`, and then `hard_state` unless it is all zero. Nothing may be acknowledged
    /// until [`Wal::sync`] has returned. If the segment is full afterwards, it is synced and
    /// closed, and the next segment is started.
    ///
    /// `entries[0].index` must be at most the last index + 1. A lower index overwrites the entries
    /// from that index onwards.
    ///
    /// # Errors
    /// `Io`, after which the state of the tail is unknown. Nothing may be acknowledged, and the
    /// member stops.
    /// # Panics
    /// If the entries would leave a gap, which the raft node never causes.
    pub fn append(
        &mut self,
        entries: &[raftpb::Entry],
        hard_state: Option<&raftpb::HardState>,
    ) -> Result<(), WalError> {
        self.check()?;
        for entry in entries {
            assert!(
                entry.index <= self.last_index + 1,
                "entry {} does not follow entry {}",
                entry.index,
                self.last_index
            );
            self.encoder.entry(entry, &mut self.buffer);
            self.last_index = entry.index;
            if self.buffer.len() >= BUFFER_BYTES {
                let outcome = self.flush_for_sync();
                self.keep(outcome)?;
            }
        }
        self.sync_needed |= !entries.is_empty();
        if let Some(state) = hard_state.filter(|state| **state != raftpb::HardState::default()) {
            self.sync_needed |= must_sync(&self.hard_state, state, entries.len());
            self.hard_state = *state;
            self.encoder.hard_state(state, &mut self.buffer);
        }
        let outcome = if self.tail_at + self.buffer.len() as u64 >= self.options.segment_end() {
            self.cut()
        } else {
            Ok(())
        };
        self.keep(outcome)
    }

    /// Makes all appended records durable, with a write and an fsync. Does nothing if there are no
    /// new records. Returns the time spent writing and syncing the records.
    pub fn sync(&mut self) -> Result<Duration, WalError> {
        self.check()?;
        let outcome = self.sync_tail();
        self.keep(outcome)
    }

    /// Durably records that the snapshot file for `snapshot` is on disk. The last index is raised
    /// to the snapshot's index if it is lower.
    ///
    /// # Panics
    /// If the index is above 0 and the configuration is missing, because etcd refuses to read such
    /// a record.
    pub fn save_snapshot(&mut self, snapshot: &walpb::Snapshot) -> Result<Duration, WalError> {
        assert!(
            snapshot.index() == 0 || snapshot.conf_state.is_some(),
            "a snapshot record has a configuration"
        );
        self.check()?;
        self.encoder.snapshot(snapshot, &mut self.buffer);
        self.last_index = self.last_index.max(snapshot.index());
        let outcome = self.sync_tail();
        self.keep(outcome)
    }

    /// Replaces all entries with a snapshot from the leader, whose file must already be on disk,
    /// and raises the commit index to the snapshot's index. Recovery ignores a snapshot record
    /// above the commit index, so a crash leaves either the snapshot or the old log. As after
    /// [`Wal::append`], the caller must sync.
    ///
    /// # Panics
    /// If the record has no configuration, because etcd refuses to read such a record.
    pub fn replace(&mut self, snapshot: &walpb::Snapshot) -> Result<(), WalError> {
        assert!(snapshot.conf_state.is_some(), "a snapshot record has a configuration");
        self.check()?;
        self.encoder.snapshot(snapshot, &mut self.buffer);
        self.last_index = snapshot.index();
        self.sync_needed = true;
        if self.hard_state.commit < snapshot.index() {
            self.hard_state.commit = snapshot.index();
            self.encoder.hard_state(&self.hard_state, &mut self.buffer);
        }
        Ok(())
    }

    /// Unlocks the segments that hold only entries below `index`, so that [`purge`] may remove
    /// them. The segment that contains `index` stays locked.
    pub fn release_to(&mut self, index: u64) {
        while self.segments.get(1).is_some_and(|next| next.name.index < index) {
            self.segments.pop_front();
        }
    }

    /// Flushes the buffer, and returns the extent of the data in the segment files.
    pub fn extent(&mut self) -> Result<Extent, WalError> {
        self.check()?;
        let outcome = self.flush();
        self.keep(outcome)?;
        let needed = self.segments.iter().map(|segment| segment.name).collect();
        Ok(Extent { needed, offset: self.tail_at, crc: self.encoder.crc() })
    }

    /// Cuts a new segment if the damaged segment `seq` is still the tail.
    pub fn close_segment(&mut self, seq: u64) -> Result<(), WalError> {
        self.check()?;
        if self.tail().name.seq != seq {
            return Ok(());
        }
        // Reopen the sync mark file, because whatever removed or replaced the segment may have
        // removed or replaced that file too.
        self.mark = MarkFile::open(&*self.disk, &self.dir)?;
        let outcome = self.cut();
        self.keep(outcome)
    }

    /// Switches space saving on or off. While it is on, segments are small and there is no spare
    /// segment. Switching cuts a new segment, which frees the unused end of the current one.
    pub fn save_space(&mut self, saves_space: bool) -> Result<(), WalError> {
        self.check()?;
        if std::mem::replace(&mut self.options.saves_space, saves_space) == saves_space {
            return Ok(());
        }
        self.preallocator = None;
        let outcome =
            self.cut().and_then(|()| Preallocator::start(&self.disk, &self.dir, &self.options));
        self.preallocator = self.keep(outcome)?;
        Ok(())
    }

    /// Calls `wait` when a write finds the disk full, and repeats the write if that returns true.
    /// It is told how often that write has failed. A failed sync is never repeated, because it may
    /// have lost data.
    pub fn wait_when_full(&mut self, wait: impl Fn(u32) -> bool + Send + Sync + 'static) {
        self.when_full.wait = Some(Box::new(wait));
    }

    /// Makes a write wait for a running engine commit, if it could take that commit's space.
    pub(crate) fn respect(&mut self, commit_claim: Arc<CommitClaim>) {
        self.when_full.commit_claim = commit_claim;
    }

    /// Stops the preallocator and discards the spare segment. Called before the WAL is closed.
    pub fn stop_preparing(&mut self) {
        self.preallocator = None;
    }

    /// Makes all records and the sync mark durable, for a clean shutdown.
    pub fn sync_with_mark(&mut self) -> Result<(), WalError> {
        self.sync()?;
        Ok(self.mark.sync()?)
    }

    /// Writes and syncs the rest of the buffer, and releases the locks.
    pub fn close(mut self) -> Result<(), WalError> {
        self.sync_with_mark()
    }

    /// The hard state appended last.
    pub fn hard_state(&self) -> raftpb::HardState {
        self.hard_state
    }

    /// Whether the appended records must be synced before they are acknowledged. A change of only
    /// the commit index need not be durable.
    pub fn sync_needed(&self) -> bool {
        self.sync_needed
    }

    /// Index of the last entry or snapshot appended.
    pub fn last_index(&self) -> u64 {
        self.last_index
    }

    /// Returns the bytes appended since the WAL was opened, including record framing.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes + self.buffer.len() as u64
    }

    /// The directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    fn check(&self) -> Result<(), WalError> {
        self.failed.clone().map_or(Ok(()), Err)
    }

    fn keep<T>(&mut self, outcome: Result<T, WalError>) -> Result<T, WalError> {
        if let Err(error) = &outcome {
            self.failed = Some(error.clone());
        }
        outcome
    }

    fn tail(&self) -> &Segment {
        self.segments.back().expect("a log has a tail")
    }

    /// Calls `write`, which takes up to `bytes` of disk space, and repeats it while the disk is
    /// full. Its argument says whether it has failed before.
    fn take_space<T>(
        &self,
        bytes: u64,
        write: impl Fn(bool) -> Result<T, FileError>,
    ) -> Result<T, FileError> {
        let WhenFull { wait, commit_claim } = &self.when_full;
        let free = || self.disk.space(&self.dir).map_or(u64::MAX, |space| space.free);
        let attempt = |is_full| {
            let _way = commit_claim.make_way(bytes, free);
            write(is_full)
        };
        let waits = |failures| wait.as_ref().is_some_and(|wait| wait(failures));
        let (mut outcome, mut failures) = (attempt(false), 1_u32);
        while outcome.as_ref().is_err_and(FileError::is_full) && waits(failures) {
            (outcome, failures) = (attempt(true), failures.saturating_add(1));
        }
        outcome
    }

    fn header(&mut self) {
        self.encoder.crc_record(&mut self.buffer);
        self.encoder.metadata(&self.metadata, &mut self.buffer);
        if self.hard_state != raftpb::HardState::default() {
            self.encoder.hard_state(&self.hard_state, &mut self.buffer);
        }
    }

    /// Writes the appended records without a sync. They then survive a process crash, but not a
    /// power loss.
    pub fn flush(&mut self) -> Result<(), WalError> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let data_bytes = self.buffer.len() as u64;
        let end = self.tail_at + data_bytes;
        let unsynced = self.unsynced + data_bytes;
        let is_long = unsynced >= LONG_SYNC_BYTES;
        let mut zeros = 0;
        if !is_long && end > self.tail_zeroed && self.options.zero_ahead_bytes > 0 {
            let are_small = self.preallocator.as_ref().is_some_and(Preallocator::has_small_writes);
            let run = self.options.zero_ahead_bytes * if are_small { 2 } else { 1 };
            let ahead = (end + run).next_multiple_of(BLOCK as u64);
            self.tail_zeroed = ahead.min(self.options.segment_end()).max(end);
            zeros = self.tail_zeroed - end;
        }
        let tail = self.segments.back().expect("a log has a tail");
        self.take_space(data_bytes + zeros, |is_full| {
            let zeros = if is_full { 0 } else { zeros };
            let outcome = self.options.append(&*tail.file, &self.buffer, self.tail_at, zeros);
            outcome.map_err(FileError::at("write", &tail.path))
        })?;
        self.buffer.clear();
        // Shrink the buffer, so that one huge entry does not pin its memory forever.
        self.buffer.shrink_to(2 * BUFFER_BYTES);
        self.tail_at = end;
        self.written_bytes += data_bytes;
        self.unsynced = unsynced;
        if is_long {
            self.bytes_without_prefill += data_bytes;
        }
        if let Some(preallocator) = &mut self.preallocator {
            preallocator.advance(end - self.bytes_without_prefill);
        }
        Ok(())
    }

    /// Flushes the buffer, and counts the time towards the next sync. With direct I/O, most or all
    /// of the disk's work for a sync happens here.
    fn flush_for_sync(&mut self) -> Result<(), WalError> {
        let begun = Instant::now();
        self.flush()?;
        self.waited += begun.elapsed();
        Ok(())
    }

    fn sync_tail(&mut self) -> Result<Duration, WalError> {
        self.flush_for_sync()?;
        let begun = Instant::now();
        if self.unsynced > 0 {
            failpoint!("walBeforeSync");
            let tail = self.tail();
            tail.file.sync_data().map_err(FileError::at("sync", &tail.path))?;
            failpoint!("walAfterSync");
            self.unsynced = 0;
            self.mark_synced()?;
        }
        self.sync_needed = false;
        Ok(std::mem::take(&mut self.waited) + begun.elapsed())
    }

    /// Advances the sync mark to the end of the written records, all of which must be durable.
    fn mark_synced(&self) -> Result<(), WalError> {
        debug_assert_eq!(self.unsynced, 0);
        Ok(self.mark.write(SyncMark { segment: self.tail().name, offset: self.tail_at })?)
    }

    /// Closes the tail segment and starts the next one. The new segment gets its final name only
    /// after its header is durable.
    fn cut(&mut self) -> Result<(), WalError> {
        self.flush()?;
        let tail = self.tail();
        tail.file.set_size(self.tail_at).map_err(FileError::at("truncate", &tail.path))?;
        tail.file.sync_all().map_err(FileError::at("sync", &tail.path))?;
        let seq = tail.name.seq.checked_add(1).expect("2^64 segments are never written");
        self.unsynced = 0;
        self.waited = Duration::ZERO;
        self.bytes_without_prefill = 0;
        self.sync_needed = false;

        let name = SegmentName { seq, index: self.last_index + 1 };
        let path = self.dir.join(name.to_string());
        let prepared = match self.preallocator.as_mut().and_then(Preallocator::take) {
            // The spare file may have been deleted externally.
            Some(prepared) if self.disk.exists(&prepared.path).unwrap_or(true) => prepared,
            _ => self.take_space(self.options.segment_end(), |is_full| {
                let saves_space = self.options.saves_space || is_full;
                let options = WalOptions { saves_space, ..self.options };
                prepare(&*self.disk, &self.dir.join(SPARES[0]), &options)
            })?,
        };
        debug_assert!(self.buffer.is_empty());
        self.header();
        let header_bytes = self.buffer.len() as u64;
        self.take_space(header_bytes, |_| {
            let write = self.options.append(&*prepared.file, &self.buffer, 0, 0);
            write.map_err(FileError::at("write", &prepared.path))
        })?;
        self.buffer.clear();
        prepared.file.sync_data().map_err(FileError::at("sync", &prepared.path))?;
        self.take_space(0, |_| {
            self.disk.rename(&prepared.path, &path).map_err(FileError::at("rename", &prepared.path))
        })?;
        self.disk.sync_dir(&self.dir).map_err(FileError::at("sync", &self.dir))?;
        // The lock belongs to the open file, so the lock survives the rename.
        self.segments.push_back(Segment { name, path, file: prepared.file });
        self.tail_at = header_bytes;
        self.tail_zeroed = prepared.zeroed;
        self.written_bytes += header_bytes;
        if let Some(preallocator) = &mut self.preallocator {
            preallocator.proceed();
        }
        self.mark_synced()
    }
}

/// Whether a file with this name in a WAL directory belongs to the closed WAL. The directory may
/// also contain the user's own files.
pub fn is_part(name: &str) -> bool {
    let segment = name.strip_suffix(".broken").unwrap_or(name);
    SegmentName::parse(segment).is_some() || name == SYNC_MARK
}

/// Removes the oldest unlocked segments until `keep` remain. A `keep` of 0 keeps all. Returns the
/// removed files.
///
/// `recorded` is the index of a snapshot whose WAL record is durable. The segments needed to start
/// from that snapshot are always kept. Locks alone do not protect them, because a stopping member
/// closes its WAL while other threads are still running.
pub fn purge(
    disk: &dyn Disk,
    dir: &Path,
    keep: usize,
    recorded: u64,
) -> Result<Vec<PathBuf>, WalError> {
    if keep == 0 {
        return Ok(Vec::new());
    }
    let names = disk.list(dir).map_err(FileError::at("list", dir))?;
    let segments: Vec<_> = names.iter().filter_map(|name| SegmentName::parse(name)).collect();
    let surplus = segments.windows(2).take(segments.len().saturating_sub(keep));
    let old = surplus.take_while(|pair| pair[1].index < recorded);
    Ok(super::remove_until_locked(disk, old.map(|pair| dir.join(pair[0].to_string())))?)
}

/// Returns, for each segment but the last, the snapshot index from which [`purge`] no longer needs
/// that segment.
pub fn releasing_indexes(disk: &dyn Disk, dir: &Path) -> Result<Vec<u64>, WalError> {
    let names = disk.list(dir).map_err(FileError::at("list", dir))?;
    let segments = names.iter().filter_map(|name| SegmentName::parse(name));
    Ok(segments.skip(1).map(|next| next.index + 1).collect())
}

/// Removes the spare segments that an earlier process has preallocated.
pub fn remove_spares(disk: &dyn Disk, dir: &Path) -> Result<(), FileError> {
    SPARES.iter().try_for_each(|name| crate::reserve_file::free_at_once(disk, &dir.join(name)))
}
