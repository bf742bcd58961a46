//! Reads a WAL from its segments, and repairs a torn tail left by a crash.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message;
use quorate_proto::{raftpb, walpb};

use super::{Segment, WalError, sync_mark};
use crate::FileError;
use crate::disk::{Disk, OpenMode};
use quorate_core::repair::progress::Position;
use quorate_core::types::{Index, Term};
use quorate_core::wal::{
    Damage, Decoder, RecordKind, Replay, SegmentName, SnapshotScan, Step, SyncMark, first_segment,
};

/// The size of each read while the WAL is being opened.
const READ_BYTES: usize = 256 << 10;

/// The content recovered from a WAL.
#[derive(Clone, Debug)]
pub struct RecoveredWal {
    /// The member ID and the cluster ID.
    pub metadata: walpb::Metadata,
    /// The last hard state in the WAL, or all zero if there is none. Its commit index is synced
    /// only together with other records, and so can be behind the engine's applied index.
    pub hard_state: raftpb::HardState,
    /// The entry at the index of `start`, if the WAL holds it.
    pub start_entry: Option<raftpb::Entry>,
    /// The entries after `start`, without gaps, whether committed or not.
    pub entries: Vec<raftpb::Entry>,
    /// The valid snapshot records, in WAL order. Older records may be missing after
    /// [`InspectedWal::read`](super::InspectedWal::read).
    pub snapshots: Vec<walpb::Snapshot>,
    /// The chosen snapshot record.
    pub start: walpb::Snapshot,
    /// The index of the last entry. Without entries, the index of `start`.
    pub last_index: u64,
    /// The record that a crash had cut short, if there was one.
    pub torn: Option<TornWrite>,
}

impl RecoveredWal {
    /// The position of the last entry.
    pub fn end(&self) -> Position {
        let term = self.entries.last().map_or(self.start.term(), |last| last.term);
        Position { term: Term(term), index: Index(self.last_index) }
    }
}

/// A record cut short by a crash, at the end of the WAL.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TornWrite {
    pub segment: PathBuf,
    /// The offset in the segment at which the last valid record ends.
    pub at: u64,
    /// The path of the saved copy of the torn tail. `None` if the WAL was opened read-only, or if
    /// the disk was full.
    pub copy: Option<PathBuf>,
}

/// Picks the snapshot record with the highest index. A member starts from that record, because the
/// snapshot may have superseded the entries before it.
pub fn newest(valid: &[walpb::Snapshot]) -> walpb::Snapshot {
    valid.iter().max_by_key(|record| record.index()).cloned().unwrap_or_default()
}

/// Whether `dir` holds a segment.
pub fn has_log(disk: &dyn Disk, dir: &Path) -> Result<bool, WalError> {
    Ok(!segment_names(disk, dir)?.is_empty())
}

/// Reads a WAL without modifying or locking it, so a server may be writing to it. A torn last
/// record is skipped. `choose` is as for [`InspectedWal::read`](super::InspectedWal::read).
///
/// # Errors
/// As [`InspectedWal::read`](super::InspectedWal::read), but never `Locked`.
pub fn read(
    disk: &dyn Disk,
    dir: &Path,
    choose: impl FnOnce(&[walpb::Snapshot]) -> walpb::Snapshot,
) -> Result<RecoveredWal, WalError> {
    read_near(disk, dir, 0, choose)
}

/// As [`read`], with `near` as for [`InspectedWal::read`](super::InspectedWal::read).
pub fn read_near(
    disk: &dyn Disk,
    dir: &Path,
    near: u64,
    choose: impl FnOnce(&[walpb::Snapshot]) -> walpb::Snapshot,
) -> Result<RecoveredWal, WalError> {
    // Read the sync mark before the segments, because a running member keeps advancing it.
    let synced = sync_mark::read(disk, dir)?;
    let segments = open_segments(disk, dir, OpenMode::Read)?;
    Ok(read_segments(dir, &segments, synced, near, Box::new(choose))?.recovered)
}

