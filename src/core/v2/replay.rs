//! Rebuilds the store as of the engine's applied index, from a snapshot and the raft log after it.

use quorate_proto::raftpb;

use super::save::RecoverError;
use super::store::Store;
use super::time::Timestamp;
use crate::bbolt::ReadAt;
use crate::cluster::membership::Membership;
use crate::command::{Command, CommandError, LoggedCommand};
use crate::raft::confchange::{self, ConfChangeError};
use crate::types::{Index, MemberId};

/// Why the store cannot be rebuilt.
#[derive(thiserror::Error, Debug)]
pub enum ReplayError {
    #[error("snapshot at entry {index} is empty")]
    Empty { index: Index },
    #[error("snapshot at entry {index}: {source}")]
    Snapshot {
        index: Index,
        #[source]
        source: RecoverError,
    },
    #[error("log entry {index}: {source}")]
    Entry {
        index: Index,
        #[source]
        source: CommandError,
    },
    #[error("log entry {index}: {source}")]
    Change {
        index: Index,
        #[source]
        source: ConfChangeError,
    },
}

fn index_of(snapshot: &raftpb::Snapshot) -> Index {
    Index(snapshot.metadata.as_ref().map_or(0, |metadata| metadata.index))
}

impl Store {
    /// Loads the store from `snapshot`. A snapshot at index 0 gives the store of a cluster whose
    /// log is empty.
    pub fn of_snapshot(snapshot: &raftpb::Snapshot) -> Result<Self, ReplayError> {
        let index = index_of(snapshot);
        if index.0 == 0 {
            return Ok(Store::new());
        }
        if snapshot.data.is_empty() {
            return Err(ReplayError::Empty { index });
        }
        Store::of_data(snapshot, &&snapshot.data[..])
    }

    /// Loads the store from `data`, which is the data of `snapshot`.
    pub fn of_data(
        snapshot: &raftpb::Snapshot,
        data: &(impl ReadAt + ?Sized),
    ) -> Result<Self, ReplayError> {
        let failed = |source| ReplayError::Snapshot { index: index_of(snapshot), source };
        Store::recover_from(data).map_err(failed)
    }

    /// Replays `done`, the entries after this store's snapshot that the engine has applied.
    /// `members` is the membership after them, which shows whether a learner was added or was
    /// refused by the learner limit.
    pub fn replay(
        &mut self,
        done: &[raftpb::Entry],
        members: &Membership,
        now: Timestamp,
    ) -> Result<(), ReplayError> {
        for entry in done {
            let index = Index(entry.index);
            if entry.r#type == raftpb::EntryType::EntryConfChange as i32 {
                let change = confchange::decode(&entry.data)
                    .map_err(|source| ReplayError::Change { index, source })?;
                let id = MemberId(change.node_id);
                let is_learner = change.r#type == raftpb::ConfChangeType::AddLearnerNode as i32;
                let is_known =
                    members.get(id).is_some() || members.removed().any(|removed| removed == id);
                if !is_learner || is_known {
                    self.follow_change(&change);
                }
            } else if !entry.data.is_empty() {
                let logged = LoggedCommand::decode(entry.data.clone())
                    .map_err(|source| ReplayError::Entry { index, source })?;
                self.follow(&logged.command, now);
            }
        }
        Ok(())
    }

    /// Applies the part of a command that concerns this store. The reply is dropped.
    fn follow(&mut self, command: &Command, now: Timestamp) {
        match command {
            // A request that was refused originally is refused again, so the error is ignored.
            Command::V2(request) => drop(self.apply(request, now)),
            Command::ClusterVersionSet(set) => self.set_cluster_version(&set.ver),
            Command::ClusterMemberAttrSet(set) => {
                let attributes = set.member_attributes.clone().unwrap_or_default();
                self.publish_member(
                    MemberId(set.member_id),
                    &attributes.name,
                    &attributes.client_urls,
                );
            }
            _ => {}
        }
    }
}
