//! The model of the log: raft as the `raft` crate runs it, and all that Quorate adds to it.
//!
//! `state.rs` has what a member knows, and `step.rs` what can happen next. `properties.rs` says
//! what must hold, `rules.rs` which rules make it hold, and `bounds.rs` how far a case is explored.
//! These files have the steps of one subject each:
//!
//! | file | subject |
//! | --- | --- |
//! | `network.rs` | messages that are delayed, lost and reordered |
//! | `election.rs` | candidates and votes |
//! | `replication.rs` | appends, snapshots and the commit index |
//! | `membership.rs` | changes of the voters, which take effect when they are applied |
//! | `wal.rs` | stalled disks, crashes, torn appends, and what a start makes of them |
//! | `apply.rs` | applying ahead of the WAL |
//! | `repair.rs` | lost WALs and the barrier, and damaged engines |
//! | `proposal.rs` | proposing a lost write again |
//! | `read.rs` | a follower's read index without a round of heartbeats |
//!
//! `tests/replay/` takes the same steps on real raft nodes, and compares the states after each.
//!
//! # What is left out
//!
//! - **Time.** A voter may campaign at any moment, and nobody ignores it for the sake of a leader.
//!   Pre-votes, fast elections and transfers only choose among these schedules.
//! - **Flow control and heartbeats.** An append carries the leader's whole log and its commit
//!   index. Reads that need a round of heartbeats are plain raft, and get no answer here.
//! - **Data.** A snapshot or a copy is the prefix of the log that it stands for, and it is
//!   installed in one step.
//! - **The detection of damage.** A member knows that it has lost its WAL. Rollbacks, of which it
//!   may not know, have a model of their own.
//! - **Liveness.**

mod apply;
mod bounds;
mod election;
mod entries;
mod membership;
mod network;
mod properties;
mod proposal;
mod read;
mod repair;
mod replication;
mod rules;
mod state;
mod step;
#[cfg(test)]
mod tests;
mod wal;

use stateright::{Model, Property};

pub use self::bounds::{Bounds, Budget, Reader};
pub use self::membership::{Change, Ids};
pub use self::rules::Rule;
use self::state::State;
use self::step::Step;

/// A cluster within `bounds`, whose members follow all rules but the one that is `off`.
#[derive(Clone, Copy)]
pub struct LogModel {
    pub bounds: Bounds,
    pub off: Option<Rule>,
}

impl Model for LogModel {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let mut state = State::founded(self);
        for step in self.bounds.opening() {
            state.take(step);
        }
        vec![state]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        state.possible_steps(&self.bounds, steps);
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut next = state.clone();
        next.take(step);
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = properties::safety();
        all.extend(properties::coverage(&self.bounds));
        all
    }
}