/// Returns the index range from the newest snapshot to the last entry. The sync mark is ignored,
/// because it may belong to another WAL.
///
/// # Errors
/// As [`read`], but never `Truncated`.
pub fn indexes(disk: &dyn Disk, dir: &Path) -> Result<RangeInclusive<u64>, WalError> {
    read_unmarked(disk, dir).map(|log| log.start.index()..=log.last_index)
}

/// Reads the WAL from its newest snapshot onwards, ignoring the sync mark.
pub fn read_unmarked(disk: &dyn Disk, dir: &Path) -> Result<RecoveredWal, WalError> {
    let segments = open_segments(disk, dir, OpenMode::Read)?;
    Ok(read_segments(dir, &segments, None, 0, Box::new(newest))?.recovered)
}

/// Returns the entries after the snapshot record `start` and the last hard state, as far as the WAL
/// can be read. `None` if damage hides that record.
pub fn read_until_damage(
    disk: &dyn Disk,
    dir: &Path,
    start: &walpb::Snapshot,
) -> Option<(Vec<raftpb::Entry>, raftpb::HardState)> {
    let segments = open_segments(disk, dir, OpenMode::Read).ok()?;
    let first = segments.iter().rposition(|segment| segment.name.index <= start.index())?;
    let mut replay = Replay::new(start.index(), start.term());
    // An error only ends the reading. The running checksum also fails after a missing segment.
    read_all(&segments[first..], &mut Decoder::default(), |record| {
        replay.take(record.kind, record.data)
    })
    .ok();
    replay.finish().ok().map(|replayed| (replayed.entries, replayed.hard_state))
}

/// Reads only the last segment, as [`read`] does, and checks that it reaches the sync mark. Returns
/// its last hard state.
pub fn verify_tail(disk: &dyn Disk, dir: &Path) -> Result<raftpb::HardState, WalError> {
    let synced = sync_mark::read(disk, dir)?;
    let last = open_segments(disk, dir, OpenMode::Read)?.pop().expect("a log has a segment");
    let mut state = raftpb::HardState::default();
    let tail = read_all(std::slice::from_ref(&last), &mut Decoder::default(), |record| {
        if record.kind == RecordKind::State {
            state = raftpb::HardState::decode(record.data)
                .map_err(|source| Damage::Undecodable { kind: record.kind, source })?;
        }
        Ok(())
    });
    match tail {
        // The corruption is past the sync mark, where a running member may be writing. Only the
        // lock holder can judge that part.
        Err(WalError::Corrupt { at, .. }) if check_reaches(&last, at, synced).is_ok() => {}
        tail => check_reaches(&last, tail?.at, synced)?,
    }
    Ok(state)
}

/// Whether the WAL ends before its sync mark because it was copied from a running member. That is
/// assumed if the mark file is a copy, and only zeros follow the record at which the WAL ends.
/// After a hole caused by corruption, more data would follow.
pub fn is_live_copy(disk: &dyn Disk, dir: &Path) -> bool {
    let ends_there = || {
        let Err(WalError::Truncated { at, .. }) = verify_tail(disk, dir) else { return None };
        let last = open_segments(disk, dir, OpenMode::Read).ok()?.pop()?;
        // The eighth byte of a frame header describes the padding, not the length.
        let mut length = [0; 8];
        last.file.read_at(&mut length[..7], at).ok()?;
        only_zeros(&last, at + 8 + u64::from_le_bytes(length)).ok()
    };
    sync_mark::is_copied(disk, dir) && ends_there() == Some(true)
}

/// Fails if the valid records end at byte `at` of `last` but the sync mark shows that more was
/// synced.
fn check_reaches(last: &Segment, at: u64, synced: Option<SyncMark>) -> Result<(), WalError> {
    match synced.filter(|synced| SyncMark { segment: last.name, offset: at } < *synced) {
        Some(synced) => Err(WalError::Truncated { path: last.path.clone(), at, synced }),
        None => Ok(()),
    }
}

/// A record, as passed to the callback of [`dump`].
#[derive(Debug)]
pub struct Record<'a> {
    pub segment: &'a Path,
    /// The offset of the record's frame in the segment.
    pub at: u64,
    pub kind: RecordKind,
    pub data: &'a [u8],
    /// The running checksum of the WAL up to this record.
    pub crc: u32,
}

