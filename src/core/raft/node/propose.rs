//! Proposals: entries and conf changes for the raft log.

use bytes::Bytes;
use quorate_proto::raftpb;
use raft::StateRole;
use raft::eraftpb::{self, MessageType};

use super::super::interface::ProposeError;
use super::super::{confchange, convert};
use super::{Node, asked};
use crate::types::Term;

impl Node {
    /// Proposes one entry; a follower forwards it to the leader.
    ///
    /// # Errors
    /// [`ProposeError`]; then no entry was proposed.
    pub fn propose(&mut self, data: Bytes) -> Result<(), ProposeError> {
        self.propose_entries(vec![eraftpb::Entry { data, ..Default::default() }])
    }

    /// Proposes consecutive entries, all or none. This is cheaper than single proposals, because
    /// each proposal is a message to each follower.
    ///
    /// Returns the only term that the entries can get, or `None` if the leader does not accept
    /// stamped proposals.
    ///
    /// # Errors
    /// [`ProposeError`]; then no entry was proposed.
    pub fn propose_batch(
        &mut self,
        batch: impl IntoIterator<Item = Bytes>,
    ) -> Result<Option<Term>, ProposeError> {
        let entry = |data| eraftpb::Entry { data, ..Default::default() };
        let entries: Vec<_> = batch.into_iter().map(entry).collect();
        if entries.is_empty() {
            return Ok(None);
        }
        let position = self.raw.raft.msgs.len();
        self.propose_entries(entries)?;
        let raft = &mut self.raw.raft;
        if raft.state != StateRole::Leader {
            if !self.failover.announced_by(raft.leader_id).stamped_proposals {
                return Ok(None);
            }
            // Stamp the proposal now, because the term may change before the next output.
            assert_eq!(raft.msgs[position].get_msg_type(), MessageType::MsgPropose);
            raft.msgs[position].term = raft.term;
        }
        Ok(Some(self.term()))
    }

    /// Whether proposals have to wait, because there is no leader or this member is transferring
    /// leadership.
    pub fn awaits_leader(&self) -> bool {
        !self.removed && (self.raw.raft.leader_id == 0 || self.raw.raft.lead_transferee.is_some())
    }

    /// Whether proposals can be held for batching without adding latency. This is true if this
    /// member leads other voters, and is writing entries that no majority has persisted yet. New
    /// entries would queue behind those entries on every member's disk anyway. A batch then costs
    /// each follower one append, one fsync and one response.
    ///
    /// The wait ends when the write finishes, or when it commits if the other disks are quicker.
    /// Proposals are not held for a lagging disk.
    pub fn may_gather(&self) -> bool {
        let raft = &self.raw.raft;
        self.is_leader()
            && !self.pending.is_empty()
            && raft.raft_log.committed < raft.raft_log.last_index()
            && !raft.prs().is_singleton()
            && !self.disk.lags()
    }

    /// Proposes a conf change, written into the raft log in etcd's numbering.
    ///
    /// A follower cannot know whether the leader has another conf change pending. If it has, the
    /// new change becomes an empty entry on the leader, and its proposer gets no answer.
    ///
    /// # Errors
    /// [`ProposeError`]; then no change was proposed.
    pub fn propose_conf_change(&mut self, change: &raftpb::ConfChange) -> Result<(), ProposeError> {
        confchange::kind(change)?;
        if self.is_leader() && self.raw.raft.has_pending_conf() {
            return Err(ProposeError::ConfChangePending);
        }
        self.propose_entries(vec![convert::entry_in(raftpb::Entry {
            r#type: raftpb::EntryType::EntryConfChange as i32,
            data: confchange::encode(change),
            ..Default::default()
        })])
    }

    fn propose_entries(&mut self, entries: Vec<eraftpb::Entry>) -> Result<(), ProposeError> {
        if self.removed {
            return Err(ProposeError::Stopped);
        }
        let raft = &mut self.raw.raft;
        if raft.leader_id == 0 {
            return Err(ProposeError::NoLeader);
        }
        if raft.state == StateRole::Leader && raft.lead_transferee.is_some() {
            return Err(ProposeError::Transferring);
        }
        if raft.state == StateRole::Leader && self.is_overfull() {
            return Err(ProposeError::DiskBehind);
        }
        let raft = &mut self.raw.raft;
        raft.step(asked(self.id, MessageType::MsgPropose, entries))
            .map_err(|_| ProposeError::NoLeader)?;
        self.settle();
        Ok(())
    }
}
