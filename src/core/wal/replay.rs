//! Rebuilds a member's raft state from the records of a WAL.

use bytes::Bytes;
use prost::Message;
use quorate_proto::{raftpb, walpb};

use super::{Damage, RecordKind};

/// Collects the snapshot records of a WAL, and finds those that a member can start from.
#[derive(Clone, Debug, Default)]
pub struct SnapshotScan {
    snapshots: Vec<walpb::Snapshot>,
    /// The highest index of a snapshot.
    newest: u64,
    commit: u64,
}

impl SnapshotScan {
    /// Processes the next record of the WAL. The scan must start at the beginning of a segment.
    ///
    /// # Errors
    /// If a snapshot or state record does not decode.
    pub fn take(&mut self, kind: RecordKind, data: &[u8]) -> Result<(), Damage> {
        match kind {
            RecordKind::Snapshot => {
                let snapshot: walpb::Snapshot = decode(kind, data)?;
                self.newest = self.newest.max(snapshot.index());
                self.snapshots.push(snapshot);
            }
            RecordKind::State => self.commit = decode::<raftpb::HardState>(kind, data)?.commit,
            RecordKind::Entry if self.newest > self.commit => {
                let entry: raftpb::Entry = decode(kind, data)?;
                self.void_from(entry.index);
            }
            RecordKind::Metadata | RecordKind::Entry | RecordKind::Crc => {}
        }
        Ok(())
    }

    /// Drops the snapshot records that are above the commit index and at or above `index`, the
    /// entry with which the WAL continues.
    ///
    /// The member stopped while receiving such a snapshot, and its WAL then continued from an
    /// earlier entry. The commit index later passes the snapshot's index, but a start from that
    /// snapshot may not find its record, which can be in an earlier segment.
    fn void_from(&mut self, index: u64) {
        let last = self.commit.max(index.saturating_sub(1));
        self.snapshots.retain(|snapshot| snapshot.index() <= last);
        self.newest = self.newest.min(last);
    }

    /// The records at or below the last commit index, in the order of the WAL. A record above this
    /// index belongs to a snapshot that was being received when the member stopped, so its state is
    /// not complete.
    pub fn valid(self) -> Vec<walpb::Snapshot> {
        let commit = self.commit;
        self.snapshots.into_iter().filter(|snapshot| snapshot.index() <= commit).collect()
    }
}

/// Replays the records from a snapshot on.
#[derive(Clone, Debug)]
pub struct Replay {
    start: (u64, u64),
    metadata: Option<Bytes>,
    hard_state: raftpb::HardState,
    entries: Vec<raftpb::Entry>,
    last_index: u64,
    /// The entry at the starting snapshot's index, if the WAL holds it.
    start_entry: Option<raftpb::Entry>,
    start_seen: bool,
}

impl Replay {
    /// Begins a replay of the records after the snapshot at `index` and `term`.
    pub fn new(index: u64, term: u64) -> Self {
        Replay {
            start: (index, term),
            metadata: None,
            hard_state: raftpb::HardState::default(),
            entries: Vec::new(),
            last_index: index,
            start_entry: None,
            start_seen: false,
        }
    }

