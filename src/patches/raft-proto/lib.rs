//! Stands in for the crate `raft-proto`: the messages that the `raft` crate works on, as plain structs.
//!
//! The real crate runs a compiled `protoc` while it is built, and needs two code generators. Members exchange etcd's
//! messages (`quorate-proto`), so these structs only live in memory. `raft` encodes only conf changes. Names, field
//! numbers and types are those of `eraftpb`, so either crate works.

#![forbid(unsafe_code)]

mod change;
pub mod eraftpb;

use eraftpb::ConfState;

pub use change::{ConfChangeI, new_conf_change_single};

/// The messages' names, for a glob import.
pub mod prelude {
    pub use crate::eraftpb::{
        ConfChange, ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2,
        ConfState, Entry, EntryType, HardState, Message, MessageType, Snapshot, SnapshotMetadata,
    };
}

/// Do both name the same members, in whatever order?
#[must_use]
pub fn conf_state_eq(one: &ConfState, other: &ConfState) -> bool {
    let same = |one: &[u64], other: &[u64]| {
        one == other
            || one.iter().all(|id| other.contains(id)) && other.iter().all(|id| one.contains(id))
    };
    one.auto_leave == other.auto_leave
        && same(&one.voters, &other.voters)
        && same(&one.learners, &other.learners)
        && same(&one.voters_outgoing, &other.voters_outgoing)
        && same(&one.learners_next, &other.learners_next)
}
