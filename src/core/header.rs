//! The headers of responses. Every header with a revision is made here.
//!
//! The core's responses are identical on all members, so its header has only the revision. As in
//! etcd, a response nested in a transaction keeps this header. The outer response gets the full
//! header of the member that answers.

use quorate_proto::etcdserverpb::ResponseHeader;

use crate::types::{ClusterId, MemberId, Term};

/// Returns a header with only the revision, which is identical on all members.
pub fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..Default::default() })
}

/// Returns the full header with which member `id` answers a client, for a `revision` that it
/// learned in `term`. `leader` is the one that it knows now.
pub fn of_member(
    cluster: ClusterId,
    id: MemberId,
    revision: i64,
    term: Term,
    leader: Option<MemberId>,
) -> Option<ResponseHeader> {
    let (cluster_id, member_id, raft_term) = (cluster.0, id.0, term.0);
    let leader_id = leader.map_or(0, |leader| leader.0);
    Some(ResponseHeader { cluster_id, member_id, revision, raft_term, leader_id })
}
