//! The steps of the protocol. `src/server/actors/lease` and `src/server/member/lease.rs` call the
//! same decisions in the same order.

use quorate_core::lease::Renewal;
use quorate_core::raft::failover::lease_extension_ms;
use quorate_core::types::Term;

use super::log::{Entry, Request, lease_of};
use super::{Doubt, ELECTION_MS, KeepAlive, LEASE, Leases, Member, Proposal, Rule, State};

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
    TakeReadIndex(usize),
    AnswerDoubt(usize),
    Grant,
    Revoke,
    Expire(usize),
    Checkpoint(usize),
    WithdrawAgain(usize),
    Propose(usize),
    Commit,
    Apply(usize),
}

impl Leases {
    /// Lists the steps that are possible in `state`.
    pub(super) fn offer(&self, state: &State, steps: &mut Vec<Step>) {
        let mut offer = |step, is_possible: bool| steps.extend(is_possible.then_some(step));
        // Without further grants, only late keep-alives matter once the lease has ended.
        let goes_on = state.lease().is_some() || self.writes > 0;
        offer(Step::Tick, state.now < self.ticks);
        offer(Step::Grant, state.writes < self.writes);
        offer(Step::Revoke, state.writes < self.writes);
        offer(Step::Commit, state.committed < state.log.len());
        for (at, member) in state.members.iter().enumerate() {
            let (is_primary, is_newest) = (member.lessor.is_primary(), member.won == state.term);
            offer(Step::Elect(at), goes_on && state.term.0 < self.terms);
            let mut unapplied = state.log[member.applied..state.committed].iter();
            let is_first_applied = unapplied.all(|entry| entry.term >= member.won);
            offer(Step::Promote(at), member.promoted < member.won && is_first_applied);
            offer(Step::BeginRound(at), is_newest && Some(state.rounds) < self.rounds);
            for number in &member.answers {
                offer(Step::HearAnswer(at, *number), true);
            }
            // A leader that lacks the lease first applies what it knows to be committed.
            let lags = is_newest && member.applied < state.committed && member.lessor.is_empty();
            let is_busy = member.waiting.or(member.parked).is_some() || member.doubt.is_some();
            let may_ask = is_primary && !lags && !is_busy;
            offer(Step::KeepAlive(at), may_ask && state.keep_alives < self.keep_alives);
            let is_covered = |it| self.covers(state.term, member, it);
            offer(Step::AnswerWaiting(at), member.waiting.is_some_and(is_covered));
            let read_index = member.doubt.map(|doubt| doubt.read_index);
            offer(Step::TakeReadIndex(at), read_index == Some(None));
            offer(
                Step::AnswerDoubt(at),
                read_index.flatten().is_some_and(|it| it <= member.applied),
            );
            let is_idle = member.proposals.is_empty();
            offer(Step::Expire(at), goes_on && member.is_overdue(state.now) && is_idle);
            let has_room = goes_on && state.checkpoints < self.checkpoints;
            offer(Step::Checkpoint(at), has_room && is_primary);
            offer(Step::WithdrawAgain(at), has_room && member.parked.is_some());
            offer(Step::Propose(at), goes_on && !is_idle);
            offer(Step::Apply(at), goes_on && member.applied < state.committed);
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
            Step::AnswerWaiting(at) => self.answer_waiting(state, at),
            Step::TakeReadIndex(at) => take_read_index(state, at),
            Step::AnswerDoubt(at) => self.answer_doubt(state, at),
            Step::Grant => write(state, Request::Grant),
            Step::Revoke => write(state, Request::Revoke),
            Step::Expire(at) => expire(state, at),
            Step::Checkpoint(at) => checkpoint(state, at),
            Step::WithdrawAgain(at) => withdraw_again(state, at),
            Step::Propose(at) => self.propose(state, at),
            Step::Commit => commit(state),
            Step::Apply(at) => self.apply(state, at),
        }
    }