    /// Processes the next record. The replay must start at the first segment that has to be read.
    ///
    /// # Errors
    /// If the record contradicts earlier records.
    pub fn take(&mut self, kind: RecordKind, data: &[u8]) -> Result<(), Damage> {
        check_content(kind, data)?;
        let (start_index, start_term) = self.start;
        match kind {
            RecordKind::Crc => {}
            RecordKind::Metadata => match &self.metadata {
                Some(metadata) if metadata != data => return Err(Damage::MetadataDiffers),
                Some(_) => {}
                None => {
                    decode::<walpb::Metadata>(kind, data)?;
                    self.metadata = Some(Bytes::copy_from_slice(data));
                }
            },
            RecordKind::Entry => {
                let entry: raftpb::Entry = decode(kind, data)?;
                if entry.index > start_index {
                    let position = entry.index - start_index - 1;
                    if position > self.entries.len() as u64 {
                        let last = start_index + self.entries.len() as u64;
                        return Err(Damage::Hole { last, found: entry.index });
                    }
                    // A new leader overwrites entries that were not committed.
                    self.entries.truncate(position as usize);
                    self.last_index = entry.index;
                    self.entries.push(entry);
                } else {
                    // This entry replaces everything from its index on, including the entries after
                    // the snapshot.
                    self.entries.clear();
                    self.last_index = start_index;
                    if entry.index == start_index {
                        self.start_entry = Some(entry);
                    }
                }
            }
            RecordKind::State => self.hard_state = decode(kind, data)?,
            RecordKind::Snapshot => {
                let snapshot: walpb::Snapshot = decode(kind, data)?;
                if snapshot.index() == start_index {
                    if snapshot.term() != start_term {
                        return Err(Damage::SnapshotTerm {
                            index: start_index,
                            asked: start_term,
                            found: snapshot.term(),
                        });
                    }
                    // If this member took the snapshot, the WAL has the snapshot's last entry.
                    // Otherwise it came from a leader and replaced the raft log, so older entries
                    // at higher indexes are void.
                    let term_at_start = self.start_entry.as_ref().map(|entry| entry.term);
                    if start_index > 0 && term_at_start != Some(start_term) {
                        self.entries.clear();
                        self.last_index = start_index;
                    }
                    self.start_seen = true;
                }
            }
        }
        Ok(())
    }

    /// Returns the result, once all records have been processed.
    ///
    /// # Errors
    /// If the WAL holds no metadata, or no record of the requested snapshot.
    pub fn finish(self) -> Result<ReplayedState, Damage> {
        let metadata = self.metadata.ok_or(Damage::NoMetadata)?;
        if !self.start_seen {
            return Err(Damage::SnapshotMissing { index: self.start.0, term: self.start.1 });
        }
        Ok(ReplayedState {
            metadata,
            hard_state: self.hard_state,
            start_entry: self.start_entry.filter(|entry| entry.term == self.start.1),
            entries: self.entries,
            last_index: self.last_index,
        })
    }
}

/// The state of a log after a snapshot.
#[derive(Clone, PartialEq, Debug)]
pub struct ReplayedState {
    /// The encoded `walpb.Metadata`, which is known to decode.
    pub metadata: Bytes,
    /// The last hard state that was written; all zero if there is none.
    pub hard_state: raftpb::HardState,
    /// The snapshot's last entry, if the WAL holds it.
    pub start_entry: Option<raftpb::Entry>,
    /// The entries after the snapshot, without holes, committed or not.
    pub entries: Vec<raftpb::Entry>,
    /// Index of the last entry, or of the snapshot if none follows it.
    pub last_index: u64,
}

/// Checks the type of the record at `position` in its segment. The checksum does not cover the
/// type.
pub fn check_kind(position: u64, kind: RecordKind, data: &[u8]) -> Result<(), Damage> {
    if (kind == RecordKind::Metadata) != (position == 1) {
        return Err(Damage::WrongKind(kind));
    }
    check_content(kind, data)
}

/// Checks that a record's content fits its type. With one bit of its type flipped, an entry decodes
/// as a hard state, and vice versa. The entry's type field then reads as the term, and its term as
/// the vote.
fn check_content(kind: RecordKind, data: &[u8]) -> Result<(), Damage> {
    /// The largest encoded hard state: three varints with their keys.
    const STATE_BYTES_MAX: usize = 33;
    let fits = match kind {
        RecordKind::Crc | RecordKind::Metadata | RecordKind::Snapshot => true,
        _ if data.len() > STATE_BYTES_MAX => kind == RecordKind::Entry,
        RecordKind::Entry => {
            let entry: raftpb::Entry = decode(kind, data)?;
            // A conf change may be empty. A hard state of term 1 has no vote: elections begin with
            // term 2.
            matches!((entry.r#type, entry.term), (0, _) | (1, 1..)) || !entry.data.is_empty()
        }
        RecordKind::State => {
            let state: raftpb::HardState = decode(kind, data)?;
            let as_entry: raftpb::Entry = decode(kind, data)?;
            (state.term > 0 || state.vote == 0) && as_entry.data.is_empty()
        }
    };
    if fits { Ok(()) } else { Err(Damage::WrongKind(kind)) }
}

fn decode<M: Message + Default>(kind: RecordKind, data: &[u8]) -> Result<M, Damage> {
    M::decode(data).map_err(|source| Damage::Undecodable { kind, source })
}
