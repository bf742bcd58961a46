//! A model of one lease ID across changes of the leader, with integer clocks that drift.
//!
//! **The promises:** an acknowledged renewal lasts its TTL from its sending, by the fastest clock.
//! A lease is called gone only if it was. An expiry ends only the lease that has expired.
//!
//! The real `Lessor` keeps the deadlines, the real `Rounds` and `Confirmation` say when a
//! keep-alive may be answered, and the real `LeaseTable` and `Unseen` say whether a lease exists
//! and what the leader may propose. Raft is reduced to what the model of the log checks: only the
//! newest leader gets a round answered, or an entry committed. Any member may be elected at any
//! moment, which includes fast elections and transfers, and its predecessor may never learn of it.
//! Any step may be delayed for any time, which includes slow links, full mailboxes and paused
//! processes.
//!
//! `steps.rs` has the protocol. A TTL query that finds no lease takes the steps of a keep-alive
//! that finds none. Forwarding by followers and restarts are left out.

mod log;
mod steps;
#[cfg(test)]
mod tests;

use quorate_core::lease::{Lessor, LessorOptions};
use quorate_core::raft::failover::{Confirmation, Rounds};
use quorate_core::types::{LeaseId, Term, Uptime};
use stateright::{Model, Property};

use log::{Entry, Request, lease_of};
pub use steps::Step;

const LEASE: LeaseId = LeaseId(1);
const ELECTION_MS: u64 = 1000;
const CHECKPOINT_MS: u64 = 1000;

pub const LASTS: &str = "an acknowledged renewal lasts its TTL";
pub const HELD: &str = "a lease does not expire while its keep-alive waits";
pub const GONE: &str = "a lease is called gone only if it was gone during the call";
pub const SPARED: &str = "an expiry ends only the lease that has expired";

/// The model, with its bounds.
#[derive(Clone, Copy, Debug)]
pub struct Leases {
    /// The members that may lead. The others only make up the quorum.
    pub members: usize,
    pub terms: u64,
    pub ticks: u64,
    pub ttl_s: i64,
    /// With `None`, the newest leader is always confirmed, and no other.
    pub rounds: Option<u64>,
    pub keep_alives: u8,
    /// The grants and revokes of clients, after the first grant.
    pub writes: u8,
    /// The checkpoints and repeated withdrawals. 0 switches the feature off.
    pub checkpoints: u8,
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
    /// A lease is called gone only after a read index that began after the request.
    ReadIndexBeforeGone,
    /// The leader proposes no expiry that `Unseen` outdates.
    CheckExpiry,
    /// Nor such a checkpoint.
    CheckCheckpoint,
    /// A lease is held while its keep-alive waits for the withdrawal of a checkpoint.
    HoldForWithdrawal,
}

impl Leases {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// The TTL by the fast clock.
    fn ttl_ticks(&self) -> u64 {
        (self.ttl_s as u64 * 1000).div_ceil(self.clocks[1])
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct State {
    /// The real time, in ticks. No member knows it.
    now: u64,
    /// The term of the newest leader.
    term: Term,
    members: Vec<Member>,
    /// The newest leader's log, after the first grant.
    log: Vec<Entry>,
    /// The number of committed entries.
    committed: usize,
    rounds: u64,
    keep_alives: u8,
    writes: u8,
    checkpoints: u8,
    history: History,
}

impl State {
    /// The lease that exists: see [`lease_of`].
    fn lease(&self) -> Option<usize> {
        lease_of(&self.log[..self.committed])
    }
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
    /// The number of applied entries.
    applied: usize,
    /// A keep-alive that waits for a confirmation.
    waiting: Option<KeepAlive>,
    /// A keep-alive that waits for a withdrawal.
    parked: Option<KeepAlive>,
    doubt: Option<Doubt>,
    /// What is on its way from the lessor to raft, oldest first.
    proposals: Vec<Proposal>,
}

/// A lessor's request, with the term and the number of applied entries that it was decided by.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Proposal {
    term: Term,
    seen: usize,
    request: Request,
}

/// A call that has not found the lease.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Doubt {
    read_index: Option<usize>,
    /// Whether the lease was gone at some moment since then. Only the properties read this.
    was_gone: bool,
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
    /// The last lease that was granted: see [`lease_of`].
    newest: usize,
    /// The tick at which it was granted, or its last acknowledged renewal was sent.
    renewed: u64,
    /// The tick at which its expiry was committed.
    ended: Option<u64>,
    has_expired_while_waiting: bool,
    has_hit_another: bool,
    has_renewed_revoked: bool,
    /// Whether the last answer that the lease is gone was right.
    called_gone: Option<bool>,
}

