//! The term and the vote with which a repaired member starts. `donor` is the donor's term after it
//! has taken the copy.

use quorate_proto::raftpb::HardState;

use crate::types::{MemberId, Term};

/// The hard state of a `member` that has lost its WAL.
pub fn for_new_wal(member: MemberId, donor: Term) -> HardState {
    // The member may have voted in this term. A vote for itself keeps it from voting again.
    HardState { term: donor.0, vote: member.0, commit: 0 }
}

/// The hard state of a member whose WAL is intact, and holds `state`. As with a snapshot from a
/// leader, only a later term replaces its own term and its vote.
pub fn for_intact_wal(mut state: HardState, donor: Term) -> HardState {
    if state.term < donor.0 {
        (state.term, state.vote) = (donor.0, 0);
    }
    state
}