/// Calls `show` with every record of all existing segments, in order. Intended for tools. Returns
/// the position of a torn last record, if there is one.
pub fn dump(
    disk: &dyn Disk,
    dir: &Path,
    mut show: impl FnMut(Record<'_>),
) -> Result<Option<TornWrite>, WalError> {
    let segments = open_segments(disk, dir, OpenMode::Read)?;
    let mut decoder = Decoder::default();
    let tail = read_all(&segments, &mut decoder, |record| {
        show(record);
        Ok(())
    })?;
    Ok(tail.torn.then(|| TornWrite {
        segment: segments.last().expect("a log has a segment").path.clone(),
        at: tail.at,
        copy: None,
    }))
}

pub(super) fn segment_names(disk: &dyn Disk, dir: &Path) -> Result<Vec<SegmentName>, WalError> {
    let names = match disk.list(dir) {
        Ok(names) => names,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(FileError::at("list", dir)(error).into()),
    };
    // Sorting the names as text also sorts them by sequence number.
    Ok(names.iter().filter_map(|name| SegmentName::parse(name)).collect())
}

pub(super) fn open_segments(
    disk: &dyn Disk,
    dir: &Path,
    how: OpenMode,
) -> Result<Vec<Segment>, WalError> {
    open_listed(disk, dir, segment_names(disk, dir)?, how)
}

/// Opens the segments in `names`, and lists the directory again if the oldest has been purged
/// since. That can happen when a tool reads the WAL of a running member.
pub(super) fn open_listed(
    disk: &dyn Disk,
    dir: &Path,
    mut names: Vec<SegmentName>,
    how: OpenMode,
) -> Result<Vec<Segment>, WalError> {
    let open = |name: &SegmentName| {
        let path = dir.join(name.to_string());
        let file = disk.open(&path, how).map_err(FileError::at("open", &path))?;
        Ok(Segment { name: *name, path, file })
    };
    while let Some(&first) = names.first() {
        let opened: Result<_, WalError> = names.iter().map(open).collect();
        if opened.is_err() {
            names = segment_names(disk, dir)?;
        }
        if names.contains(&first) {
            return opened;
        }
    }
    Err(WalError::Missing { dir: dir.to_path_buf() })
}

/// A buffered sequential reader for a segment.
pub(super) struct Reader<'a> {
    segment: &'a Segment,
    /// The offset at which reading stops.
    pub(super) size: u64,
    buffer: Vec<u8>,
    /// The position in the file at which the buffer begins.
    buffer_at: u64,
}

impl<'a> Reader<'a> {
    pub(super) fn new(segment: &'a Segment, buffer: Vec<u8>) -> Result<Self, WalError> {
        let size = segment.file.size().map_err(FileError::at("examine", &segment.path))?;
        Ok(Reader { segment, size, buffer, buffer_at: 0 })
    }

    /// Returns the buffered bytes from offset `at`, reading more if there are fewer than `need`.
    /// The result is shorter than `need` only at the end of the file.
    pub(super) fn window(&mut self, at: u64, need: usize) -> Result<&[u8], WalError> {
        let held = at
            .checked_sub(self.buffer_at)
            .map_or(0, |skip| (self.buffer.len() as u64).saturating_sub(skip) as usize);
        if held < need {
            let wanted = need.max(READ_BYTES).min((self.size - at) as usize);
            self.buffer.resize(wanted, 0);
            let read = self.segment.file.read_at(&mut self.buffer, at);
            let read = read.map_err(FileError::at("read", &self.segment.path))?;
            self.buffer.truncate(read);
            self.buffer_at = at;
        }
        Ok(&self.buffer[(at - self.buffer_at) as usize..])
    }
}

/// The end of a log's data.
struct Tail {
    /// The offset in the last segment.
    at: u64,
    torn: bool,
}

