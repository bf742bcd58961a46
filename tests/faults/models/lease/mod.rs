//! A model of one lease across changes of the leader, with integer clocks that drift.
//!
//! **The promise:** an acknowledged renewal lasts its TTL from its sending, by the fastest clock.
//!
//! The real `Lessor` keeps the deadlines, and the real `Rounds` and `Confirmation` say when a
//! keep-alive may be answered. Raft is reduced to what the model of the log checks: only the newest
//! leader gets a round answered, or an entry committed. Any member may be elected at any moment,
//! which includes fast elections and transfers, and its predecessor may never learn of it. Any step
//! may be delayed for any time, which includes slow links, full mailboxes and paused processes.
//!
//! `steps.rs` has the protocol. Checkpoints and revokes by clients are left out.

mod steps;
#[cfg(test)]
mod tests;

use quorate_core::lease::{Lessor, LessorOptions};
use quorate_core::raft::failover::{Confirmation, Rounds};
use quorate_core::types::{LeaseId, Term, Uptime};
use stateright::{Model, Property};

pub use steps::Step;

const LEASE: LeaseId = LeaseId(1);
const TTL_S: i64 = 1;
const ELECTION_MS: u64 = 1000;

pub const LASTS: &str = "an acknowledged renewal lasts its TTL";
pub const HELD: &str = "a lease does not expire while its keep-alive waits";

/// The model, with its bounds.
#[derive(Clone, Copy, Debug)]
pub struct Leases {
    /// The members that may lead. The others only make up the quorum.
    pub members: usize,
    pub terms: u64,
    pub ticks: u64,
    pub rounds: u64,
    pub keep_alives: u8,
    /// The milliseconds that a slow and a fast clock count in a tick. One member has the fast one.
    pub clocks: [u64; 2],
    /// The rule that is switched off.
    pub without: Option<Rule>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// A keep-alive is answered only if a confirmation covers it.
    AwaitConfirmation,
    /// A confirmation dates from the beginning of its round, and not from the answer.
    DateByBeginning,
    /// A lease is held while its keep-alive waits.
    Hold,
    /// A new leader extends every lease (mutant 88).
    Extend,
    /// A renewal does not take that extension back (mutant 89).
    KeepExtension,
    /// A revoke is proposed only in the term that has decided it.
    ProposeInOwnTerm,
    /// A revoke that is lost with its leader is not proposed again (mutant 87).
    NeverRepeatRevoke,
}

impl Leases {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct State {
    /// The real time, in ticks. No member knows it.
    now: u64,
    /// The term of the newest leader.
    term: Term,
    members: Vec<Member>,
    /// Whether the newest leader has the lease's revoke in its log.
    is_revoke_logged: bool,
    rounds: u64,
    keep_alives: u8,
    history: History,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Member {
    /// The milliseconds that its clock counts in a tick.
    clock: u64,
    /// The last term that its raft node has won.
    won: Term,
    rounds: Rounds,
    /// The numbers of the rounds whose answers are on their way.
    answers: Vec<u64>,
    confirmation: Confirmation,
    lessor: Lessor,
    /// The term in which the lessor was promoted.
    promoted: Term,
    waiting: Option<KeepAlive>,
    /// A revoke on its way from the lessor to raft, with the term that has decided it.
    revoke: Option<Term>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct KeepAlive {
    /// The tick of its sending. It arrives at once, since a delay would only weaken the promise.
    sent: u64,
    /// Whether it has arrived before the lease's deadline.
    is_in_time: bool,
}

/// What the properties need to know. No step reads it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct History {
    /// The tick at which the last acknowledged grant or renewal was sent.
    renewed: u64,
    /// The tick at which the revoke was committed.
    ended: Option<u64>,
    has_expired_while_waiting: bool,
}

impl Member {
    fn new(clock: u64) -> Self {
        let mut lessor = Lessor::new(LessorOptions::default());
        lessor.granted(LEASE, TTL_S, 0, Uptime(0));
        Member {
            clock,
            won: Term(0),
            rounds: Rounds::default(),
            answers: Vec::new(),
            confirmation: Confirmation::default(),
            lessor,
            promoted: Term(0),
            waiting: None,
            revoke: None,
        }
    }

    /// What its clock shows at this tick.
    fn uptime(&self, tick: u64) -> Uptime {
        Uptime(tick * self.clock)
    }
}

impl Model for Leases {
    type State = State;
    type Action = Step;

    /// Member 0 leads, and has just granted the lease. Any member may have the fast clock.
    fn init_states(&self) -> Vec<State> {
        let with_clocks = |fast: usize| {
            let member = |at: usize| Member::new(self.clocks[usize::from(at == fast)]);
            let mut members: Vec<Member> = (0..self.members).map(member).collect();
            (members[0].won, members[0].promoted) = (Term(1), Term(1));
            members[0].lessor.promote(Uptime(0), 0);
            State {
                now: 0,
                term: Term(1),
                members,
                is_revoke_logged: false,
                rounds: 0,
                keep_alives: 0,
                history: History::default(),
            }
        };
        (0..self.members).map(with_clocks).collect()
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        self.offer(state, steps);
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut next = state.clone();
        self.take(&mut next, step);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(LASTS, |model: &Leases, State { history, .. }| {
                let ttl_ticks = (TTL_S as u64 * 1000).div_ceil(model.clocks[1]);
                history.ended.is_none_or(|ended| ended >= history.renewed + ttl_ticks)
            }),
            Property::always(HELD, |_, state: &State| !state.history.has_expired_while_waiting),
            Property::sometimes("the lease ends after a renewal", |_, State { history, .. }| {
                history.renewed > 0 && history.ended.is_some()
            }),
            Property::sometimes("two leaders may renew", |model: &Leases, state: &State| {
                let now = KeepAlive { sent: state.now, is_in_time: true };
                state.members.iter().filter(|member| model.covers(member, now)).count() > 1
            }),
            Property::sometimes("a keep-alive waits beyond the deadline", |_, state: &State| {
                let waits = |member: &&Member| member.waiting.is_some_and(|it| it.is_in_time);
                state.members.iter().filter(waits).any(|member| member.is_overdue(state.now))
            }),
        ]
    }
}
