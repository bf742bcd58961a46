//! The messages between the member and its peer network. The network itself is peer: an actor that knows all
//! members, and an actor for each peer.
//!
//! raft ── `Send` ──► network          network ── `Step`, `Unreachable`, `SnapshotDone` ──► raft
//! applier ── `Members` ──► network

use std::collections::HashMap;
use std::sync::Arc;

use actix::prelude::*;
use parking_lot::Mutex;
use quorate_proto::raftpb;
use tokio::time::Instant;

use crate::core::membership::Membership;
use crate::core::types::MemberId;

/// Messages of raft for other members, in the order in which they are to leave. A message that cannot be delivered is
/// dropped, and `Unreachable` informs raft.
#[derive(Message, Default, Debug)]
#[rtype(result = "()")]
pub struct Send(pub Vec<raftpb::Message>);

/// The members after an applied change. The network dials new members, drops removed members, and uses changed peer
/// URLs.
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
pub struct Members(pub Arc<Membership>);

/// `Send`s that wait for the network. Raft drops a message that finds no room: any message can be lost, and raft asks
/// the followers again.
pub const MAILBOX: usize = 4096;

/// The state of the other members. The network writes it, and all other parts read it.
#[derive(Default, Debug)]
pub struct Liveness {
    /// Since when members can be reached that can.
    reached: Mutex<HashMap<MemberId, Instant>>,
    /// Whether members apply requests of the v2 API, as they said last.
    apply_v2: Mutex<HashMap<MemberId, bool>>,
    /// Whether members run etcd, by the last stream that they dialled.
    run_etcd: Mutex<HashMap<MemberId, bool>>,
}

/// The answers of a cluster's members to the question whether they apply requests of the v2 API.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct V2Support {
    /// They do not apply them, and would end at the first.
    pub refusing: Vec<MemberId>,
    /// They have said nothing since this member started.
    pub silent: Vec<MemberId>,
}

impl Liveness {
    /// `id` can be reached from now on, if it could not before.
    pub fn up(&self, id: MemberId) {
        self.reached.lock().entry(id).or_insert_with(Instant::now);
    }

    /// `id` cannot be reached any more. Answers whether it could be before.
    pub fn down(&self, id: MemberId) -> bool {
        self.reached.lock().remove(&id).is_some()
    }

    /// Since when `id` could be reached without interruption.
    pub fn since(&self, id: MemberId) -> Option<Instant> {
        self.reached.lock().get(&id).copied()
    }

    /// How many members can be reached.
    pub fn count(&self) -> usize {
        self.reached.lock().len()
    }

    /// Notes whether `id` applies requests of the v2 API. It says so with each stream that it dials, so a member that
    /// comes back with another release is known by it.
    pub fn heard_v2(&self, id: MemberId, applies: bool) {
        self.apply_v2.lock().insert(id, applies);
    }

    /// Notes which server has dialled a stream as member `id`.
    pub fn heard_server(&self, id: MemberId, is_etcd: bool) {
        self.run_etcd.lock().insert(id, is_etcd);
    }

    /// Whether `id` is known to run etcd.
    pub fn runs_etcd(&self, id: MemberId) -> bool {
        self.run_etcd.lock().get(&id) == Some(&true)
    }

    /// The answers of `members`.
    pub fn v2_support(&self, members: impl Iterator<Item = MemberId>) -> V2Support {
        let mut members = members.peekable();
        // Every request asks, and a member alone need not take the lock.
        if members.peek().is_none() {
            return V2Support::default();
        }
        let said = self.apply_v2.lock();
        let mut words = V2Support::default();
        for id in members {
            match said.get(&id) {
                Some(true) => {}
                Some(false) => words.refusing.push(id),
                None => words.silent.push(id),
            }
        }
        words
    }
}
