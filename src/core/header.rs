//! The headers of responses. Every header with a revision is made here.
//!
//! The core answers alike on all members, so its header has only the revision. As in etcd, a response inside a
//! transaction keeps this header. The response to the client gets the header of the member that answers.

use quorate_proto::etcdserverpb::ResponseHeader;

use crate::types::{ClusterId, MemberId, Term};

/// The header of a response that is alike on all members.
pub fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..Default::default() })
}

/// The header of member `id` for its answer to a client, about a `revision` that it learned at `term`.
pub fn of_member(
    cluster: ClusterId,
    id: MemberId,
    revision: i64,
    term: Term,
) -> Option<ResponseHeader> {
    let (cluster_id, member_id, raft_term) = (cluster.0, id.0, term.0);
    Some(ResponseHeader { cluster_id, member_id, revision, raft_term })
}
