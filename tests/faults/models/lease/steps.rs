//! The steps of the protocol. `src/server/actors/lease` calls the same decisions in the same order.

use quorate_core::lease::Renewal;
use quorate_core::raft::failover::lease_extension_ms;
use quorate_core::types::Term;

use super::{ELECTION_MS, KeepAlive, LEASE, Leases, Member, Rule, State};

/// A step, with the member that takes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    Tick,
    Elect(usize),
    Promote(usize),
    BeginRound(usize),
    HearAnswer(usize, u64),
    KeepAlive(usize),
    AnswerWaiting(usize),
    Expire(usize),
    ProposeRevoke(usize),
    CommitRevoke,
}

impl Leases {
    /// Lists the steps that are possible in `state`.
    pub(super) fn offer(&self, state: &State, steps: &mut Vec<Step>) {
        let mut offer = |step, is_possible: bool| steps.extend(is_possible.then_some(step));
        let is_alive = state.history.ended.is_none();
        offer(Step::Tick, state.now < self.ticks);
        offer(Step::CommitRevoke, state.is_revoke_logged);
        for (at, member) in state.members.iter().enumerate() {
            let is_primary = member.lessor.is_primary();
            // A member that is elected after the revoke has applied it, and has no lease to renew.
            offer(Step::Elect(at), is_alive && state.term.0 < self.terms);
            offer(Step::Promote(at), member.promoted < member.won);
            offer(Step::BeginRound(at), member.won == state.term && state.rounds < self.rounds);
            for number in &member.answers {
                offer(Step::HearAnswer(at, *number), true);
            }
            let is_free = is_primary && member.waiting.is_none();
            offer(Step::KeepAlive(at), is_free && state.keep_alives < self.keep_alives);
            offer(
                Step::AnswerWaiting(at),
                member.waiting.is_some_and(|it| self.covers(member, it)),
            );
            offer(
                Step::Expire(at),
                is_alive && member.is_overdue(state.now) && member.revoke.is_none(),
            );
            offer(Step::ProposeRevoke(at), is_alive && member.revoke.is_some());
        }
    }

    pub(super) fn take(&self, state: &mut State, step: Step) {
        match step {
            Step::Tick => state.now += 1,
            Step::Elect(at) => self.elect(state, at),
            Step::Promote(at) => self.promote(state, at),
            Step::BeginRound(at) => begin_round(state, at),
            Step::HearAnswer(at, number) => self.hear_answer(state, at, number),
            Step::KeepAlive(at) => self.keep_alive(state, at),
            Step::AnswerWaiting(at) => answer_waiting(state, at),
            Step::Expire(at) => expire(state, at),
            Step::ProposeRevoke(at) => self.propose_revoke(state, at),
            Step::CommitRevoke => commit_revoke(state),
        }
    }

    /// A member wins the next term, and commits its first entry. A revoke that is not committed by
    /// then is lost.
    fn elect(&self, state: &mut State, at: usize) {
        state.term = Term(state.term.0 + 1);
        state.members[at].won = state.term;
        state.is_revoke_logged &= !self.has(Rule::NeverRepeatRevoke);
    }

    /// The first entry of its term is applied, and the lessor restarts the lease. The extension is
    /// the shorter one, without fast elections.
    fn promote(&self, state: &mut State, at: usize) {
        let member = &mut state.members[at];
        let now = member.uptime(state.now);
        let extension =
            if self.has(Rule::Extend) { lease_extension_ms(ELECTION_MS, false) } else { 0 };
        (member.promoted, member.waiting) = (member.won, None);
        member.lessor.promote(now, extension);
        if self.has(Rule::KeepExtension) {
            member.lessor.expect_overlap(now.plus_ms(extension));
        }
    }

    /// The quorum's answers to a round arrive, however late.
    fn hear_answer(&self, state: &mut State, at: usize, number: u64) {
        let member = &mut state.members[at];
        member.answers.retain(|it| *it != number);
        let Some(mut confirmation) = member.rounds.answered(number) else { return };
        if !self.has(Rule::DateByBeginning) {
            confirmation.began = member.uptime(state.now);
        }
        member.confirmation = confirmation;
    }

    /// The client sends a keep-alive to a member that takes itself for the leader.
    fn keep_alive(&self, state: &mut State, at: usize) {
        state.keep_alives += 1;
        let member = &mut state.members[at];
        let keep_alive = KeepAlive { sent: state.now, is_in_time: !member.is_overdue(state.now) };
        if self.covers(member, keep_alive) {
            return renew(state, at, keep_alive);
        }
        if self.has(Rule::Hold) {
            member.lessor.hold(LEASE, member.uptime(state.now));
        }
        member.waiting = Some(keep_alive);
    }

    pub(super) fn covers(&self, member: &Member, keep_alive: KeepAlive) -> bool {
        let arrived = member.uptime(keep_alive.sent);
        member.confirmation.covers(member.promoted, arrived, ELECTION_MS)
            || !self.has(Rule::AwaitConfirmation)
    }

    /// Raft gets the revoke, perhaps some elections later.
    fn propose_revoke(&self, state: &mut State, at: usize) {
        let member = &mut state.members[at];
        let is_own_term = member.revoke.take() == Some(member.won);
        if is_own_term || !self.has(Rule::ProposeInOwnTerm) {
            // The entry of a deposed leader is lost.
            state.is_revoke_logged |=
                member.won == state.term || !self.has(Rule::NeverRepeatRevoke);
        }
    }
}

/// The newest leader sends heartbeats, and a quorum answers them. A deposed leader gets no such
/// answers, so its rounds are left out.
fn begin_round(state: &mut State, at: usize) {
    state.rounds += 1;
    let member = &mut state.members[at];
    member.rounds.begin(member.won, state.rounds, member.uptime(state.now));
    member.answers.push(state.rounds);
}

/// A confirmation has come that covers the waiting keep-alive.
fn answer_waiting(state: &mut State, at: usize) {
    let keep_alive = state.members[at].waiting.take().expect("the step was offered");
    renew(state, at, keep_alive);
    let member = &mut state.members[at];
    member.lessor.release(LEASE, member.uptime(keep_alive.sent));
}

/// The lessor renews the lease unless it has expired, and the client gets the acknowledgement.
fn renew(state: &mut State, at: usize, keep_alive: KeepAlive) {
    let member = &mut state.members[at];
    if let Renewal::Renewed { .. } = member.lessor.renew(LEASE, member.uptime(state.now)) {
        state.history.renewed = state.history.renewed.max(keep_alive.sent);
    }
}

/// The lessor looks for expired leases, and sends their revokes to raft.
fn expire(state: &mut State, at: usize) {
    let member = &mut state.members[at];
    if !member.lessor.expired(member.uptime(state.now), 1).is_empty() {
        member.revoke = Some(member.promoted);
        state.history.has_expired_while_waiting |= member.waiting.is_some_and(|it| it.is_in_time);
    }
}

/// The lease ends. The other members may apply this much later.
fn commit_revoke(state: &mut State) {
    state.is_revoke_logged = false;
    state.history.ended = Some(state.now);
}

impl Member {
    /// Whether the lease's deadline has passed on this member, held or not.
    pub(super) fn is_overdue(&self, tick: u64) -> bool {
        self.lessor.deadline(LEASE).is_some_and(|deadline| deadline <= self.uptime(tick))
    }
}
