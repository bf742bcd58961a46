//! The initial WAL of a member, written on its first start or by a restore.
//!
//! The IDs of a new cluster are derived from its peer URLs and token, so each founding member
//! computes the same IDs independently, and all logs begin with the same entries.

use std::collections::BTreeMap;
use std::path::Path;

use quorate_config::Url;
use quorate_core::cluster::membership::{ChangeContext, MemberRecord, cluster_id, member_id};
use quorate_core::raft::confchange;
use quorate_core::repair::lineage::Lineage;
use quorate_core::types::{ClusterId, MemberId};
use quorate_proto::{raftpb, walpb};

use super::disk::SharedDisk;
use super::wal::{Wal, WalError, WalOptions};

/// The term of the initial entries of a bootstrapped or restored log. Every leader has a higher
/// term.
pub const FOUNDING_TERM: u64 = 1;

/// Whether `state` was written by a restore. Only a restore records a vote in the founding term.
pub fn is_of_restore(state: &raftpb::HardState) -> bool {
    state.term == FOUNDING_TERM && state.vote != 0
}

/// Why the IDs of the founding members could not be computed.
#[derive(thiserror::Error, Debug)]
pub enum MemberIdError {
    #[error("member exists with identical ID {id} (members {name:?} and {other:?})")]
    SameId { id: MemberId, name: String, other: String },
    #[error("cannot use 0 as member id (member {0:?})")]
    ZeroId(String),
}

/// The state that a new member begins with.
#[derive(Clone, PartialEq, Debug)]
pub struct InitialLog {
    pub member_id: MemberId,
    pub cluster_id: ClusterId,
    /// The first entries of the raft log. A member that joins has none, because the leader sends
    /// them.
    pub entries: Vec<raftpb::Entry>,
    /// All zero if there are no entries.
    pub hard_state: raftpb::HardState,
    /// The other members, if the raft log does not contain them yet. This member may dial them
    /// before it has read the raft log.
    pub remotes: Vec<(MemberId, Vec<Url>)>,
    /// The lineage of the cluster that the member joins.
    pub lineage: Lineage,
}

impl InitialLog {
    /// Returns the WAL metadata: the member ID and the cluster ID.
    pub fn metadata(&self) -> walpb::Metadata {
        walpb::Metadata { node_id: Some(self.member_id.0), cluster_id: Some(self.cluster_id.0) }
    }

    /// Writes the initial WAL to disk. After a crash, the WAL is either complete or absent.
    pub fn write_log(
        &self,
        disk: &SharedDisk,
        wal_dir: &Path,
        options: WalOptions,
    ) -> Result<(), WalError> {
        let metadata = self.metadata();
        let (entries, state) = (&self.entries, &self.hard_state);
        Wal::create_holding(disk.clone(), wal_dir, &metadata, entries, state, options)?.close()
    }
}

/// Computes the IDs of the members in an initial cluster configuration, and returns the members by
/// ID.
pub fn founders(
    initial: &BTreeMap<String, Vec<Url>>,
    token: &str,
) -> Result<BTreeMap<MemberId, MemberRecord>, MemberIdError> {
    let mut members: BTreeMap<MemberId, MemberRecord> = BTreeMap::new();
    for (name, urls) in initial {
        let mut peer_urls: Vec<String> = urls.iter().map(|url| url.as_str().to_owned()).collect();
        peer_urls.sort();
        let id = member_id(&peer_urls, token, None);
        if id.0 == 0 {
            return Err(MemberIdError::ZeroId(name.clone()));
        }
        let member =
            MemberRecord { id: id.0, peer_urls, name: name.clone(), ..MemberRecord::default() };
        if let Some(other) = members.insert(id, member) {
            return Err(MemberIdError::SameId { id, name: name.clone(), other: other.name });
        }
    }
    Ok(members)
}

