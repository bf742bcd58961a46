//! The repair of a damaged member from a peer, its *donor*. `src/server/repair/mod.rs` has the
//! argument that this file lets the checker test.
//!
//! A lost engine held nothing that others count on, so any copy will do that the WAL can continue
//! from. A lost WAL held votes and acknowledgements. So its copy has to include a *barrier*: an
//! entry that was proposed after the loss, and that a quorum has committed without the member.

use quorate_core::repair::policy::{self, Health, Need, Offer, Peer};
use quorate_core::repair::{DamageKind, hard_state};
use quorate_core::types::{self, MemberId};
use quorate_proto::raftpb::HardState;

use super::bounds::Bounds;
use super::entries::{Id, Log, Payload, Term};
use super::network::{Message, Request};
use super::rules::Rule;
use super::state::State;
use super::step::Step;
use super::wal::{Kept, Wal};

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Damage {
    Engine,
    /// Each loss has a number, so that the barrier for an earlier one does not count.
    Wal {
        loss: u8,
    },
}

impl State {
    pub fn damage_steps(&self, id: Id, steps: &mut Vec<Step>) {
        if self.left.lost_wals > 0 {
            steps.push(Step::LoseWal(id));
        }
        if self.left.lost_engines > 0 {
            steps.push(Step::LoseEngine(id));
        }
    }

    pub fn lose_wal(&mut self, id: Id) {
        self.left.lost_wals -= 1;
        let lost = self[id].wal;
        self.history.observe_loss(id, lost);
        self.stop(id, Wal::default());
        self[id].damage = Some(Damage::Wal { loss: self.left.lost_wals });
    }

    pub fn lose_engine(&mut self, id: Id) {
        self.left.lost_engines -= 1;
        self.stop(id, self[id].wal_after(Kept::Everything));
        self[id].damage = Some(Damage::Engine);
    }

    pub fn repair_steps(&self, bounds: &Bounds, steps: &mut Vec<Step>) {
        for member in self.ids() {
            let Some(damage) = self[member].damage else { continue };
            for donor in self.running().filter(|it| self.members_of(*it).contains(member)) {
                if self.has_copy(donor, member, damage) {
                    steps.push(Step::Repair { member, donor });
                } else if let Damage::Wal { loss } = damage
                    && self.left.barriers > 0
                    && self.is_donor(donor, member, Need::Barrier)
                {
                    self.may_send(Request::Barrier { donor, loss }, bounds, steps);
                }
            }
        }
    }

    /// Whether the product's policy lets `member` ask `donor`.
    fn is_donor(&self, donor: Id, member: Id, need: Need) -> bool {
        let members = self.members_of(donor);
        let ids: Vec<Id> = members.others(member).collect();
        let peer =
            |&id: &Id| Peer { is_voter: members.voters.contains(id), health: self.health(id) };
        let peers: Vec<Peer> = ids.iter().map(peer).collect();
        let donors = policy::donors(need, members.voters.contains(member), &peers);
        donors.is_ok_and(|donors| donors.iter().any(|(at, _)| ids[*at] == donor))
    }

    fn health(&self, id: Id) -> Health {
        match self[id].damage {
            Some(Damage::Engine) => Health::Damaged(DamageKind::Engine),
            Some(Damage::Wal { .. }) => Health::Damaged(DamageKind::Wal),
            None => Health::Sound(Offer {
                applied: self[id].settled().into(),
                has_leader: self.leader_of(id).is_some(),
                is_leader: self[id].leads(),
                live_bytes: 0,
                stored_bytes: None,
            }),
        }
    }

    pub fn propose_barrier(&mut self, donor: Id, loss: u8) -> Option<Message> {
        self.left.barriers -= 1;
        self.propose(donor, Payload::Barrier(loss), true)
    }

    /// In the product, only the donor that has proposed a barrier gives the copy. Here any member
    /// may that has applied it.
    fn has_copy(&self, donor: Id, member: Id, damage: Damage) -> bool {
        let copy = self[donor].export();
        let suits = match damage {
            Damage::Engine => {
                self.is_donor(donor, member, Need::AtLeast(self[member].wal.snapshot.into()))
            }
            Damage::Wal { loss } if self.obeys(Rule::Barrier) => {
                copy.iter().any(|entry| entry.payload == Payload::Barrier(loss))
            }
            Damage::Wal { .. } => self.is_donor(donor, member, Need::Barrier),
        };
        suits && !copy.is_empty()
    }

    /// One step is enough, because nothing reaches the member while its copy is on the way.
    pub fn repair(&mut self, id: Id, donor: Id) {
        let (copy, term) = (self[donor].export(), self[donor].term);
        self[id].wal = match self[id].damage {
            Some(Damage::Engine) => self.continued_wal(self[id].wal, copy, term),
            _ => self.new_wal(id, copy, term),
        };
        self.start(id);
        let term = self[id].term;
        self.history.observe_repair(id, term);
    }

    fn new_wal(&self, id: Id, copy: Log, donor: Term) -> Wal {
        let mut state = hard_state::for_new_wal(member_id(id), types::Term(donor.into()));
        if !self.obeys(Rule::NewWalHasVoted) {
            state.vote = 0;
        }
        let snapshot = copy.last_index();
        Wal { commit: snapshot, snapshot, log: copy, ..Wal::default() }.voting_as(state)
    }

    /// The copy is installed like a snapshot from a leader. If the WAL has its last entry, the
    /// later entries stay, because the member may have acknowledged them.
    fn continued_wal(&self, old: Wal, copy: Log, donor: Term) -> Wal {
        let snapshot = copy.last_index();
        if snapshot == old.snapshot {
            return old;
        }
        let mut state = hard_state::for_intact_wal(old.hard_state(), types::Term(donor.into()));
        let forgets = match self.off {
            Some(Rule::RepairKeepsTerm) => donor < old.term,
            Some(Rule::RepairKeepsVote) => donor == old.term,
            _ => false,
        };
        if forgets {
            (state.term, state.vote) = (donor.into(), 0);
        }
        if old.log.has(copy.end()) && self.obeys(Rule::RepairKeepsEntries) {
            Wal { commit: old.commit.max(snapshot), snapshot, ..old }.voting_as(state)
        } else {
            Wal { commit: snapshot, snapshot, log: copy, ..old }.voting_as(state)
        }
    }
}

/// In the product, 0 stands for no member.
pub fn member_id(id: Id) -> MemberId {
    MemberId(u64::from(id) + 1)
}

impl Wal {
    pub fn hard_state(&self) -> HardState {
        let vote = self.vote.map_or(0, |id| member_id(id).0);
        HardState { term: self.term.into(), vote, commit: self.commit.into() }
    }

    /// Takes the term and the vote of `state`.
    fn voting_as(self, state: HardState) -> Wal {
        Wal { term: state.term as Term, vote: (state.vote as Id).checked_sub(1), ..self }
    }
}
