//! The nodes below `/0` that hold the cluster's membership. Each write increments the index, so all
//! members have to make the same writes.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::raftpb;
use serde::Deserialize;

use super::error::{Code, Error};
use super::history::History;
use super::json;
use super::listing::Listing;
use super::path::Path;
use super::store::{Expiry, Store};
use super::time::Timestamp;
use super::tree::Node;
use super::value::Value;
use crate::cluster::membership::{MemberRecord, Membership};
use crate::command::V2Attributes;
use crate::types::{ClusterId, MemberId};

/// No node of a member has a TTL, so no time is needed.
const NOW: Timestamp = Timestamp(0);

/// A member's raft attributes, as stored in the tree.
#[derive(Deserialize)]
struct RaftAttributes {
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
    #[serde(rename = "isLearner", default)]
    is_learner: bool,
}

fn directory(id: MemberId) -> Path {
    Path::new(format!("/0/members/{id}"))
}

fn leaf(id: MemberId, name: &str) -> Path {
    directory(id).join(name)
}

fn raft_attributes(peer_urls: &[String], is_learner: bool) -> Value {
    let mut out = vec![b'{'];
    urls(&mut out, "peerURLs", peer_urls);
    if is_learner {
        out.extend_from_slice(b"\"isLearner\":true,");
    }
    json::close(&mut out, b'}');
    out[..].into()
}

fn attributes(name: &str, client_urls: &[String]) -> Value {
    let mut out = vec![b'{'];
    if !name.is_empty() {
        json::text(&mut out, "name", name.as_bytes());
    }
    if !client_urls.is_empty() {
        urls(&mut out, "clientURLs", client_urls);
    }
    json::close(&mut out, b'}');
    out[..].into()
}

fn urls(out: &mut Vec<u8>, field: &str, urls: &[String]) {
    json::name(out, field);
    out.push(b'[');
    for url in urls {
        json::string(out, url.as_bytes());
        out.push(b',');
    }
    json::close(out, b']');
    out.push(b',');
}

impl Store {
    /// Makes the membership in the tree match `members`; called at startup. The index does not
    /// change, so that it stays equal to the other members' index. Some etcd releases leave wrong
    /// membership data here, and would read it again after a downgrade.
    pub fn correct_members(&mut self, members: &Membership) {
        let mut right = BTreeMap::new();
        for MemberRecord { id, peer_urls, is_learner, name, client_urls } in members.members() {
            let id = MemberId(*id);
            right.insert(leaf(id, "raftAttributes"), raft_attributes(peer_urls, *is_learner));
            // A member that has published nothing has no such node, though its name may be known.
            let published = leaf(id, "attributes");
            if self.tree.node(&published).is_some() {
                right.insert(published, attributes(name, client_urls));
            }
        }
        let directories: BTreeSet<Path> =
            members.members().map(|member| directory(MemberId(member.id))).collect();
        let top = Path::new("/0/members");
        let all = self.tree.subtree(&top).map(|(path, _)| path);
        let is_known = |path: &Path| path.levels().any(|level| directories.contains(level));
        let gone: Vec<Path> =
            all.filter(|path| path.depth() > top.depth() && !is_known(path)).cloned().collect();
        for path in gone {
            self.tree.take(&path);
        }
        for id in members.removed() {
            right.insert(Path::new(format!("/0/removed_members/{id}")), Value::default());
        }
        for (path, value) in right {
            let index = self.tree.index;
            if let Some(node) = self.tree.node(&path) {
                let node = Node { value: Some(value), ..node.clone() };
                self.tree.put(path, node);
                continue;
            }
            for directory in self.tree.missing_above(&path).expect("members write no file above") {
                self.tree.put(directory, Node::directory(index));
            }
            let node = Node { value: Some(value), ..Node::directory(index) };
            self.tree.put(path, node);
        }
    }

    /// Turns the store into the store of a restored cluster with these members. The index rises by
    /// `bump`. All new members begin with this tree, so their indexes agree even if it had missed
    /// writes.
    pub fn refound(&mut self, members: &Membership, bump: u64) {
        self.numbering.is_counted = true;
        let top = Path::new("/0");
        let all = self.tree.subtree(&top).map(|(path, _)| path);
        let old: Vec<Path> = all.filter(|path| **path != top).cloned().collect();
        for path in old {
            self.tree.take(&path);
        }
        self.raise_index(bump);
        self.correct_members(members);
    }

    /// Raises the index by `bump`. Also drops the event history, so that a watcher from before gets
    /// an error and has to read again.
    pub fn raise_index(&mut self, bump: u64) {
        if bump > 0 {
            self.tree.index = self.tree.index.saturating_add(bump);
            self.history = History::default();
        }
    }

