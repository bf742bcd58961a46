//! Replaces the `raft-proto` crate: defines the messages of the `raft` crate as plain structs.
//!
//! The real crate runs a prebuilt `protoc` at build time, and needs two code generators. Members
//! exchange etcd's messages (`quorate-proto`), so these structs only live in memory, and `raft`
//! encodes only conf changes. Names, field numbers and types match `eraftpb`, so the two crates are
//! interchangeable.

#![forbid(unsafe_code)]

mod change;
pub mod eraftpb;

use eraftpb::ConfState;

pub use change::{ConfChangeI, new_conf_change_single};

/// Re-exports the message types for a glob import.
pub mod prelude {
    pub use crate::eraftpb::{
        ConfChange, ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2,
        ConfState, Entry, EntryType, HardState, Message, MessageType, Snapshot, SnapshotMetadata,
    };
}

/// Whether two configurations are equal, ignoring the order of their members.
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
