//! Batches the keep-alives that a follower forwards to the leader. etcd's endpoint needs a request,
//! and a connection, for each keep-alive.
//!
//! A transport thread collects the keep-alives of one event loop iteration, and POSTs their lease
//! IDs to [`PATH`]. The response has a TTL for each. All numbers are 8 bytes, little-endian. This
//! is only a fast path. A keep-alive that gets no TTL here, for whatever reason, falls back to
//! etcd's endpoint individually. So no keep-alive waits for another's proposal.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::ThreadId;

use parking_lot::Mutex;
use quorate_core::types::{LeaseId, Term};
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

/// The path on the peer port. etcd and Quorate 0.2 answer 404.
pub const PATH: &str = "/quorate/leases";

/// The most leases in a request.
pub const LEASES_MAX: usize = 1024;

/// A queued keep-alive, with the channel for its TTL. If this is dropped, the keep-alive is sent
/// individually.
pub struct Renewal {
    id: LeaseId,
    ttl: oneshot::Sender<i64>,
}

/// The keep-alives that each thread has queued in its current event loop iteration.
#[derive(Default)]
pub struct Renewals {
    waiting: Mutex<FxHashMap<ThreadId, Vec<Renewal>>>,
    /// The first term in which to try the batch endpoint. A leader of an earlier term was found to
    /// lack it.
    offered_from: AtomicU64,
}

impl Renewals {
    /// Whether the leader of `term` may support the batch endpoint.
    pub fn are_offered(&self, term: Term) -> bool {
        term.0 >= self.offered_from.load(Ordering::Relaxed)
    }

    /// Records that the leader of `term` lacks the batch endpoint. Upgrading the leader starts a
    /// new term.
    pub fn were_refused(&self, term: Term) {
        self.offered_from.fetch_max(term.0.saturating_add(1), Ordering::Relaxed);
    }

    /// Queues a keep-alive. Returns the receiver for its TTL, and whether it is the first in this
    /// thread's batch. If so, the caller must arrange for [`Renewals::take`] to be called.
    pub fn add(&self, id: LeaseId) -> (oneshot::Receiver<i64>, bool) {
        let (ttl, receiver) = oneshot::channel();
        let mut waiting = self.waiting.lock();
        let waiting = waiting.entry(std::thread::current().id()).or_default();
        waiting.push(Renewal { id, ttl });
        (receiver, waiting.len() == 1)
    }

    /// Removes and returns this thread's queued keep-alives.
    pub fn take(&self) -> Vec<Renewal> {
        self.waiting.lock().remove(&std::thread::current().id()).unwrap_or_default()
    }
}

/// Encodes the request body for these keep-alives. If a client has disconnected, its lease must not
/// be extended, so its ID is replaced with 0, which no lease has.
pub fn question(renewals: &[Renewal]) -> Vec<u8> {
    let id = |renewal: &Renewal| if renewal.ttl.is_closed() { 0 } else { renewal.id.0 };
    renewals.iter().flat_map(|renewal| id(renewal).to_le_bytes()).collect()
}

/// Decodes a request. Returns `None` if it is malformed or too large.
pub fn lease_ids(question: &[u8]) -> Option<Vec<LeaseId>> {
    let (ids, []) = question.as_chunks() else { return None };
    let decode = |id: &[u8; 8]| LeaseId(i64::from_le_bytes(*id));
    (ids.len() <= LEASES_MAX).then(|| ids.iter().map(decode).collect())
}

/// Encodes the leader's response. A lease that was not renewed gets the TTL 0.
pub fn answer(ttls: impl IntoIterator<Item = Option<i64>>) -> Vec<u8> {
    ttls.into_iter().flat_map(|ttl| ttl.unwrap_or(0).to_le_bytes()).collect()
}

/// Delivers the TTLs in a response to their keep-alives, unless the response has the wrong length.
pub fn tell(renewals: Vec<Renewal>, answer: &[u8]) {
    if answer.len() != 8 * renewals.len() {
        return;
    }
    for (renewal, ttl) in renewals.into_iter().zip(answer.as_chunks().0) {
        if let ttl @ 1.. = i64::from_le_bytes(*ttl) {
            // The client may have disconnected.
            renewal.ttl.send(ttl).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the TTLs delivered for leases 1, -2 and 3. The leader renews all but the last, and
    /// `change` then modifies its response.
    fn delivered_ttls(change: impl FnOnce(&mut Vec<u8>)) -> [Option<i64>; 3] {
        let renewals = Renewals::default();
        let added = [1, -2, 3].map(|id| renewals.add(LeaseId(id)));
        assert_eq!(added.each_ref().map(|(_, is_first)| *is_first), [true, false, false]);
        let taken = renewals.take();
        assert!(renewals.add(LeaseId(4)).1, "the next turn has its own first");
        let renew = |id: LeaseId| (id.0 != 3).then_some(id.0 + 10);
        let mut answer = answer(lease_ids(&question(&taken)).unwrap().into_iter().map(renew));
        change(&mut answer);
        tell(taken, &answer);
        added.map(|(mut ttl, _)| ttl.try_recv().ok())
    }

    #[test]
    fn each_lease_gets_its_own_ttl_or_goes_alone() {
        assert_eq!(delivered_ttls(|_| {}), [Some(11), Some(8), None]);
        assert_eq!(delivered_ttls(|answer| answer[7] = 0x80), [None, Some(8), None]);
        assert_eq!(delivered_ttls(|answer| answer.truncate(16)), [None; 3]);
        assert_eq!(delivered_ttls(|answer| answer.push(0)), [None; 3]);
    }

    #[test]
    fn the_lease_of_a_client_that_has_gone_is_not_asked_for() {
        let renewals = Renewals::default();
        drop(renewals.add(LeaseId(1)));
        let _waits = renewals.add(LeaseId(2));
        assert_eq!(question(&renewals.take()), [0, 2].map(i64::to_le_bytes).concat());
    }

    #[test]
    fn a_question_that_is_damaged_or_too_long_renews_nothing() {
        for length in [7, 9, 8 * LEASES_MAX + 8] {
            assert_eq!(lease_ids(&vec![1; length]), None, "{length} bytes");
        }
    }

    #[test]
    fn each_leader_is_asked_once_whether_it_has_the_path() {
        let renewals = Renewals::default();
        assert!(renewals.are_offered(Term(0)));
        renewals.were_refused(Term(5));
        renewals.were_refused(Term(3));
        assert_eq!([5, 6].map(|term| renewals.are_offered(Term(term))), [false, true]);
    }
}