impl Member {
    fn new(model: &Leases, clock: u64) -> Self {
        let checkpoint_interval_ms = (model.checkpoints > 0).then_some(CHECKPOINT_MS);
        let mut lessor = Lessor::new(LessorOptions { checkpoint_interval_ms, ..<_>::default() });
        lessor.granted(LEASE, model.ttl_s, 0, Uptime(0));
        Member {
            clock,
            won: Term(0),
            rounds: Rounds::default(),
            answers: Vec::new(),
            confirmation: Confirmation::default(),
            lessor,
            promoted: Term(0),
            applied: 0,
            waiting: None,
            parked: None,
            doubt: None,
            proposals: Vec::new(),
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
            let member = |at: usize| Member::new(self, self.clocks[usize::from(at == fast)]);
            let mut members: Vec<Member> = (0..self.members).map(member).collect();
            (members[0].won, members[0].promoted) = (Term(1), Term(1));
            members[0].lessor.promote(Uptime(0), 0);
            State {
                now: 0,
                term: Term(1),
                members,
                log: Vec::new(),
                committed: 0,
                rounds: 0,
                keep_alives: 0,
                writes: 0,
                checkpoints: 0,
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
        let mut properties = vec![
            Property::always(LASTS, |model: &Leases, State { history, .. }| {
                history.ended.is_none_or(|ended| ended >= history.renewed + model.ttl_ticks())
            }),
            Property::always(HELD, |_, state: &State| !state.history.has_expired_while_waiting),
            Property::always(GONE, |_, state: &State| state.history.called_gone != Some(false)),
            Property::always(SPARED, |_, state: &State| !state.history.has_hit_another),
        ];
        let mut sometimes = |is_in_bounds: bool, name, condition: fn(&Leases, &State) -> bool| {
            properties.extend(is_in_bounds.then(|| Property::sometimes(name, condition)));
        };
        let (expires, has_rounds) = (self.ticks > self.ttl_ticks(), self.rounds.is_some());
        let (regrants, asks) = (self.writes > 1, self.keep_alives > 0);
        sometimes(
            expires && asks,
            "the lease ends after a renewal",
            |_, State { history, .. }| history.renewed > 0 && history.ended.is_some(),
        );
        sometimes(self.rounds > Some(1), "two leaders may renew", |model, state| {
            let now = KeepAlive { sent: state.now, is_in_time: true };
            state.members.iter().filter(|it| model.covers(state.term, it, now)).count() > 1
        });
        sometimes(expires && has_rounds, "a keep-alive waits beyond the deadline", |_, state| {
            let waits = |member: &&Member| member.waiting.is_some_and(|it| it.is_in_time);
            state.members.iter().filter(waits).any(|member| member.is_overdue(state.now))
        });
        sometimes(regrants && asks, "a lease is called gone", |_, state| {
            state.history.called_gone.is_some()
        });
        sometimes(regrants && expires, "a later lease expires", |_, State { history, .. }| {
            history.newest > 0 && history.ended.is_some()
        });
        // The limit that docs/guarantees.md states.
        sometimes(regrants && asks, "a revoked lease is renewed", |_, state| {
            state.history.has_renewed_revoked
        });
        sometimes(
            self.checkpoints > 0 && asks,
            "a withdrawal outlasts the deadline",
            |_, state| {
                state.members.iter().any(|it| it.parked.is_some() && it.is_overdue(state.now))
            },
        );
        properties
    }
}