    /// A member wins the next term, and commits its first entry. An entry that is not committed by
    /// then is lost.
    fn elect(&self, state: &mut State, at: usize) {
        state.term = Term(state.term.0 + 1);
        state.members[at].won = state.term;
        if self.has(Rule::NeverRepeatRevoke) {
            state.log.truncate(state.committed);
        }
    }

    /// The first entry of its term is applied, and the lessor restarts the lease. The extension is
    /// the shorter one, without fast elections.
    fn promote(&self, state: &mut State, at: usize) {
        let member = &mut state.members[at];
        let now = member.uptime(state.now);
        let extension =
            if self.has(Rule::Extend) { lease_extension_ms(ELECTION_MS, false) } else { 0 };
        (member.promoted, member.waiting, member.parked) = (member.won, None, None);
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
        if self.covers(state.term, member, keep_alive) {
            return self.renew(state, at, keep_alive);
        }
        if self.has(Rule::Hold) {
            member.lessor.hold(LEASE, member.uptime(state.now));
        }
        member.waiting = Some(keep_alive);
    }

    pub(super) fn covers(&self, newest: Term, member: &Member, keep_alive: KeepAlive) -> bool {
        if self.rounds.is_none() {
            return member.promoted == newest;
        }
        let arrived = member.uptime(keep_alive.sent);
        member.confirmation.covers(member.promoted, arrived, ELECTION_MS)
            || !self.has(Rule::AwaitConfirmation)
    }

    /// A confirmation has come that covers the waiting keep-alive.
    fn answer_waiting(&self, state: &mut State, at: usize) {
        let keep_alive = state.members[at].waiting.take().expect("the step was offered");
        self.renew(state, at, keep_alive);
        let member = &mut state.members[at];
        member.lessor.release(LEASE, member.uptime(keep_alive.sent));
    }

    /// The lessor decides on a keep-alive. One that finds its lease expired waits for the revoke,
    /// and is then like a new one.
    fn renew(&self, state: &mut State, at: usize, keep_alive: KeepAlive) {
        let lease = state.lease();
        let State { members, history, log, now, .. } = state;
        let member = &mut members[at];
        match member.lessor.renew(LEASE, member.uptime(*now)) {
            Renewal::Renewed { .. } => {
                let renewed = lease_of(&log[..member.applied]);
                if renewed == Some(history.newest) {
                    history.renewed = history.renewed.max(keep_alive.sent);
                }
                history.has_renewed_revoked |= renewed != lease && history.ended.is_none();
            }
            Renewal::Checkpointed => {
                member.parked = Some(keep_alive);
                member.decide(Request::Checkpoint(0));
                if !self.has(Rule::HoldForWithdrawal) {
                    member.lessor.abandon_withdrawal(LEASE);
                }
            }
            Renewal::Unknown => {
                // Without the rule, what the member has applied has to do.
                let read_index = (!self.has(Rule::ReadIndexBeforeGone)).then_some(0);
                member.doubt = Some(Doubt { read_index, was_gone: lease.is_none() });
            }
            Renewal::Expired | Renewal::NotPrimary => {}
        }
    }

    /// The read index is applied. The client hears that the lease is gone, or is made to ask again.
    fn answer_doubt(&self, state: &mut State, at: usize) {
        let member = &mut state.members[at];
        let doubt = member.doubt.take().expect("the step was offered");
        if !self.table(&state.log[..member.applied]).contains(LEASE) {
            state.history.called_gone = Some(doubt.was_gone);
        }
    }

    /// Raft gets the lessor's oldest proposal, perhaps some entries or elections later.
    fn propose(&self, state: &mut State, at: usize) {
        let member = &mut state.members[at];
        let Proposal { term, seen, request } = member.proposals.remove(0);
        let is_own_term = term == member.won || !self.has(Rule::ProposeInOwnTerm);
        // The entry of a deposed leader is lost.
        let is_kept = member.won == state.term || !self.has(Rule::NeverRepeatRevoke);
        let is_checked = self.has(match request {
            Request::Checkpoint(_) => Rule::CheckCheckpoint,
            _ => Rule::CheckExpiry,
        });
        let entry = Entry { term: state.term, request };
        // A second expiry right behind the first changes nothing.
        let is_repeated = matches!(request, Request::Expiry { .. })
            && state.log[state.committed..].last() == Some(&entry);
        if is_own_term && is_kept && !is_repeated {
            let is_outdated =
                is_checked && self.is_outdated(request, &state.log, seen, member.applied);
            state.log.extend((!is_outdated).then_some(entry));
        }
    }

