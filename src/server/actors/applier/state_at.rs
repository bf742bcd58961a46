//! Hands out the state at an exact index, for the comparison of members. Publications would not do, because each member
//! cuts the log into other batches.

use actix::prelude::*;
use tokio::sync::oneshot;

use super::Applier;
use crate::actors::answer;
use crate::core::compare::State;
use crate::core::types::Index;

/// The most callers that wait. Each member has one question at a time, and the list is read after every entry.
const WAITING_MAX: usize = 32;

/// Asks for the state right after entry `index`. The error is the applied index, if that is beyond it.
#[derive(Message)]
#[rtype(result = "()")]
pub struct StateAt {
    pub index: Index,
    pub reply: oneshot::Sender<Result<State, Index>>,
}

impl Applier {
    /// Answers the callers whose index is reached, and forgets those that have given up.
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
