//! Salvages information about the cluster from a damaged directory. The engine is not opened,
//! because it might crash.

use prost::Message;
use quorate_core::cluster::membership::{MemberRecord, Membership};
use quorate_core::raft::confchange;
use quorate_core::snap::V2Membership;
use quorate_core::types::{ClusterId, MemberId, Term};
use quorate_core::wal::RecordKind;
use quorate_proto::{raftpb, walpb};

use super::DamagedDir;
use crate::initial_log::{FOUNDING_TERM, is_of_restore};
use crate::wal::{self, RecoveredWal, WalError};

/// What is still known about the cluster. The member list may be outdated or incomplete, so it only
/// indicates which peers to contact.
#[derive(Clone, Default, Debug)]
pub struct Survey {
    pub cluster_id: Option<ClusterId>,
    pub member_id: Option<MemberId>,
    pub members: Vec<MemberRecord>,
    /// The members whose removal is committed.
    pub removed: Vec<MemberId>,
    /// Whether the WAL is intact and was created by restoring a backup.
    pub is_restored: bool,
    /// Whether `members` was built from a snapshot, or from a log that still has the entries of all
    /// founding members.
    pub has_all_members: bool,
    /// Whether a start can read the WAL, and the WAL holds more than a first start writes.
    pub has_whole_wal: bool,
    /// Whether the WAL is missing or holds only what a first start writes, and no repair has moved
    /// a WAL aside.
    pub is_empty: bool,
    /// The highest term of an entry or a snapshot.
    pub last_term: Term,
    /// The term of the last hard state, in which the member may have voted.
    pub vote_term: Term,
}

impl Survey {
    /// Whether this member is known to be the only voter.
    pub fn is_sole_voter(&self) -> bool {
        let voters = self.members.iter().filter(|member| !member.is_learner);
        self.has_all_members && voters.map(|voter| Some(MemberId(voter.id))).eq([self.member_id])
    }

    /// Whether this member is known to have no peer, not even a learner.
    pub fn is_only_member(&self) -> bool {
        self.is_sole_voter() && self.members.len() == 1
    }
}

impl DamagedDir {
    /// Reads the WAL as a start does, without modifying it.
    pub fn read_wal(&self) -> Result<RecoveredWal, WalError> {
        wal::read_near(&*self.disk, &self.wal_dir, self.newest_snapshot().index(), wal::newest)
    }

    /// Returns the index and term from the name of the newest snapshot file.
    pub fn newest_snapshot(&self) -> walpb::Snapshot {
        let name = self.snapshots.newest_name().ok().flatten();
        let (index, term) = name.map(|name| (name.index, name.term)).unzip();
        walpb::Snapshot { index, term, conf_state: None }
    }

    /// Reads the newest snapshot, and the WAL up to its first damage.
    pub fn survey(&self) -> Survey {
        let mut members = Membership::new(ClusterId(0), MemberId(0), usize::MAX);
        let newest = self.newest_snapshot();
        let snapshot = self.snapshots.load(&newest).ok().flatten();
        let snapshot = snapshot.or_else(|| self.snapshots.load_copy(&newest).ok().flatten());
        let mut known_until = 0;
        if let Some(saved) = snapshot.and_then(|it| V2Membership::from_v2_store(&it.data).ok()) {
            let removed = saved.removed.into_iter().map(MemberId);
            members.restore(saved.members.into_iter().map(Into::into), removed);
            known_until = newest.index();
        }

        let (mut metadata, mut state, mut is_restored) =
            (None, raftpb::HardState::default(), false);
        let (mut changes, mut unbroken_until, mut has_founders) = (Vec::new(), 0, false);
        let mut last_term = newest.term();
        let read = wal::dump(&*self.disk, &self.wal_dir, |record| match record.kind {
            // No checksum covers the record type, so a later metadata record may really be a hard
            // state with a flipped bit.
            RecordKind::Metadata if metadata.is_some() => {}
            RecordKind::Metadata => metadata = walpb::Metadata::decode(record.data).ok(),
            RecordKind::State => {
                state = raftpb::HardState::decode(record.data).unwrap_or(state);
                is_restored |= is_of_restore(&state);
            }
            RecordKind::Entry => {
                let Ok(entry) = raftpb::Entry::decode(record.data) else { return };
                last_term = last_term.max(entry.term);
                if entry.index == unbroken_until + 1 {
                    unbroken_until = entry.index;
                    has_founders |= entry.term > FOUNDING_TERM;
                }
                // An entry overwrites all entries from its index onwards.
                changes.retain(|(index, _)| *index < entry.index);
                if entry.r#type == raftpb::EntryType::EntryConfChange as i32
                    && entry.index > known_until
                    && let Ok(change) = confchange::decode(&entry.data)
                {
                    changes.push((entry.index, change));
                }
            }
            RecordKind::Snapshot | RecordKind::Crc => {}
        });
        for (index, change) in changes {
            if index <= state.commit || change.r#type != raftpb::ConfChangeType::RemoveNode as i32 {
                // A change that was rejected when it was first applied is rejected again here, so
                // the error is ignored.
                members.apply(&change).ok();
            }
        }
        // A wiped founding member recomputes its original ID, which cannot be trusted because the
        // member may have been replaced since.
        let is_founder = read.is_ok() && state.term == FOUNDING_TERM && !is_restored;
        let log = self.read_wal();
        let is_blank = match &log {
            Ok(log) => is_founder || log.last_index == 0,
            Err(error) => matches!(error, WalError::Missing { .. }),
        };
        Survey {
            cluster_id: metadata.as_ref().map(|it| ClusterId(it.cluster_id())),
            member_id: metadata.filter(|_| !is_founder).map(|it| MemberId(it.node_id())),
            members: members.members().cloned().collect(),
            removed: members.removed().collect(),
            is_restored: is_restored && read.is_ok(),
            has_all_members: known_until > 0 || has_founders,
            has_whole_wal: log.is_ok() && !is_blank,
            is_empty: is_blank && !self.has_kept_wal(),
            last_term: Term(last_term),
            vote_term: Term(state.term),
        }
    }
}