/// Builds the initial raft log of the founding member `own`: one `AddNode` entry per member, in ID
/// order, all committed in term 1.
pub fn initial_log(members: &BTreeMap<MemberId, MemberRecord>, own: MemberId) -> InitialLog {
    let entries: Vec<raftpb::Entry> = (1..)
        .zip(members)
        .map(|(index, (id, member))| {
            let context = ChangeContext { member: member.clone(), is_promote: false };
            let change = raftpb::ConfChange {
                id: 0,
                r#type: raftpb::ConfChangeType::AddNode as i32,
                node_id: id.0,
                context: serde_json::to_vec(&context).expect("a member is always JSON").into(),
            };
            raftpb::Entry {
                r#type: raftpb::EntryType::EntryConfChange as i32,
                term: FOUNDING_TERM,
                index,
                data: confchange::encode(&change),
            }
        })
        .collect();
    InitialLog {
        member_id: own,
        cluster_id: cluster_id(members.keys().copied()),
        hard_state: raftpb::HardState {
            term: FOUNDING_TERM,
            vote: 0,
            commit: entries.len() as u64,
        },
        entries,
        remotes: Vec::new(),
        lineage: Lineage::default(),
    }
}

/// Returns the ID of the member called `name`.
///
/// # Panics
/// If no member has this name, which config validation rules out.
pub fn own(members: &BTreeMap<MemberId, MemberRecord>, name: &str) -> MemberId {
    let found = members.iter().find(|(_, member)| member.name == name);
    *found.expect("a checked configuration names its own member").0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn initial(members: &[(&str, &str)]) -> BTreeMap<String, Vec<Url>> {
        let mut initial: BTreeMap<String, Vec<Url>> = BTreeMap::new();
        for (name, url) in members {
            initial.entry((*name).to_owned()).or_default().push(Url::parse(url).unwrap());
        }
        initial
    }

    fn three() -> BTreeMap<String, Vec<Url>> {
        initial(&[
            ("infra1", "http://127.0.0.1:12380"),
            ("infra2", "http://127.0.0.1:22380"),
            ("infra3", "http://127.0.0.1:32380"),
        ])
    }

    #[test]
    fn every_founder_begins_with_the_same_log() {
        let members = founders(&three(), "etcd-cluster-1").unwrap();
        let ids = ["infra1", "infra2", "infra3"].map(|name| own(&members, name));
        assert_eq!(
            ids.map(|id| id.to_string()),
            ["8211f1d0f64f3269", "91bc3c398fb3c146", "fd422379fda50e48"]
        );
        let births = ids.map(|id| initial_log(&members, id));
        for (id, born) in ids.iter().zip(&births) {
            assert_eq!(born.member_id, *id);
            assert_eq!(born.cluster_id.to_string(), "ef37ad9dc622a7c4");
            assert_eq!(born.entries, births[0].entries);
            assert_eq!(born.hard_state, raftpb::HardState { term: 1, vote: 0, commit: 3 });
            assert_eq!(born.remotes, []);
        }
        for (n, (entry, id)) in births[0].entries.iter().zip(&ids).enumerate() {
            assert_eq!((entry.term, entry.index), (1, n as u64 + 1));
            let change = confchange::decode(&entry.data).unwrap();
            assert_eq!((change.id, change.node_id), (0, id.0));
            let port = ["12380", "22380", "32380"][n];
            assert_eq!(
                std::str::from_utf8(&change.context).unwrap(),
                format!(
                    r#"{{"id":{},"peerURLs":["http://127.0.0.1:{port}"],"name":"infra{}"}}"#,
                    id.0,
                    n + 1
                )
            );
        }
    }

    #[test]
    fn a_member_of_several_urls_is_one_member() {
        let initial = initial(&[("a", "http://b:1"), ("a", "http://a:1"), ("b", "http://c:1")]);
        let members = founders(&initial, "t").unwrap();
        assert_eq!(members.len(), 2);
        let urls = ["http://a:1".to_owned(), "http://b:1".to_owned()];
        assert_eq!(members[&own(&members, "a")].peer_urls, urls);
        assert_eq!(own(&members, "a"), member_id(&urls, "t", None));
    }

    #[test]
    fn equal_identities_are_refused() {
        let initial = initial(&[("a", "http://h:1"), ("b", "http://h:1")]);
        let id = member_id(&["http://h:1".to_owned()], "t", None);
        assert_eq!(
            founders(&initial, "t").unwrap_err().to_string(),
            format!("member exists with identical ID {id} (members \"b\" and \"a\")")
        );
    }
}
