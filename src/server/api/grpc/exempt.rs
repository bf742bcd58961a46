//! Recognises the plain reads, deletes and watches that no limit may stop, because other clients
//! would suffer.
//!
//! Client libraries build locks and elections from such calls. Each contender puts a leased key, and
//! waits until the key before its own is deleted. If it could not notice its turn, or not delete its
//! key, all contenders behind it would wait for as long as it renews its lease.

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

/// Whether a contender asks for the key before its own.
pub fn reads_lock_queue(request: &AnyRequest) -> bool {
    request.downcast_ref::<pb::RangeRequest>().is_some_and(|range| {
        range.max_create_revision > 0
            && range.limit == 1
            && range.sort_target == i32::from(SortTarget::Create)
    })
}

/// Whether a watcher may be that of a contender: its one key has a lease, or has been deleted since
/// its start revision, or this member is too far behind to tell.
pub fn awaits_unlock(state: &PublishedState, create: &pb::WatchCreateRequest) -> bool {
    let (store, start) = (&state.store, create.start_revision);
    let is_deleted = || {
        let last = store.last_change(&create.key, i64::MAX);
        start > 0 && last.is_some_and(|(at, is_tombstone)| is_tombstone && at.main >= start)
    };
    create.range_end.is_empty()
        && (state.leases.lease_of(&create.key).is_some()
            || start > store.revision() + 1
            || is_deleted())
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
