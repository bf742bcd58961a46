//! The members of the cluster: identities, the member list, the cluster version.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::raftpb;
use serde::{Deserialize, Serialize};
use sha1::{Digest, Sha1};

use crate::types::{ClusterId, MemberId};

fn first_eight_bytes(digest: impl AsRef<[u8]>) -> u64 {
    u64::from_be_bytes(digest.as_ref()[..8].try_into().expect("SHA-1 has 20 bytes"))
}

/// Computes a member ID: a hash of the member's peer URLs and the cluster token. For a member added
/// at run time the token is empty, and the Unix time in seconds is hashed too.
pub fn member_id(peer_urls: &[String], token: &str, added_s: Option<u64>) -> MemberId {
    let mut urls: Vec<&str> = peer_urls.iter().map(String::as_str).collect();
    urls.sort_unstable();
    let mut hash = Sha1::new();
    for url in urls {
        hash.update(url);
    }
    hash.update(token);
    if let Some(seconds) = added_s {
        hash.update(seconds.to_string());
    }
    MemberId(first_eight_bytes(hash.finalize()))
}

/// Computes a cluster ID: a hash of the IDs of the founding members.
pub fn cluster_id(members: impl IntoIterator<Item = MemberId>) -> ClusterId {
    let ids: BTreeSet<MemberId> = members.into_iter().collect();
    let mut hash = Sha1::new();
    for id in ids {
        hash.update(id.0.to_be_bytes());
    }
    ClusterId(first_eight_bytes(hash.finalize()))
}

/// A member as etcd writes it: in the `members` bucket and in a conf change's context.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberRecord {
    pub id: u64,
    #[serde(
        rename = "peerURLs",
        default,
        serialize_with = "empty_is_null",
        deserialize_with = "null_is_empty"
    )]
    pub peer_urls: Vec<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_learner: bool,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(
        rename = "clientURLs",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "null_is_empty"
    )]
    pub client_urls: Vec<String>,
}

/// Reads `null` as an empty list, because Go writes an unset list as `null`.
pub(crate) fn null_is_empty<'de, D: serde::Deserializer<'de>>(
    from: D,
) -> Result<Vec<String>, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

/// Writes an empty list as `null`, as Go writes a list that was never set.
fn empty_is_null<S: serde::Serializer>(list: &[String], to: S) -> Result<S::Ok, S::Error> {
    if list.is_empty() { to.serialize_none() } else { list.serialize(to) }
}

/// The context of a conf change.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct ChangeContext {
    #[serde(flatten)]
    pub member: MemberRecord,
    #[serde(rename = "isPromote", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_promote: bool,
}

/// Recovery instructions for a member whose data is damaged or lost. The member needs a new ID,
/// because it may have forgotten votes and acknowledged entries.
pub const REPLACE_MEMBER: &str = "remove this member from its cluster (`etcdctl member remove`), add it again \
    (`etcdctl member add`), and start it with an empty data directory, no WAL in --wal-dir, and \
    --initial-cluster-state=existing; if it is the only member, restore a backup";

/// The etcd release whose behaviour Quorate reproduces.
pub const ETCD_VERSION: &str = "3.7.5";

/// [`ETCD_VERSION`] as other members compare it.
pub fn server_version() -> Version {
    Version::parse(ETCD_VERSION).expect("a constant version parses")
}

/// A version of the cluster or of a server, patch included.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Version {
    pub major: u32,
    pub minor: u32,
    pub patch: u32,
}

impl Version {
    /// Reads `X.Y` or `X.Y.Z`.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('.').map(|part| part.parse::<u32>().ok());
        let version = Version {
            major: parts.next()??,
            minor: parts.next()??,
            patch: parts.next().unwrap_or(Some(0))?,
        };
        parts.next().is_none().then_some(version)
    }
}

impl std::fmt::Display for Version {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

/// Why a membership change is refused at apply; the same on every member.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum MembershipError {
    #[error("member {0} was removed from the cluster")]
    Removed(MemberId),
    #[error("member {0} exists already")]
    IdExists(MemberId),
    #[error("peer URL {0} belongs to another member")]
    PeerUrlExists(String),
    #[error("member {0} is not in the cluster")]
    NotFound(MemberId),
    #[error("member {0} is not a learner")]
    NotLearner(MemberId),
    #[error("the cluster has {0} learners, the most allowed")]
    TooManyLearners(usize),
    #[error("the context of the change does not decode: {0}")]
    Malformed(String),
}

/// The effect of a membership change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MembershipChange {
    /// The member was added or altered; its record is to be stored.
    Stored(MemberId),
    Removed(MemberId),
}

