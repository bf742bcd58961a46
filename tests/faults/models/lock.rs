//! The maintenance lock, for which three commands compete. Each wants to stop a member of its own.
//!
//! The product is `src/health/lock/`, whose decisions are the store's transactions. A request takes
//! effect at any time after it was sent, also after its sender has crashed, and its reply is late
//! too. A lease ends at any time, by expiry or by root's revoke, so renewals change nothing here.

use stateright::{Model, Property};

const NOTICES: &str = "no holder passes a check that it has sent after it lost the lock";
const ONE_RESERVED: &str = "at most one member is reserved";
const COMMANDS: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    LeaseOfItsOwn,
    CheckIsLinearizable,
    ReadsAfterTaking,
    ReservesInTransaction,
}

pub struct Lock {
    pub rule_off: Option<Rule>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Request {
    Grant,
    Take,
    ReadReservations,
    Check,
    Reserve,
    Release,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum Call {
    #[default]
    None,
    Sent {
        after_loss: bool,
    },
    Answered(bool),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Command {
    /// The index of its current request.
    at: usize,
    call: Call,
    has_crashed: bool,
    has_lost: bool,
    has_yes: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    commands: [Command; COMMANDS],
    leases: [bool; COMMANDS],
    /// The command that has written the key.
    key: Option<usize>,
    reserved: [bool; COMMANDS],
    has_passed_after_loss: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    Send(usize),
    Apply(usize),
    Receive(usize),
    Crash(usize),
    EndLease(usize),
    EndReservation(usize),
}

impl Lock {
    fn follows(&self, rule: Rule) -> bool {
        self.rule_off != Some(rule)
    }

    fn requests(&self) -> [Request; 6] {
        use Request::*;
        match self.follows(Rule::ReadsAfterTaking) {
            true => [Grant, Take, ReadReservations, Check, Reserve, Release],
            false => [ReadReservations, Grant, Take, Check, Reserve, Release],
        }
    }

    fn lease_of(&self, command: usize) -> usize {
        if self.follows(Rule::LeaseOfItsOwn) { command } else { 0 }
    }

    fn end_lease(&self, state: &mut State, lease: usize) {
        state.leases[lease] = false;
        if let Some(holder) = state.key.take_if(|holder| self.lease_of(*holder) == lease) {
            state.commands[holder].has_lost = true;
        }
    }

    /// Returns whether the request succeeds.
    fn apply(&self, state: &mut State, own: usize, request: Request) -> bool {
        let lease = self.lease_of(own);
        let has_own_lease = state.key.is_some_and(|holder| self.lease_of(holder) == lease);
        match request {
            Request::Grant => !std::mem::replace(&mut state.leases[lease], true),
            Request::Take => {
                let is_free = state.key.is_none() && state.leases[lease];
                state.key = if is_free { Some(own) } else { state.key };
                is_free
            }
            Request::ReadReservations => !state.reserved.contains(&true),
            // A member that lags still has the key that this command wrote.
            Request::Check => has_own_lease || !self.follows(Rule::CheckIsLinearizable),
            Request::Reserve => {
                state.reserved[own] = has_own_lease || !self.follows(Rule::ReservesInTransaction);
                state.reserved[own]
            }
            Request::Release => {
                self.end_lease(state, lease);
                true
            }
        }
    }
}

impl Model for Lock {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, _: &State, steps: &mut Vec<Step>) {
        use Step::*;
        for step in [Send, Apply, Receive, Crash, EndLease, EndReservation] {
            steps.extend((0..COMMANDS).map(step));
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let (mut next, requests) = (*state, self.requests());
        match step {
            Step::Send(own) => {
                let it = &mut next.commands[own];
                (it.call == Call::None && !it.has_crashed && it.at < requests.len())
                    .then_some(())?;
                it.call = Call::Sent { after_loss: it.has_lost };
            }
            Step::Apply(own) => {
                let Call::Sent { after_loss } = state.commands[own].call else { return None };
                let request = requests[state.commands[own].at];
                let succeeds = self.apply(&mut next, own, request);
                next.has_passed_after_loss |= request == Request::Check && succeeds && after_loss;
                next.commands[own].call = Call::Answered(succeeds);
            }
            Step::Receive(own) => {
                let it = &mut next.commands[own];
                let Call::Answered(succeeded) = std::mem::take(&mut it.call) else { return None };
                let request = requests[it.at];
                it.has_yes |= succeeded && request == Request::Reserve && !it.has_crashed;
                it.at = match (succeeded, request) {
                    (true, _) => it.at + 1,
                    (false, Request::Grant) => requests.len(),
                    (false, _) => requests.len() - 1,
                };
            }
            // One crash is enough, since a command may also stay silent for ever.
            Step::Crash(own) if own == 0 => next.commands[own].has_crashed = true,
            Step::Crash(_) => return None,
            Step::EndLease(lease) => self.end_lease(&mut next, lease),
            Step::EndReservation(member) => next.reserved[member] = false,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(NOTICES, |_, it: &State| !it.has_passed_after_loss),
            Property::always(ONE_RESERVED, |_, it: &State| {
                it.reserved.iter().filter(|is_reserved| **is_reserved).count() <= 1
            }),
            // No lock can prevent this: the stop of a member is outside the store.
            Property::sometimes(
                "a yes outlasts its reservation, beside another",
                |_, it: &State| it.commands[0].has_yes && it.commands[1].has_yes && it.reserved[1],
            ),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::{fails, holds};

    #[test]
    fn the_lock_has_one_owner() {
        holds("the maintenance lock", Lock { rule_off: None });
    }

    #[test]
    fn each_rule_is_needed() {
        use Rule::*;
        for (rule, property) in [
            (LeaseOfItsOwn, NOTICES),
            (CheckIsLinearizable, NOTICES),
            (ReadsAfterTaking, ONE_RESERVED),
            (ReservesInTransaction, ONE_RESERVED),
        ] {
            fails(&format!("without {rule:?}"), Lock { rule_off: Some(rule) }, property);
        }
    }
}