    /// Applies a conf change, unless it is refused. The change is validated against the members in
    /// the tree, because an engine written by etcd may already hold later changes.
    pub fn follow_change(&mut self, change: &raftpb::ConfChange) {
        let mut members = self.members();
        let id = MemberId(change.node_id);
        let is_new = members.get(id).is_none();
        if members.apply(change).is_err() {
            return;
        }
        match members.get(id) {
            None => self.remove_member(id),
            Some(MemberRecord { peer_urls, is_learner, .. }) if is_new => {
                self.add_member(id, peer_urls, *is_learner);
            }
            Some(MemberRecord { peer_urls, is_learner, .. }) => {
                self.update_member(id, peer_urls, *is_learner);
            }
        }
    }

    /// Returns the members in the tree, without their published attributes.
    fn members(&self) -> Membership {
        let names = |directory: &str| {
            let listing = self.tree.get(&Path::new(directory), false, NOW);
            let nodes = listing.iter().flat_map(Listing::nodes).map(|node| node.path.name());
            let ids = nodes.filter_map(|name| u64::from_str_radix(&name, 16).ok());
            ids.collect::<Vec<_>>()
        };
        let member = |id| {
            let node = self.tree.node(&leaf(MemberId(id), "raftAttributes"))?;
            let RaftAttributes { peer_urls, is_learner } =
                serde_json::from_slice(node.value.as_deref()?).ok()?;
            let peer_urls = peer_urls.unwrap_or_default();
            Some(MemberRecord { id, peer_urls, is_learner, ..MemberRecord::default() })
        };
        let mut members = Membership::new(ClusterId(0), MemberId(0), usize::MAX);
        let removed = names("/0/removed_members").into_iter().map(MemberId);
        members.restore(names("/0/members").into_iter().filter_map(member), removed);
        members
    }

    /// Records a member that a conf change has added. The index rises by 1.
    pub fn add_member(&mut self, id: MemberId, peer_urls: &[String], is_learner: bool) {
        let value = raft_attributes(peer_urls, is_learner);
        // The error for an existing member is ignored: the configuration already had that member.
        let _ = self.create(&leaf(id, "raftAttributes"), Some(value), None, NOW);
    }

    /// Records a member's new peer URLs, or its promotion. The index rises by 1.
    pub fn update_member(&mut self, id: MemberId, peer_urls: &[String], is_learner: bool) {
        let value = raft_attributes(peer_urls, is_learner);
        // The error for a removed member is ignored, and the member stays removed.
        let _ = self.update(&leaf(id, "raftAttributes"), value, Expiry::default(), NOW);
    }

    /// Removes a member, and marks its ID as used. The index rises by 2.
    pub fn remove_member(&mut self, id: MemberId) {
        // A member may be removed twice.
        let _ = self.delete(&directory(id), true, true, NOW);
        let mark = Path::new(format!("/0/removed_members/{id}"));
        let _ = self.create(&mark, Some(Value::default()), None, NOW);
    }

    /// Records the name and the client URLs that a member has published. The index rises by 1, or
    /// not at all if the member has been removed.
    pub fn publish_member(&mut self, id: MemberId, name: &str, client_urls: &[String]) {
        if self.tree.node(&leaf(id, "raftAttributes")).is_none() {
            return;
        }
        self.set_file(&leaf(id, "attributes"), attributes(name, client_urls));
    }

    /// Records the cluster version, such as `3.5.0`. The index rises by 1.
    pub fn set_cluster_version(&mut self, version: &str) {
        self.set_file(&Path::new("/0/version"), version.as_bytes().into());
    }

    fn set_file(&mut self, path: &Path, value: Value) {
        self.set(path, Some(value), Expiry::default(), NOW).expect("members write only files here");
    }

