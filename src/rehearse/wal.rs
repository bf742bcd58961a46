//! Follows the WAL of a running member, without a lock, and yields its committed entries.
//!
//! A new leader may overwrite entries, so each entry is held back until a later record commits it.
//! A record in the last segment that does not decode may be partially written, and is read again on
//! the next call.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use prost::Message;
use quorate_core::command::LoggedCommand;
use quorate_core::raft::confchange;
use quorate_core::wal::{Decoder, RecordKind, SegmentName, Step, first_segment};
use quorate_proto::{raftpb, walpb};
use quorate_storage::FileError;

use crate::context::check_signal;
use crate::report::{Status, Stop, failed, not_made};

const READ_BYTES: usize = 256 << 10;
/// A running member finishes writing a partial record within this time.
const WRITE_TIME: Duration = Duration::from_secs(1);

fn segments(dir: &Path) -> Result<Vec<SegmentName>, Stop> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(FileError::at("list", dir))? {
        names.extend(entry?.file_name().to_str().and_then(SegmentName::parse));
    }
    names.sort();
    Ok(names)
}

/// Returns the member and the cluster that the WAL in `dir` belongs to.
pub fn owner(dir: &Path) -> Result<walpb::Metadata, Stop> {
    let read = || {
        let none = || not_made(format!("{} holds no WAL", dir.display()));
        let mut records = Records::open(dir, segments(dir)?.pop().ok_or_else(none)?)?;
        loop {
            if let (RecordKind::Metadata, data) = records.next()?.ok_or_else(none)? {
                return Ok(walpb::Metadata::decode(&data[..])?);
            }
        }
    };
    read().map_err(Stop::into_not_made)
}

/// Verifies the checksums of all segments, including those that Quorate no longer needs, because
/// etcd reads them all at each start. Also checks that Quorate can read each entry, since a start
/// replays entries that are older than the snapshot of a rehearsal.
pub fn verify(dir: &Path, is_running: bool) -> Result<String, Stop> {
    let names = segments(dir).map_err(Stop::into_not_made)?;
    let none = || not_made(format!("{} holds no WAL", dir.display()));
    let (first, last) = names.first().zip(names.last()).ok_or_else(none)?;
    let damaged = |stop: Stop| {
        let advice =
            "Neither etcd nor Quorate may start on this directory: replace the member first";
        Stop { reason: format!("{}. {advice}", stop.reason), ..stop }
    };
    let mut records = Records::open(dir, *first)?;
    let mut next = || match records.next() {
        Err(stop) if stop.status == Status::Failed => Err(damaged(stop)),
        Err(stop) => Err(stop),
        Ok(Some((RecordKind::Entry, data))) => check_entry(&data).map(|()| records.name <= *last),
        Ok(record) => Ok(record.is_some() && records.name <= *last),
    };
    while next()? {
        check_signal()?;
    }
    if records.name == *last && records.has_more_bytes()? {
        std::thread::sleep(WRITE_TIME);
        if records.next()?.is_none() {
            let place = format!("WAL segment {last} has no valid record at byte {}", records.at);
            // The last write of a stopped member may be torn.
            return Err(if is_running { damaged(failed(place)) } else { not_made(place) });
        }
    }
    Ok(format!("all records of the member's WAL match their checksums (segments: {})", names.len()))
}

/// Fails if the state machine would stop at this entry.
fn check_entry(record: &[u8]) -> Result<(), Stop> {
    let entry = raftpb::Entry::decode(record)?;
    let read = match entry.r#type() {
        raftpb::EntryType::EntryNormal if entry.data.is_empty() => Ok(()),
        raftpb::EntryType::EntryNormal => {
            LoggedCommand::decode(entry.data).map(drop).map_err(|error| error.to_string())
        }
        raftpb::EntryType::EntryConfChange => {
            confchange::decode(&entry.data).map(drop).map_err(|error| error.to_string())
        }
        raftpb::EntryType::EntryConfChangeV2 => {
            Err("it is a joint configuration change".to_owned())
        }
    };
    read.map_err(|why| {
        failed(format!(
            "Quorate cannot start on this directory, because of entry {} of its WAL: {why}. Replace the member first",
            entry.index
        ))
    })
}

