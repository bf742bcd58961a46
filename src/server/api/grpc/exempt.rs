//! Recognises the plain reads and deletes that no limit may stop, because other clients
//! would suffer.
//!
//! Client libraries build locks and elections from such calls. Each contender puts a leased key,
//! and waits until the key before its own is deleted. If it could not notice its turn, or not
//! delete its key, all contenders behind it would wait for as long as it renews its lease.
//! `actors/watch/permits.rs` recognises its watcher.

use std::ops::Bound;

use quorate_core::admission::Cost;
use quorate_core::limits::{Action, Operation};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::range_request::SortTarget;

use super::limited::AnyRequest;
use crate::state::shared::PublishedState;

/// Returns the key that a request deletes, if it touches no other key and puts nothing. It releases
/// a lock if that key has a lease.
pub fn only_deleted_key<'a>(operations: &[Operation<'a>]) -> Option<&'a [u8]> {
    let key = operations.iter().find(|op| op.action == Action::Delete)?.key;
    let is_of_key =
        |op: &Operation<'_>| op.key == key && op.range_end.is_empty() && op.action != Action::Put;
    key.filter(|_| operations.iter().all(is_of_key))
}

/// Whether a contender asks for the key before its own. A queue is one directory of leased keys.
pub fn reads_lock_queue(state: &PublishedState, request: &AnyRequest) -> bool {
    let Some(range) = request.downcast_ref::<pb::RangeRequest>() else { return false };
    let directory = range.key.strip_suffix(b"/");
    if range.max_create_revision <= 0
        || range.limit != 1
        || range.sort_target != i32::from(SortTarget::Create)
        || directory.is_none()
        || directory != range.range_end.strip_suffix(b"0")
    {
        return false;
    }
    // The scan is bounded, because a busy lock leaves many deleted keys until the next compaction.
    let (from, to) = (Bound::Included(&range.key[..]), Some(&range.range_end[..]));
    let (store, mut is_queue) = (&state.store, true);
    store.index().visit_live(from, to, store.revision(), Cost::SMALL.keys as usize, |key, _| {
        is_queue = state.leases.lease_of(key).is_some();
        is_queue
    });
    is_queue
}

/// Whether a request is the health check of kube-apiserver, which reads the absent key `health`
/// below its `--etcd-prefix`. A kubelet restarts the API server if that fails.
pub fn checks_health(state: &PublishedState, operations: &[Operation<'_>]) -> bool {
    let [Operation { action: Action::Read, key: Some(key), range_end: b"", .. }] = operations
    else {
        return false;
    };
    key.ends_with(b"/health") && state.store.find(key, i64::MAX).is_none()
}
