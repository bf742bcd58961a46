//! What the peer network knows about the other members.

use std::collections::HashMap;

use parking_lot::{Mutex, MutexGuard};
use quorate_core::apply::Peers;
use quorate_core::cluster::membership::Version;
use quorate_core::types::MemberId;
use tokio::time::Instant;

/// The state of the other members. The network writes it, and all other parts read it.
#[derive(Default, Debug)]
pub struct Liveness {
    /// For each reachable member, when it became reachable.
    reached: Mutex<HashMap<MemberId, Instant>>,
    /// Whether each member applies v2 requests, as it last reported.
    apply_v2: Mutex<HashMap<MemberId, bool>>,
    /// The release of each member that runs etcd, judging by the last stream that it opened.
    releases: Mutex<Peers>,
    /// Whether each member runs with `--hold-cluster-version`, judging by the same stream.
    hold_version: Mutex<HashMap<MemberId, bool>>,
}

/// The members that are not known to apply v2 requests.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct V2Support {
    /// Members that do not apply them, and would exit on the first one.
    pub refusing: Vec<MemberId>,
    /// Members that have not reported since this member started.
    pub silent: Vec<MemberId>,
}

impl Liveness {
    /// Marks `id` as reachable. If it already is, its timestamp is kept.
    pub fn up(&self, id: MemberId) {
        self.reached.lock().entry(id).or_insert_with(Instant::now);
    }

    /// Marks `id` as unreachable. Returns whether it was reachable before.
    pub fn down(&self, id: MemberId) -> bool {
        self.reached.lock().remove(&id).is_some()
    }

    /// The time since which `id` has been continuously reachable.
    pub fn since(&self, id: MemberId) -> Option<Instant> {
        self.reached.lock().get(&id).copied()
    }

    /// How many members can be reached.
    pub fn count(&self) -> usize {
        self.reached.lock().len()
    }

    /// Records whether member `id` applies v2 requests. A member reports this on every stream that
    /// it opens, so a restart with another release is noticed.
    pub fn heard_v2(&self, id: MemberId, applies: bool) {
        self.apply_v2.lock().insert(id, applies);
    }

    /// Records the release of the server that opened a stream as member `id`, if it is etcd.
    pub fn heard_server(&self, id: MemberId, etcd: Option<Version>) {
        self.releases.lock().insert(id, etcd);
    }

    /// Whether `id` is known to run etcd.
    pub fn runs_etcd(&self, id: MemberId) -> bool {
        matches!(self.releases.lock().get(&id), Some(Some(_)))
    }

    /// The members that have opened a stream, with the release of each etcd.
    pub fn releases(&self) -> MutexGuard<'_, Peers> {
        self.releases.lock()
    }

    /// Records whether `id` runs with `--hold-cluster-version`.
    pub fn heard_hold(&self, id: MemberId, holds: bool) {
        self.hold_version.lock().insert(id, holds);
    }

    /// Whether `id` is known to hold the cluster version.
    pub fn holds_version(&self, id: MemberId) -> bool {
        self.hold_version.lock().get(&id) == Some(&true)
    }

    /// Returns which of `members` are not known to apply v2 requests.
    pub fn v2_support(&self, members: impl Iterator<Item = MemberId>) -> V2Support {
        let mut members = members.peekable();
        // This runs for every request, so skip the lock in a single-member cluster.
        if members.peek().is_none() {
            return V2Support::default();
        }
        let announced = self.apply_v2.lock();
        let mut words = V2Support::default();
        for id in members {
            match announced.get(&id) {
                Some(true) => {}
                Some(false) => words.refusing.push(id),
                None => words.silent.push(id),
            }
        }
        words
    }
}