struct Records {
    dir: PathBuf,
    name: SegmentName,
    file: File,
    decoder: Decoder,
    /// The offset of the next record.
    at: u64,
    /// Buffered file contents. `buffer[used..]` starts at file offset `at`.
    buffer: Vec<u8>,
    used: usize,
    /// The length of the file when `buffer` was read.
    length: u64,
}

impl Records {
    fn open(dir: &Path, name: SegmentName) -> Result<Self, Stop> {
        let path = dir.join(name.to_string());
        let file = File::open(&path).map_err(FileError::at("open", &path));
        let file = file.map_err(|error| Stop::from(error).into_not_made())?;
        let (dir, decoder) = (dir.to_owned(), Decoder::default());
        Ok(Records { dir, name, file, decoder, at: 0, buffer: Vec::new(), used: 0, length: 0 })
    }

    /// Returns `None` if there is no complete record yet.
    fn next(&mut self) -> Result<Option<(RecordKind, Vec<u8>)>, Stop> {
        loop {
            if let Some(record) = self.decode(true)? {
                return Ok(Some(record));
            }
            // List the segments before reading, because a segment is known to be complete only if
            // it is read after its successor was seen.
            let successor = segments(&self.dir)?.into_iter().find(|name| *name > self.name);
            self.fill(READ_BYTES)?;
            let record = self.decode(successor.is_none())?;
            let (None, Some(successor)) = (&record, successor) else { return Ok(record) };
            if successor.seq != self.name.seq + 1 {
                return Err(not_made(format!("the WAL segment after {} was purged", self.name)));
            }
            *self =
                Records { decoder: self.decoder.clone(), ..Records::open(&self.dir, successor)? };
        }
    }

    /// Whether anything but zeros follows the last record that was read.
    fn has_more_bytes(&self) -> Result<bool, Stop> {
        let (mut piece, zeros, mut at) = (vec![0; READ_BYTES], vec![0; READ_BYTES], self.at);
        while let read @ 1.. = self.file.read_at(&mut piece, at)? {
            if piece[..read] != zeros[..read] {
                return Ok(true);
            }
            at += read as u64;
        }
        Ok(false)
    }

    fn fill(&mut self, bytes: usize) -> Result<(), Stop> {
        self.length = self.file.metadata()?.len();
        self.buffer.resize(bytes.max(READ_BYTES), 0);
        let read = self.file.read_at(&mut self.buffer, self.at)?;
        self.buffer.truncate(read);
        self.used = 0;
        Ok(())
    }

    fn decode(&mut self, may_grow: bool) -> Result<Option<(RecordKind, Vec<u8>)>, Stop> {
        loop {
            let rest = self.length.saturating_sub(self.at);
            match self.decoder.step(&self.buffer[self.used..], self.at, rest, may_grow) {
                Ok(Step::Need(bytes)) => self.fill(bytes)?,
                Ok(Step::Record { kind, data, frame_bytes }) => {
                    self.at += frame_bytes as u64;
                    self.used += frame_bytes;
                    return Ok(Some((kind, data.to_vec())));
                }
                Err(damage) if !may_grow => {
                    let place = format!("WAL segment {}, byte {}", self.name, self.at);
                    return Err(Stop::from(damage).within(place));
                }
                Ok(Step::End | Step::Torn) | Err(_) => return Ok(None),
            }
        }
    }
}

/// Yields the committed entries of a WAL, starting at a given index.
pub struct WalTail {
    records: Records,
    /// The index of the next entry to return, which is the first in `pending`.
    next: u64,
    pending: VecDeque<raftpb::Entry>,
    commit: u64,
}

