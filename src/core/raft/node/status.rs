//! The state of a node, for status pages, metrics and tests.

use quorate_proto::raftpb;

use super::super::convert;
use super::super::interface::Role;
use super::Node;
use crate::repair::progress::Position;
use crate::types::{Index, MemberId, Term};

/// The way in which the leader replicates to a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProgressState {
    /// A single append at a time, until the leader knows where the logs agree.
    Probe,
    Replicate,
    /// The leader sends no entries while a snapshot is on its way.
    Snapshot,
}

/// The leader's knowledge of a member, itself included.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerProgress {
    pub id: MemberId,
    pub matched: Index,
    pub next: Index,
    pub state: ProgressState,
    pub recent_active: bool,
    pub learner: bool,
    /// The number of append messages in flight.
    pub in_flight: usize,
    /// The index of the snapshot in flight; 0 if there is none.
    pub pending_snapshot: Index,
}

/// A member's state, for status pages and tests.
#[derive(Clone, PartialEq, Debug)]
pub struct Status {
    pub id: MemberId,
    pub term: Term,
    /// The candidate that got this member's vote; 0 if there is none.
    pub vote: MemberId,
    pub commit: Index,
    pub applied: Index,
    /// The leader; 0 if there is no known leader.
    pub leader: MemberId,
    pub role: Role,
    /// The progress of each member by ID; empty unless this member leads.
    pub progress: Vec<PeerProgress>,
    pub conf_state: raftpb::ConfState,
    pub first_index: Index,
    pub last_index: Index,
    /// The target of a leadership transfer; 0 if none is under way.
    pub transferee: MemberId,
    /// On a leader, the other voters, the best successor first.
    pub successors: Vec<MemberId>,
}

impl Node {
    /// Returns the full status, for status pages and tests. This call allocates.
    pub fn status(&self) -> Status {
        let raft = &self.raw.raft;
        let learners = raft.prs().conf().learners();
        let peer = |(&id, progress): (&u64, &raft::Progress)| PeerProgress {
            id: MemberId(id),
            matched: Index(progress.matched),
            next: Index(progress.next_idx),
            state: match progress.state {
                raft::ProgressState::Probe => ProgressState::Probe,
                raft::ProgressState::Replicate => ProgressState::Replicate,
                raft::ProgressState::Snapshot => ProgressState::Snapshot,
            },
            recent_active: progress.recent_active,
            learner: learners.contains(&id),
            in_flight: progress.ins.count(),
            pending_snapshot: Index(progress.pending_snapshot),
        };
        let mut progress = Vec::new();
        if self.is_leader() {
            progress.extend(raft.prs().iter().map(peer));
            progress.sort_unstable_by_key(|peer| peer.id);
        }
        Status {
            id: self.id(),
            term: self.term(),
            vote: MemberId(raft.vote),
            commit: self.committed(),
            applied: self.last_applied(),
            leader: self.leader(),
            role: self.role(),
            progress,
            conf_state: self.conf_state(),
            first_index: self.first_index(),
            last_index: self.last_index(),
            transferee: self.transferee(),
            successors: self.successors(),
        }
    }

    /// The members as of the last conf change applied, sorted.
    pub fn conf_state(&self) -> raftpb::ConfState {
        convert::conf_state_out(self.raw.raft.prs().conf().to_conf_state())
    }

    /// The target of a leadership transfer; 0 if none is under way.
    pub fn transferee(&self) -> MemberId {
        MemberId(self.raw.raft.lead_transferee.unwrap_or(0))
    }

    /// The last index that `member` has acknowledged. `None` unless this member leads it.
    pub fn matched(&self, member: MemberId) -> Option<Index> {
        let progress = self.raw.raft.prs().get(member.0).filter(|_| self.is_leader());
        progress.map(|progress| Index(progress.matched))
    }

    pub fn committed(&self) -> Index {
        Index(self.raw.raft.raft_log.committed)
    }

    /// The highest index that was passed to [`Node::applied`].
    pub fn last_applied(&self) -> Index {
        Index(self.window.applied())
    }

    /// The last entry that is committed and on this member's disk.
    pub fn synced(&self) -> Position {
        self.window.synced()
    }

    /// The last index that is both applied and synced.
    pub fn last_settled(&self) -> Index {
        Index(self.window.settled())
    }

    /// The last index that is known to be on this member's disk.
    pub fn last_persisted(&self) -> Index {
        Index(self.raw.raft.raft_log.persisted)
    }

    /// The first entry held in memory.
    pub fn first_index(&self) -> Index {
        Index(self.raw.raft.raft_log.first_index())
    }

    pub fn last_index(&self) -> Index {
        Index(self.raw.raft.raft_log.last_index())
    }

    /// The term of the entry at `index`; `None` if the raft log in memory does not hold the entry.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        let log = &self.raw.raft.raft_log;
        let held = index.0 >= log.first_index() - 1 && index.0 <= log.last_index();
        held.then(|| log.term(index.0).ok().map(Term)).flatten()
    }

    /// The data of all entries after `index`, including those that were only just proposed. `None`
    /// if the raft log in memory no longer holds them all.
    pub fn data_after(&self, index: Index) -> Option<impl Iterator<Item = &[u8]>> {
        let unstable = self.raw.raft.raft_log.unstable();
        let held = (index.0 + 1..unstable.offset).filter_map(|at| self.raw.store().entry_at(at));
        let recent = unstable.entries.iter().filter(move |entry| entry.index > index.0);
        let data = held.chain(recent).map(|entry| &entry.data[..]);
        (index.0 + 1 >= self.first_index().0).then_some(data)
    }

    /// The number of entries held in memory.
    pub fn log_len(&self) -> usize {
        self.raw.store().len() + self.raw.raft.raft_log.unstable_entries().len()
    }

    /// Bytes that the entries held in memory occupy, approximately.
    pub fn log_bytes(&self) -> usize {
        self.raw.store().bytes() + self.raw.raft.raft_log.unstable().entries_size
    }

    /// The number of outputs that are not persisted yet.
    pub fn in_flight(&self) -> usize {
        self.pending.len()
    }

    /// The number of local reads that are not answered yet.
    pub fn reads_waiting(&self) -> usize {
        self.reads.len()
    }
}