fn read_all(
    segments: &[Segment],
    decoder: &mut Decoder,
    mut take: impl FnMut(Record<'_>) -> Result<(), Damage>,
) -> Result<Tail, WalError> {
    let mut tail = Tail { at: 0, torn: false };
    let mut buffer = Vec::new();
    for (n, segment) in segments.iter().enumerate() {
        let last = n + 1 == segments.len();
        let mut reader = Reader::new(segment, std::mem::take(&mut buffer))?;
        let size = reader.size;
        let mut need = 0;
        tail.at = 0;
        loop {
            let at = tail.at;
            let corrupt = |damage| WalError::Corrupt { path: segment.path.clone(), at, damage };
            let window = reader.window(at, need)?;
            if window.len() < need {
                // The file has become shorter while it was read.
                return Err(corrupt(Damage::CutShort));
            }
            match decoder.step(window, at, size - at, last).map_err(corrupt)? {
                Step::Need(bytes) => need = bytes,
                Step::Record { kind, data, frame_bytes } => {
                    let crc = decoder.crc();
                    let record = Record { segment: &segment.path, at, kind, data, crc };
                    take(record).map_err(corrupt)?;
                    tail.at = at + frame_bytes as u64;
                    need = 0;
                }
                Step::End => break,
                Step::Torn => {
                    tail.torn = true;
                    break;
                }
            }
        }
        buffer = reader.buffer;
        buffer.clear();
    }
    Ok(tail)
}

#[derive(Debug)]
pub(super) struct ReadResult {
    pub(super) recovered: RecoveredWal,
    /// The position, in the segment list, of the first segment that is needed.
    pub(super) first: usize,
    pub(super) metadata: Bytes,
    pub(super) crc: u32,
    pub(super) tail_at: u64,
}

/// Returns the valid snapshot records in `segments`, and the end of the WAL.
fn scan(segments: &[Segment]) -> Result<(Vec<walpb::Snapshot>, Tail), WalError> {
    let mut scan = SnapshotScan::default();
    let tail =
        read_all(segments, &mut Decoder::default(), |record| scan.take(record.kind, record.data))?;
    Ok((scan.valid(), tail))
}

/// Like [`scan`], but skips the segments before position `from`, unless the newest record needs
/// them.
fn scan_from(segments: &[Segment], from: usize) -> Result<(Vec<walpb::Snapshot>, Tail), WalError> {
    let (snapshots, tail) = scan(&segments[from..])?;
    // A segment's name holds the index that follows everything before it in the WAL, including
    // snapshots. If a record has at least that index, no earlier segment can have a newer valid
    // record.
    let is_enough = snapshots.iter().any(|record| record.index() >= segments[from].name.index);
    if is_enough || from == 0 { Ok((snapshots, tail)) } else { scan(segments) }
}

/// Reads the segments twice: first for the snapshot records, then for the entries. `near` is as for
/// [`InspectedWal::read`](super::InspectedWal::read).
pub(super) fn read_segments(
    dir: &Path,
    segments: &[Segment],
    synced: Option<SyncMark>,
    near: u64,
    choose: Box<dyn FnOnce(&[walpb::Snapshot]) -> walpb::Snapshot + '_>,
) -> Result<ReadResult, WalError> {
    let tail_segment = segments.last().expect("a log has a segment");
    let names: Vec<SegmentName> = segments.iter().map(|segment| segment.name).collect();
    let from = if near == 0 { 0 } else { first_segment(&names, near).unwrap_or(0) };
    let (snapshots, tail) = scan_from(segments, from)?;
    check_reaches(tail_segment, tail.at, synced)?;
    let start = choose(&snapshots);

    let first = first_segment(&names, start.index())
        .map_err(|source| WalError::Segments { dir: dir.to_path_buf(), source })?;
    let mut decoder = Decoder::default();
    let mut replay = Replay::new(start.index(), start.term());
    let again =
        read_all(&segments[first..], &mut decoder, |record| replay.take(record.kind, record.data))?;
    let corrupt =
        |damage| WalError::Corrupt { path: tail_segment.path.clone(), at: again.at, damage };
    let replayed = replay.finish().map_err(corrupt)?;
    let metadata = walpb::Metadata::decode(replayed.metadata.clone())
        .map_err(|source| corrupt(Damage::Undecodable { kind: RecordKind::Metadata, source }))?;
    // The sectors of an unsynced write reach the disk in any order, so bytes may follow what looks
    // like the end.
    let is_torn = again.torn || !only_zeros(tail_segment, again.at)?;
    let torn =
        is_torn.then(|| TornWrite { segment: tail_segment.path.clone(), at: again.at, copy: None });
    Ok(ReadResult {
        recovered: RecoveredWal {
            metadata,
            hard_state: replayed.hard_state,
            start_entry: replayed.start_entry,
            entries: replayed.entries,
            snapshots,
            start,
            last_index: replayed.last_index,
            torn,
        },
        first,
        metadata: replayed.metadata,
        crc: decoder.crc(),
        tail_at: again.at,
    })
}

/// Saves a copy of the torn tail, and truncates the segment to its valid part. Returns the path of
/// the copy. On a full disk the copy is skipped, so that the member can still start. Skipping it
/// requires a sync mark, without which nothing proves that the tail was never acknowledged.
pub(super) fn repair(
    disk: &dyn Disk,
    dir: &Path,
    tail: &Segment,
    at: u64,
) -> Result<Option<PathBuf>, WalError> {
    let path = dir.join(format!("{}.broken", tail.name));
    let copy = match copy_end(disk, tail, at, &path) {
        Ok(()) => Some(path),
        Err(error) if error.is_full() => {
            disk.remove_file(&path).ok();
            if sync_mark::read(disk, dir)?.is_none() {
                return Err(WalError::NoRoomForTail { path: tail.path.clone(), source: error });
            }
            None
        }
        Err(error) => return Err(error.into()),
    };
    disk.sync_dir(dir).map_err(FileError::at("sync", dir))?;
    tail.file.set_size(at).map_err(FileError::at("truncate", &tail.path))?;
    tail.file.sync_all().map_err(FileError::at("sync", &tail.path))?;
    Ok(copy)
}

/// Copies a segment from offset `at` onwards. Offsets are preserved, so the copy begins with a
/// hole. Runs of zeros are left as holes too.
fn copy_end(disk: &dyn Disk, tail: &Segment, at: u64, path: &Path) -> Result<(), FileError> {
    let copy = disk.open(path, OpenMode::Truncate).map_err(FileError::at("create", path))?;
    let mut buffer = vec![0; READ_BYTES];
    let mut from = at;
    loop {
        let read = tail.file.read_at(&mut buffer, from);
        let read = read.map_err(FileError::at("read", &tail.path))?;
        if read == 0 {
            break;
        }
        if let Some(last) = buffer[..read].iter().rposition(|byte| *byte != 0) {
            copy.write_at(&buffer[..=last], from).map_err(FileError::at("write", path))?;
        }
        from += read as u64;
    }
    copy.set_size(from).map_err(FileError::at("lengthen", path))?;
    copy.sync_all().map_err(FileError::at("sync", path))
}

/// Preallocates the last segment up to the normal size, and syncs it.
pub(super) fn allocate_tail(tail: &Segment, options: &super::WalOptions) -> Result<(), WalError> {
    let size = tail.file.size().map_err(FileError::at("examine", &tail.path))?;
    if size < options.segment_end() {
        options.allocate(&*tail.file).map_err(FileError::at("allocate", &tail.path))?;
    }
    tail.file.sync_all().map_err(FileError::at("sync", &tail.path))?;
    // Evict the cached pages. Linux groups up to 2 MiB of pages that were read together, and each
    // later write to any of them would process the entire group.
    tail.file.forget();
    Ok(())
}

pub(super) fn only_zeros(tail: &Segment, mut at: u64) -> Result<bool, WalError> {
    // Comparing with a slice of zeros is much faster than a byte loop, and a start may have to
    // check an entire segment.
    static ZEROS: [u8; READ_BYTES] = [0; READ_BYTES];
    let mut buffer = vec![0; READ_BYTES];
    // Skip space that was allocated but never written. Reading it would dominate the startup time
    // of a small member.
    let end = tail.file.data_end().map_err(FileError::at("examine", &tail.path))?;
    while at < end {
        let read = tail.file.read_at(&mut buffer, at);
        let read = read.map_err(FileError::at("read", &tail.path))?;
        if read == 0 {
            break;
        }
        if buffer[..read] != ZEROS[..read] {
            return Ok(false);
        }
        at += read as u64;
    }
    Ok(true)
}