    /// Applies a PUT with which a member up to etcd 3.5 publishes its attributes or the cluster
    /// version. Returns `false` for any other PUT.
    ///
    /// etcd also mistakes a client's key for such a PUT if its path merely contains a member
    /// attributes path. Here it is treated as an ordinary key.
    ///
    /// # Errors
    /// If the value does not parse as member attributes. etcd exits in that case.
    pub(super) fn put_of_member(&mut self, path: &Path, value: &[u8]) -> Result<bool, Error> {
        let text = path.text();
        if text == "/0/version" {
            self.set_cluster_version(&json::lossy(value));
            return Ok(true);
        }
        let id = text.strip_prefix("/0/members/").and_then(|rest| rest.strip_suffix("/attributes"));
        let Some(id) = id.and_then(|id| u64::from_str_radix(id, 16).ok()) else { return Ok(false) };
        let attributes: V2Attributes = serde_json::from_slice(value).map_err(|error| {
            Error::of_request(Code::RaftInternal, format!("value of {text}: {error}"))
        })?;
        self.publish_member(MemberId(id), &attributes.name, &attributes.client_urls);
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::membership::ChangeContext;
    use crate::snap::V2Membership;

    fn url(port: u16) -> Vec<String> {
        vec![format!("http://a:{port}")]
    }

    #[test]
    fn members_are_written_as_the_snapshot_reader_knows_them() {
        let mut store = Store::new();
        store.add_member(MemberId(0xab), &url(1), false);
        store.add_member(MemberId(0xcd), &url(2), true);
        assert!(store.put_of_member(&Path::new("/0/version"), b"3.4.0").unwrap());
        let attributes = br#"{"name":"a&b","clientURLs":["http://a:3"]}"#;
        assert!(store.put_of_member(&Path::new("/0/members/ab/attributes"), attributes).unwrap());
        assert_eq!(store.tree().index(), 4);
        store.update_member(MemberId(0xcd), &url(4), false);
        store.remove_member(MemberId(0xab));
        store.publish_member(MemberId(0xab), "late", &[]);
        assert_eq!(store.tree().index(), 7);

        let decoded = V2Membership::from_v2_store(&store.freeze().to_json()).unwrap();
        assert_eq!(
            (decoded.removed, decoded.cluster_version.as_deref()),
            (vec![0xab], Some("3.4.0"))
        );
        let [member] = &decoded.members[..] else { panic!("one member is left") };
        assert_eq!((member.id, &member.peer_urls, member.is_learner), (0xcd, &url(4), false));
    }

    #[test]
    fn changes_of_the_configuration_are_followed() {
        use raftpb::ConfChangeType as Type;
        let mut store = Store::new();
        let mut change = |kind: Type, is_promote| {
            let member = MemberRecord { id: 0xab, peer_urls: url(1), ..MemberRecord::default() };
            let context = serde_json::to_vec(&ChangeContext { member, is_promote }).unwrap().into();
            let change = raftpb::ConfChange { id: 0, r#type: kind as i32, node_id: 0xab, context };
            store.follow_change(&change);
            let decoded = V2Membership::from_v2_store(&store.freeze().to_json()).unwrap();
            let is_learner = decoded.members.first().map(|member| member.is_learner);
            (store.tree().index(), is_learner, decoded.removed.len())
        };
        assert_eq!(change(Type::AddLearnerNode, false), (1, Some(true), 0));
        assert_eq!(change(Type::AddLearnerNode, false), (1, Some(true), 0));
        assert_eq!(change(Type::AddNode, true), (2, Some(false), 0));
        assert_eq!(change(Type::AddNode, true), (2, Some(false), 0));
        assert_eq!(change(Type::UpdateNode, false), (3, Some(false), 0));
        assert_eq!(change(Type::RemoveNode, false), (5, None, 1));
        assert_eq!(change(Type::AddNode, false), (5, None, 1));
    }

    #[test]
    fn a_wrong_word_about_members_is_corrected() {
        let mut store = Store::new();
        store.add_member(MemberId(1), &url(1), true);
        store.add_member(MemberId(2), &url(2), false);
        store.publish_member(MemberId(1), "wrong", &[]);
        let mut members = Membership::new(ClusterId(1), MemberId(1), 1);
        let member = |id, name: &str| MemberRecord {
            id,
            peer_urls: url(1),
            name: name.to_owned(),
            ..MemberRecord::default()
        };
        members.restore([member(1, "a"), member(3, "unpublished")], [MemberId(2)]);
        store.correct_members(&members);
        assert_eq!(store.tree().index(), 3);
        let decoded = V2Membership::from_v2_store(&store.freeze().to_json()).unwrap();
        let names: Vec<_> =
            decoded.members.iter().map(|it| (it.id, &*it.name, it.is_learner)).collect();
        assert_eq!((names, decoded.removed), (vec![(1, "a", false), (3, "", false)], vec![2]));
        let before = store.tree().clone();
        store.correct_members(&members);
        assert_eq!(*store.tree(), before);
    }

    #[test]
    fn a_key_of_a_client_tells_nothing_of_members() {
        let mut store = Store::new();
        assert!(!store.put_of_member(&Path::new("/1/0/members/ab/attributes"), b"x").unwrap());
        assert!(!store.put_of_member(&Path::new("/0/members/xy/attributes"), b"x").unwrap());
        let refused =
            store.put_of_member(&Path::new("/0/members/ab/attributes"), b"x").unwrap_err();
        assert_eq!((refused.code, store.tree().index()), (Code::RaftInternal, 0));
    }
}