    /// A member applies the next entry. One of a later term shows it that it was replaced.
    fn apply(&self, state: &mut State, at: usize) {
        let member = &mut state.members[at];
        let (Entry { term, request }, now) = (state.log[member.applied], member.uptime(state.now));
        if term > member.promoted {
            member.lessor.demote();
            (member.waiting, member.parked) = (None, None);
        }
        if term > member.won {
            member.promoted = member.won;
        }
        member.applied += 1;
        let has_succeeded = self.apply_last(&state.log[..member.applied], &mut member.lessor, now);
        if let Some(waiting) = &mut member.waiting {
            // A keep-alive holds no lease that is granted after its arrival.
            waiting.is_in_time &= !(has_succeeded && request == Request::Grant);
        }
        let ends_wait = has_succeeded && !matches!(request, Request::Checkpoint(1..));
        if let Some(keep_alive) = member.parked.take_if(|_| ends_wait) {
            self.renew(state, at, keep_alive);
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

/// The newest leader tells a member its commit index.
fn take_read_index(state: &mut State, at: usize) {
    let doubt = state.members[at].doubt.as_mut().expect("the step was offered");
    doubt.read_index = Some(state.committed);
}

/// A client's request reaches the newest leader's log, through any member.
fn write(state: &mut State, request: Request) {
    state.writes += 1;
    state.log.push(Entry { term: state.term, request });
}

/// The lessor looks for expired leases, and sends their revokes to raft.
fn expire(state: &mut State, at: usize) {
    let member = &mut state.members[at];
    if !member.lessor.expired(member.uptime(state.now), 1).is_empty() {
        member.decide(Request::Expiry { of: lease_of(&state.log[..member.applied]) });
        let waiting = member.waiting.or(member.parked);
        state.history.has_expired_while_waiting |= waiting.is_some_and(|it| it.is_in_time);
    }
}

/// The lessor looks for leases that are due for a checkpoint.
fn checkpoint(state: &mut State, at: usize) {
    let member = &mut state.members[at];
    for (_, remaining) in member.lessor.checkpoints_due(member.uptime(state.now), 1) {
        state.checkpoints += 1;
        member.decide(Request::Checkpoint(remaining));
    }
}

/// A withdrawal has timed out, although it may still be committed.
fn withdraw_again(state: &mut State, at: usize) {
    state.checkpoints += 1;
    state.members[at].decide(Request::Checkpoint(0));
}

/// The next entry takes effect. The members may apply it much later.
fn commit(state: &mut State) {
    let (before, request) = (state.lease(), state.log[state.committed].request);
    state.committed += 1;
    let (after, history) = (state.lease(), &mut state.history);
    match (before, after, request) {
        (None, Some(lease), _) => {
            (history.newest, history.renewed, history.ended) = (lease, state.now, None);
        }
        (Some(_), None, Request::Expiry { of }) => {
            history.ended = Some(state.now);
            history.has_hit_another |= of != before;
        }
        _ => {}
    }
    for doubt in state.members.iter_mut().filter_map(|member| member.doubt.as_mut()) {
        doubt.was_gone |= after.is_none();
    }
}

impl Member {
    /// Whether the lease's deadline has passed on this member, held or not.
    pub(super) fn is_overdue(&self, tick: u64) -> bool {
        self.lessor.deadline(LEASE).is_some_and(|deadline| deadline <= self.uptime(tick))
    }

    /// The lessor sends a proposal to raft.
    fn decide(&mut self, request: Request) {
        self.proposals.push(Proposal { term: self.promoted, seen: self.applied, request });
    }
}