/// The members of the cluster at the applied index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Membership {
    pub cluster_id: ClusterId,
    /// This member.
    pub local: MemberId,
    members: BTreeMap<MemberId, MemberRecord>,
    removed: BTreeSet<MemberId>,
    pub cluster_version: Option<Version>,
    /// The version that the cluster is being downgraded to.
    pub downgrade: Option<Version>,
    /// Learners allowed at once.
    pub learners_max: usize,
}

impl Membership {
    /// A membership without members: they come from the raft log or from [`Membership::restore`].
    pub fn new(cluster_id: ClusterId, local: MemberId, learners_max: usize) -> Self {
        Membership {
            cluster_id,
            local,
            members: BTreeMap::new(),
            removed: BTreeSet::new(),
            cluster_version: None,
            downgrade: None,
            learners_max,
        }
    }

    /// Replaces the members and the removed IDs with stored records.
    pub fn restore(
        &mut self,
        members: impl IntoIterator<Item = MemberRecord>,
        removed: impl IntoIterator<Item = MemberId>,
    ) {
        self.members = members.into_iter().map(|member| (MemberId(member.id), member)).collect();
        self.removed = removed.into_iter().collect();
    }

    /// The members by ID.
    pub fn members(&self) -> impl ExactSizeIterator<Item = &MemberRecord> {
        self.members.values()
    }

    /// Returns the IDs of the members that are not learners.
    pub fn voters(&self) -> Vec<MemberId> {
        self.conf_state().voters.into_iter().map(MemberId).collect()
    }

