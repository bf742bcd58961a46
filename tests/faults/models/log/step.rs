//! All that can happen in a state.

use super::bounds::Bounds;
use super::entries::{Id, Index};
use super::membership::Change;
use super::network::{Fate, Message, Request};
use super::state::State;
use super::wal::Kept;

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Step {
    Campaign(Id),
    Put(Id),
    ProposeChange(Id, Change),
    /// A leader applies its next membership change.
    ApplyChange(Id),

    Send(Request, Fate),
    /// A delayed message goes on.
    Resume(Message, Fate),
    Lose(Message),

    Stall(Id),
    /// A stalled disk finishes its writes.
    Unstall(Id),
    /// The member starts again at once. One that stays down is one that takes no further step.
    Crash(Id, Kept),
    /// `to` crashes while it writes an append of `from`, after the entry `last`.
    Tear {
        from: Id,
        to: Id,
        last: Index,
    },
    /// `--force-new-cluster` is interrupted after this many removals, and the member starts again
    /// without the flag.
    InterruptForce {
        member: Id,
        removals: usize,
    },

    LoseWal(Id),
    LoseEngine(Id),
    /// A damaged member installs a copy, and starts.
    Repair {
        member: Id,
        donor: Id,
    },
}

impl State {
    pub fn possible_steps(&self, bounds: &Bounds, steps: &mut Vec<Step>) {
        for id in self.running() {
            self.election_steps(id, bounds, steps);
            self.replication_steps(id, bounds, steps);
            self.membership_steps(id, bounds, steps);
            self.proposal_steps(id, bounds, steps);
            self.read_steps(id, bounds, steps);
            if self.faulty.contains(id) {
                self.wal_steps(id, bounds, steps);
                self.damage_steps(id, steps);
            }
        }
        self.repair_steps(bounds, steps);
        self.network_steps(steps);
    }

    /// Takes a possible step. If a message arrives in it, returns the answer, whatever its fate.
    pub fn take(&mut self, step: Step) -> Option<Message> {
        let mut answer = None;
        match step {
            Step::Campaign(id) => self.campaign(id),
            Step::Put(id) => self.put(id),
            Step::ProposeChange(id, change) => self.propose_change(id, change),
            Step::ApplyChange(id) => self.apply_change(id),
            Step::Send(request, fate) => answer = self.send(request, fate),
            Step::Resume(message, fate) => answer = self.resume(message, fate),
            Step::Lose(message) => self.lose(message),
            Step::Stall(id) => self.stall(id),
            Step::Unstall(id) => self.unstall(id),
            Step::Crash(id, kept) => self.crash(id, kept),
            Step::Tear { from, to, last } => self.tear(from, to, last),
            Step::InterruptForce { member, removals } => self.interrupt_force(member, removals),
            Step::LoseWal(id) => self.lose_wal(id),
            Step::LoseEngine(id) => self.lose_engine(id),
            Step::Repair { member, donor } => self.repair(member, donor),
        }
        self.forget_unsynced_commits();
        answer
    }
}