impl WalTail {
    pub fn open(dir: &Path, next: u64) -> Result<Self, Stop> {
        let names = segments(dir).map_err(Stop::into_not_made)?;
        let first = first_segment(&names, next)
            .map_err(|_| not_made(format!("the WAL segment with entry {next} was purged")))?;
        let records = Records::open(dir, names[first]).map_err(Stop::into_not_made)?;
        Ok(WalTail { records, next, pending: VecDeque::new(), commit: 0 })
    }

    /// The last index that was read, committed or not.
    pub fn last_index(&self) -> u64 {
        self.next - 1 + self.pending.len() as u64
    }

    /// The entries that were read, but not returned.
    pub fn pending(&self) -> impl Iterator<Item = &raftpb::Entry> {
        self.pending.iter()
    }

    /// Returns the next committed entry, or `None` if there is none yet.
    pub fn next(&mut self) -> Result<Option<raftpb::Entry>, Stop> {
        while self.commit < self.next {
            let record = self.records.next().map_err(Stop::into_not_made)?;
            let Some((kind, data)) = record else { return Ok(None) };
            self.add(kind, &data)?;
        }
        let entry = self.pending.pop_front().ok_or_else(|| self.gap())?;
        self.next += 1;
        Ok(Some(entry))
    }

    fn add(&mut self, kind: RecordKind, data: &[u8]) -> Result<(), Stop> {
        match kind {
            RecordKind::Entry => {
                let entry = raftpb::Entry::decode(data)?;
                if entry.index > self.last_index() + 1 {
                    return Err(self.gap());
                }
                self.pending.truncate(entry.index.saturating_sub(self.next) as usize);
                self.pending.extend((entry.index >= self.next).then_some(entry));
            }
            RecordKind::State => {
                self.commit = raftpb::HardState::decode(data)?.commit;
                if self.commit > self.last_index() {
                    return Err(self.gap());
                }
            }
            RecordKind::Snapshot => {
                let snapshot = walpb::Snapshot::decode(data)?;
                let id = (snapshot.index(), snapshot.term());
                if id.0 >= self.next && !self.pending().any(|it| (it.index, it.term) == id) {
                    return Err(self.gap());
                }
            }
            RecordKind::Metadata | RecordKind::Crc => {}
        }
        Ok(())
    }

