//! Checks raft's invariants on every message that a member sends.

use std::collections::BTreeMap;
use std::hash::Hasher;

use prost::Message as _;
use quorate_core::raft::{MSG_APP, MSG_HEARTBEAT, MSG_SNAP, MSG_VOTE, MSG_VOTE_RESP};
use quorate_proto::raftpb;
use rustc_hash::FxHasher;

use crate::requests::RequestAudit;

/// The observed leaders and their logs.
#[derive(Default)]
pub struct RaftAudit {
    leaders: BTreeMap<u64, u64>,
    /// A hash of each entry, by index and term.
    entries: BTreeMap<(u64, u64), u64>,
    /// The term of each entry that a leader has reported as committed, and the term of the first
    /// such leader.
    committed: BTreeMap<u64, (u64, u64)>,
    /// The last vote that each member has sent: its term, and the candidate.
    votes: BTreeMap<u64, (u64, u64)>,
    pub requests: RequestAudit,
    pub violation: Option<String>,
    /// A hash of all messages.
    pub trace: u64,
}

fn hash(bytes: &[u8]) -> u64 {
    let mut hasher = FxHasher::default();
    hasher.write(bytes);
    hasher.finish()
}

impl RaftAudit {
    fn check(&mut self, holds: bool, what: impl FnOnce() -> String) {
        if !holds && self.violation.is_none() {
            self.violation = Some(what());
        }
    }

    /// Looks at the state in which a member starts. It must not be free to vote again where it has
    /// voted. A new WAL may lack a vote in a later term, whose candidate can never win
    /// (src/server/repair/mod.rs).
    pub fn started(&mut self, member: u64, state: &raftpb::HardState, has_new_wal: bool) {
        let Some((term, candidate)) = self.votes.get(&member).copied() else { return };
        if has_new_wal && state.term < term {
            self.votes.remove(&member);
            return;
        }
        let is_bound =
            state.term > term || (state.term == term && [candidate, member].contains(&state.vote));
        self.check(is_bound, || {
            format!("member {member:x} has forgotten its vote for {candidate:x} in term {term}: {state:?}")
        });
    }

    /// Looks at a message of raft.
    pub fn sent(&mut self, message: &raftpb::Message) {
        let kind = message.r#type;
        self.trace = (self.trace.rotate_left(5) ^ hash(&message.encode_to_vec()))
            .wrapping_mul(0x517c_c1b7_2722_0a95);
        if let Err(what) = self.requests.sent(message) {
            self.violation.get_or_insert(what);
        }
        if kind == MSG_VOTE || (kind == MSG_VOTE_RESP && !message.reject) {
            let candidate = if kind == MSG_VOTE { message.from } else { message.to };
            self.votes.insert(message.from, (message.term, candidate));
        }
        if ![MSG_APP, MSG_HEARTBEAT, MSG_SNAP].contains(&kind) {
            return;
        }
        let (term, from) = (message.term, message.from);
        let leader = *self.leaders.entry(term).or_insert(from);
        self.check(leader == from, || {
            format!("members {leader:x} and {from:x} both lead in term {term}")
        });
        if kind != MSG_APP {
            return;
        }
        for entry in &message.entries {
            let (index, at) = (entry.index, (entry.index, entry.term));
            let new = hash(&entry.encode_to_vec());
            let known = *self.entries.entry(at).or_insert(new);
            self.check(known == new, || {
                format!("two entries have index {index} and term {}", entry.term)
            });
            // Later leaders have all entries that were committed in earlier terms.
            if let Some((committed, by)) = self.committed.get(&index).copied() {
                self.check(committed == entry.term || term < by, || {
                    format!(
                        "the leader of term {term} has an entry of term {} at index {index}, where one of \
                         term {committed} was committed",
                        entry.term
                    )
                });
            }
            if index <= message.commit {
                self.committed.entry(index).or_insert((entry.term, term));
            }
        }
    }
}
