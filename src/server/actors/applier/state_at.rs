//! Captures the state at an exact raft index, for comparing members. Published states cannot be
//! compared, because each member publishes at different indexes.

use actix::prelude::*;
use quorate_core::compare::State;
use quorate_core::types::Index;
use tokio::sync::oneshot;

use super::Applier;
use crate::actors::answer;

/// The maximum number of waiting requests. Each member sends one at a time, and the list is scanned
/// after every entry.
const WAITING_MAX: usize = 32;

/// Requests the state right after entry `index`. If the applier is already past `index`, the reply
/// is `Err` with the applied index.
#[derive(Message)]
#[rtype(result = "()")]
pub struct StateAt {
    pub index: Index,
    pub reply: oneshot::Sender<Result<State, Index>>,
}

impl Applier {
    /// Replies to the requests whose index is reached, and drops cancelled ones.
    pub(super) fn hand_out_states(&mut self) {
        let applied = self.machine.applied();
        let is_due = |asked: &mut StateAt| asked.index <= applied || asked.reply.is_closed();
        for StateAt { index, reply } in self.states_wanted.extract_if(.., is_due) {
            answer(
                reply,
                if index == applied { Ok(State::of(&self.machine)) } else { Err(applied) },
            );
        }
    }
}

impl Handler<StateAt> for Applier {
    type Result = ();

    fn handle(&mut self, asked: StateAt, _: &mut Self::Context) {
        self.states_wanted.push(asked);
        self.hand_out_states();
        self.states_wanted.truncate(WAITING_MAX);
    }
}