    fn gap(&self) -> Stop {
        not_made(format!("the member got a snapshot in place of the entries from {} on", self.next))
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::command::Command;
    use quorate_core::wal::Encoder;
    use quorate_proto::etcdserverpb::PutRequest;

    use super::*;

    /// Encodes `(index, term)` of each entry, and then the commit index.
    fn append(encoder: &mut Encoder, entries: &[(u64, u64)], commit: u64, out: &mut Vec<u8>) {
        for &(index, term) in entries {
            let put = PutRequest { value: vec![7; 91].into(), ..Default::default() };
            let data = LoggedCommand::new(1, Command::Put(put)).encode();
            encoder.entry(&raftpb::Entry { index, term, data, ..Default::default() }, out);
        }
        encoder.hard_state(&raftpb::HardState { commit, ..Default::default() }, out);
    }

    fn write(dir: &Path, seq: u64, index: u64, bytes: &[u8]) {
        let preallocated = [bytes, &vec![0; 4096 - bytes.len()]].concat();
        fs::write(dir.join(SegmentName { seq, index }.to_string()), preallocated).unwrap();
    }

    #[test]
    fn only_committed_entries_are_returned_while_the_segments_grow_byte_by_byte() {
        needs::require!(Slow);
        let (dir, mut encoder) = (tempfile::tempdir().unwrap(), Encoder::new(0));
        let (mut first, mut second) = (Vec::new(), Vec::new());
        append(&mut encoder, &[(1, 1), (2, 1), (3, 1), (4, 1)], 2, &mut first);
        encoder.crc_record(&mut second);
        append(&mut encoder, &[(3, 2), (4, 2), (5, 2)], 4, &mut second);
        write(dir.path(), 0, 0, &[]);
        let (mut tail, mut seen) = (WalTail::open(dir.path(), 2).unwrap(), Vec::new());
        for (seq, index, bytes) in [(0, 0, first), (1, 5, second)] {
            for length in 0..=bytes.len() {
                write(dir.path(), seq, index, &bytes[..length]);
                while let Some(entry) = tail.next().unwrap() {
                    seen.push((entry.index, entry.term));
                }
            }
        }
        assert_eq!((seen, tail.last_index()), (vec![(2, 1), (3, 2), (4, 2)], 5));
    }

    #[test]
    fn entries_that_a_snapshot_has_replaced_are_not_returned() {
        let (dir, mut encoder) = (tempfile::tempdir().unwrap(), Encoder::new(0));
        let mut bytes = Vec::new();
        append(&mut encoder, &[(1, 1), (2, 1), (3, 1)], 1, &mut bytes);
        let snapshot = walpb::Snapshot { index: Some(3), term: Some(2), conf_state: None };
        encoder.snapshot(&snapshot, &mut bytes);
        append(&mut encoder, &[], 3, &mut bytes);
        write(dir.path(), 0, 0, &bytes);
        let stop = WalTail::open(dir.path(), 2).unwrap().next().unwrap_err();
        assert!(stop.reason.contains("got a snapshot"), "{stop:?}");
    }

    #[test]
    fn an_old_entry_that_would_stop_a_start_fails_the_verification() {
        let (dir, mut encoder, mut bytes) =
            (tempfile::tempdir().unwrap(), Encoder::new(0), Vec::new());
        // The only field is a request with a number that no release has.
        let data = b"\xfa\x7f\x00"[..].into();
        encoder.entry(&raftpb::Entry { index: 1, term: 1, data, ..Default::default() }, &mut bytes);
        append(&mut encoder, &[(2, 1)], 2, &mut bytes);
        write(dir.path(), 0, 0, &bytes);
        let stop = verify(dir.path(), true).unwrap_err();
        assert!(stop.status == Status::Failed && stop.reason.contains("entry 1"), "{stop:?}");
    }

    #[test]
    fn damage_in_any_segment_fails_the_verification() {
        needs::require!(Slow);
        let (dir, mut encoder) = (tempfile::tempdir().unwrap(), Encoder::new(0));
        let mut sound = [Vec::new(), Vec::new()];
        append(&mut encoder, &[(1, 1), (2, 1)], 2, &mut sound[0]);
        encoder.crc_record(&mut sound[1]);
        append(&mut encoder, &[(3, 1), (4, 1)], 4, &mut sound[1]);
        let verified = |change: fn(&mut [Vec<u8>; 2])| {
            let mut bytes = sound.clone();
            change(&mut bytes);
            write(dir.path(), 0, 0, &bytes[0]);
            write(dir.path(), 1, 3, &bytes[1]);
            verify(dir.path(), true).map_or_else(|stop| stop.status, |_| Status::Passed)
        };
        assert_eq!(verified(|_| ()), Status::Passed);
        assert_eq!(verified(|bytes| bytes[0][60] ^= 1), Status::Failed);
        assert_eq!(verified(|bytes| bytes[1][80] ^= 1), Status::Failed);
        assert_eq!(verified(|bytes| bytes[1][16..24].fill(0)), Status::Failed);
    }

    #[test]
    fn a_purged_segment_is_named() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 3, 50, &[]);
        assert!(WalTail::open(dir.path(), 49).is_err_and(|stop| stop.reason.contains("purged")));
        let mut tail = WalTail::open(dir.path(), 50).unwrap();
        write(dir.path(), 5, 90, &[]);
        assert!(tail.next().is_err_and(|stop| stop.reason.contains("purged")));
    }
}
