//! The rows of an engine that record how far it has applied the raft log
//! (docs/internals/etcd/formats.md, "Keys of the meta bucket"). Every engine batch writes them
//! together with the data of its entries.

use quorate_proto::raftpb;

/// The index of the last applied entry, as a big-endian u64.
pub const CONSISTENT_INDEX: &[u8] = b"consistent_index";
/// The term of the last applied entry, as a big-endian u64.
pub const TERM: &[u8] = b"term";
/// The voters and learners, see [`conf_state_json`].
pub const CONF_STATE: &[u8] = b"confState";

/// What this member knows of the older etcds in its cluster. No snapshot has this row.
pub const ETCD_MEMBERS: &[u8] = b"quorateEtcdMembers";

/// Whether the row `key` of the table `meta` describes only the member that has written it.
pub fn is_private(key: &[u8]) -> bool {
    key == crate::mvcc::saved_index::MARKS || key == ETCD_MEMBERS
}

/// Encodes the configuration as etcd stores it, omitting empty lists.
pub fn conf_state_json(conf_state: &raftpb::ConfState) -> Vec<u8> {
    let mut map = serde_json::Map::new();
    for (name, ids) in [("voters", &conf_state.voters), ("learners", &conf_state.learners)] {
        if !ids.is_empty() {
            map.insert(name.into(), ids.clone().into());
        }
    }
    map.insert("auto_leave".into(), false.into());
    serde_json::to_vec(&map).expect("a map is always JSON")
}
