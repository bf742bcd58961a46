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

    /// Proposes consecutive entries, all or none. This is cheaper than single proposals, because each proposal is a
    /// message to each follower.
    ///
    /// Returns the only term that the entries can get, unless the leader takes no stamped proposals.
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
            // Stamped now, because the term may change before the next output.
            assert_eq!(raft.msgs[position].get_msg_type(), MessageType::MsgPropose);
            raft.msgs[position].term = raft.term;
        }
        Ok(Some(self.term()))
    }

    /// Whether proposals have to wait, because there is no leader or this one is handing over.
    pub fn awaits_leader(&self) -> bool {
        !self.removed && (self.raw.raft.leader_id == 0 || self.raw.raft.lead_transferee.is_some())
    }

    /// Whether proposals may as well wait for each other. This member leads others, and its disk is writing entries
    /// that no majority has yet: the disks of all members take new entries only after these. Proposals that are made
    /// together then cost each follower one append, one sync and one answer.
    ///
    /// The wait ends with the write, or with its commit if the other disks are quicker. A disk that lags is not waited
    /// for.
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
    /// A follower cannot know whether the leader has another conf change pending. In this case the new change becomes
    /// an empty entry on the leader, and its proposer gets no answer.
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