    /// Returns the IDs of removed members, which may never rejoin.
    pub fn removed(&self) -> impl Iterator<Item = MemberId> + '_ {
        self.removed.iter().copied()
    }

    /// The member with this ID.
    pub fn get(&self, id: MemberId) -> Option<&MemberRecord> {
        self.members.get(&id)
    }

    /// Whether the local member is a learner, which does not vote.
    pub fn is_learner(&self) -> bool {
        self.get(self.local).is_some_and(|member| member.is_learner)
    }

    /// Returns the raft configuration for these members, with sorted IDs.
    pub fn conf_state(&self) -> raftpb::ConfState {
        let ids = |learner: bool| {
            self.members.values().filter(|m| m.is_learner == learner).map(|m| m.id).collect()
        };
        raftpb::ConfState { voters: ids(false), learners: ids(true), ..Default::default() }
    }

    /// Validates a committed conf change and applies it.
    ///
    /// # Errors
    /// On error, the members are unchanged. The caller then gives raft a conf change with node ID
    /// 0, which is a no-op.
    pub fn apply(
        &mut self,
        change: &raftpb::ConfChange,
    ) -> Result<MembershipChange, MembershipError> {
        use raftpb::ConfChangeType as Type;
        let id = MemberId(change.node_id);
        if self.removed.contains(&id) {
            return Err(MembershipError::Removed(id));
        }
        let kind = Type::try_from(change.r#type)
            .map_err(|_| MembershipError::Malformed(format!("change type {}", change.r#type)))?;
        if kind == Type::RemoveNode {
            if self.members.remove(&id).is_none() {
                return Err(MembershipError::NotFound(id));
            }
            self.removed.insert(id);
            return Ok(MembershipChange::Removed(id));
        }
        let context: ChangeContext = serde_json::from_slice(&change.context)
            .map_err(|error| MembershipError::Malformed(error.to_string()))?;
        if context.is_promote {
            let learners_left = self.members.get_mut(&id).ok_or(MembershipError::NotFound(id))?;
            if !learners_left.is_learner {
                return Err(MembershipError::NotLearner(id));
            }
            learners_left.is_learner = false;
            return Ok(MembershipChange::Stored(id));
        }
        let mut member = context.member;
        member.id = id.0;
        if kind == Type::UpdateNode {
            if !self.members.contains_key(&id) {
                return Err(MembershipError::NotFound(id));
            }
        } else if self.members.contains_key(&id) {
            return Err(MembershipError::IdExists(id));
        }
        let taken = |url: &&String| {
            self.members.values().any(|other| other.id != id.0 && other.peer_urls.contains(*url))
        };
        if let Some(url) = member.peer_urls.iter().find(taken) {
            return Err(MembershipError::PeerUrlExists(url.clone()));
        }
        if kind == Type::UpdateNode {
            let stored = self.members.get_mut(&id).expect("checked above");
            stored.peer_urls = member.peer_urls;
            return Ok(MembershipChange::Stored(id));
        }
        member.is_learner = kind == Type::AddLearnerNode;
        let learners = self.members.values().filter(|m| m.is_learner).count();
        if member.is_learner && learners >= self.learners_max {
            return Err(MembershipError::TooManyLearners(learners));
        }
        self.members.insert(id, member);
        Ok(MembershipChange::Stored(id))
    }

    /// Records the name and client URLs that a member publishes; `None` if the member is not in the
    /// cluster.
    pub fn set_attributes(
        &mut self,
        id: MemberId,
        name: &str,
        client_urls: &[String],
    ) -> Option<&MemberRecord> {
        let member = self.members.get_mut(&id)?;
        member.name = name.to_string();
        member.client_urls = client_urls.to_vec();
        Some(member)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftpb::ConfChangeType as Type;

    #[test]
    fn identities_are_those_of_etcd() {
        let urls = |list: &[&str]| list.iter().map(ToString::to_string).collect::<Vec<_>>();
        let default = member_id(&urls(&["http://localhost:2380"]), "etcd-cluster", None);
        assert_eq!(default.to_string(), "8e9e05c52164694d");
        assert_eq!(cluster_id([default]).to_string(), "cdf818194e3a8c32");
        let three = ["12380", "22380", "32380"]
            .map(|port| format!("http://127.0.0.1:{port}"))
            .map(|url| member_id(&[url], "etcd-cluster-1", None));
        assert_eq!(
            three.map(|id| id.to_string()),
            ["8211f1d0f64f3269", "91bc3c398fb3c146", "fd422379fda50e48"]
        );
        assert_eq!(cluster_id(three).to_string(), "ef37ad9dc622a7c4");
        let url = urls(&["http://10.0.0.8:2379"]);
        assert_eq!(member_id(&url, "", None).0, 14544069596553697298);
        assert_eq!(member_id(&url, "", Some(472662245)).0, 2448790162483548276);
        assert_eq!(member_id(&url, "etcd", Some(472662245)).0, 6973882743191604649);
    }

    #[test]
    fn a_member_reads_and_writes_as_etcd_does() {
        let json = r#"{"id":10276657743932975437,"peerURLs":["http://localhost:2380"],"name":"default","clientURLs":["http://localhost:2379"]}"#;
        let member: MemberRecord = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&member).unwrap(), json);
        let json = r#"{"id":1,"peerURLs":null,"isPromote":true}"#;
        let promote: ChangeContext = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&promote).unwrap(), json);
        assert!(promote.is_promote && promote.member.peer_urls.is_empty());
    }

    fn change(kind: Type, id: u64, url: &str, promote: bool) -> raftpb::ConfChange {
        let member = MemberRecord { id, peer_urls: vec![url.into()], ..MemberRecord::default() };
        let context = ChangeContext { member, is_promote: promote };
        raftpb::ConfChange {
            id: 1,
            r#type: kind as i32,
            node_id: id,
            context: serde_json::to_vec(&context).unwrap().into(),
        }
    }

    #[test]
    fn changes_are_checked_before_they_are_made() {
        let mut members = Membership::new(ClusterId(1), MemberId(1), 1);
        let stored = |id| Ok(MembershipChange::Stored(MemberId(id)));
        assert_eq!(members.apply(&change(Type::AddNode, 1, "a", false)), stored(1));
        assert_eq!(
            members.apply(&change(Type::AddNode, 1, "b", false)),
            Err(MembershipError::IdExists(MemberId(1)))
        );
        assert_eq!(
            members.apply(&change(Type::AddNode, 2, "a", false)),
            Err(MembershipError::PeerUrlExists("a".into()))
        );
        assert_eq!(members.apply(&change(Type::AddLearnerNode, 2, "b", false)), stored(2));
        assert_eq!(members.conf_state().learners, [2]);
        assert_eq!(
            members.apply(&change(Type::AddLearnerNode, 3, "c", false)),
            Err(MembershipError::TooManyLearners(1))
        );
        assert_eq!(members.apply(&change(Type::AddNode, 2, "", true)), stored(2));
        assert_eq!(members.conf_state().voters, [1, 2]);
        assert_eq!(
            members.apply(&change(Type::AddNode, 2, "", true)),
            Err(MembershipError::NotLearner(MemberId(2)))
        );
        assert_eq!(members.apply(&change(Type::UpdateNode, 2, "z", false)), stored(2));
        assert_eq!(members.get(MemberId(2)).unwrap().peer_urls, ["z"]);
        assert_eq!(
            members.apply(&change(Type::RemoveNode, 2, "", false)),
            Ok(MembershipChange::Removed(MemberId(2)))
        );
        assert_eq!(
            members.apply(&change(Type::AddNode, 2, "q", false)),
            Err(MembershipError::Removed(MemberId(2)))
        );
    }

    #[test]
    fn versions_parse_and_sort() {
        assert_eq!(Version::parse("3.7").unwrap().to_string(), "3.7.0");
        assert!(Version::parse("3.10.1") > Version::parse("3.9.9"));
        for bad in ["", "3", "3.", "3.7.1.2", "a.b"] {
            assert_eq!(Version::parse(bad), None, "{bad}");
        }
    }
}
