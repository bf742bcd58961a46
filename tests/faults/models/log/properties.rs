//! What must hold in every state, and what some state must show so that a case is not vacuous.

use stateright::Property;

use super::LogModel;
use super::bounds::{Bounds, Reader};
use super::entries::{Id, Log, Payload, Term};
use super::membership::MEMBERS_MAX;
use super::proposal::Write;
use super::read::Read;
use super::state::{Member, State};
use super::wal::Wal;

pub const ONE_LEADER: &str = "a term has at most one leader";
pub const LEADER_COMPLETE: &str = "a leader has all that was committed up to its term";
pub const COMMITS_AGREE: &str = "all members commit the same entries";
pub const ONE_VOTE: &str = "a repaired member votes no second time in the term that it starts in";
pub const WRITE_ONCE: &str = "a write commits at most once";
pub const READ_FRESH: &str = "a read sees all that was committed before it began";
pub const NO_GAP: &str = "entries are applied without a gap";
pub const ENGINE_BEHIND: &str = "no start finds the engine ahead of the WAL";
pub const REPORT_BEHIND: &str = "no crash looks like a rollback to the peers";
pub const TIMES_BEHIND: &str = "no start finds the times of revisions ahead of the WAL";
pub const CHANGE_LASTS: &str = "no crash loses a membership change that the member has applied";

pub fn safety() -> Vec<Property<LogModel>> {
    use Violation::*;
    let always = Property::<LogModel>::always;
    vec![
        always(ONE_LEADER, |_, state| state.never(TwoLeaders)),
        always(LEADER_COMPLETE, |_, state| state.leaders_are_complete()),
        always(COMMITS_AGREE, |_, state| state.commits_agree()),
        always(ONE_VOTE, |_, state| state.never(SecondVote)),
        always(WRITE_ONCE, |_, state| state.count_committed(|it| it == Payload::Write) <= 1),
        always(READ_FRESH, |_, state| state.read != Read::Answered { is_stale: true }),
        always(NO_GAP, |_, state| state.never(SkippedEntries)),
        always(ENGINE_BEHIND, |_, state| state.never(EngineAhead)),
        always(REPORT_BEHIND, |_, state| state.never(ReportAhead)),
        always(TIMES_BEHIND, |_, state| state.never(TimesAhead)),
        always(CHANGE_LASTS, |_, state| state.never(ChangeUndone)),
    ]
}

/// For each kind of event that `bounds` allow, the case that makes it interesting.
pub fn coverage(bounds: &Bounds) -> Vec<Property<LogModel>> {
    let Bounds { changes, delayed, stalled, write, reader, budget, .. } = *bounds;
    let mut wanted = Vec::new();
    let mut want = |applies: bool, name, condition: fn(&LogModel, &State) -> bool| {
        wanted.extend(applies.then(|| Property::sometimes(name, condition)));
    };
    want(budget.campaigns > 0, "the leader of the last term commits", |model, state| {
        state.history.committed.end().term == 1 + model.bounds.budget.campaigns
    });
    want(delayed > 0 && budget.campaigns > 0, "a message outlasts its term", |_, state| {
        state.delayed.iter().any(|it| (1..state[it.to].term).contains(&it.term))
    });
    want(!changes.is_empty(), "all changes are committed", |model, state| {
        state.count_committed(|it| matches!(it, Payload::Change(_))) == model.bounds.changes.len()
    });
    want(changes.len() > 1 && budget.crashes > 0, "a start commits a change", |_, state| {
        state.history.has_implied_commit
    });
    want(stalled > 0, "a member applies an entry that its WAL lacks", |_, state| {
        state.members.iter().any(|it| it.applied() > it.persisted)
    });
    want(stalled > 0 && budget.snapshots > 0, "a committed entry awaits a snapshot", |_, state| {
        state.members.iter().any(|it| it.has_pending_snapshot() && it.commit > it.snapshot)
    });
    want(budget.lost_wals + budget.lost_engines > 0, "all damage is repaired", |_, state| {
        let is_whole = state.running().count() == state.members.len();
        is_whole && state.left.lost_wals + state.left.lost_engines == 0
    });
    want(budget.lost_wals > 0 && budget.campaigns > 0, "a vote stays lost", |_, state| {
        let outlasts = |id| state.history.lost_votes[usize::from(id)].is_some_and(|it| it.0 > 1);
        state.running().any(outlasts)
    });
    want(write, "a write commits at its second attempt", |_, state| {
        state.write == Write::Answered { is_retry: true }
    });
    want(reader != Reader::Absent, "a read is answered beside two leaders", |_, state| {
        let leaders = state.members.iter().filter(|it| it.leads()).count();
        leaders > 1 && state.read == Read::Answered { is_stale: false }
    });
    wanted
}

impl State {
    fn never(&self, violation: Violation) -> bool {
        self.history.violation != Some(violation)
    }

    /// The last committed entry was committed in its own term.
    fn leaders_are_complete(&self) -> bool {
        let committed = &self.history.committed;
        let mut leaders = self.members.iter().filter(|it| it.leads());
        leaders.all(|it| it.term < committed.end().term || it.log.starts_with(committed))
    }

    fn commits_agree(&self) -> bool {
        self.members
            .iter()
            .all(|it| self.history.committed.starts_with(&it.log[..it.commit.into()]))
    }

    fn count_committed(&self, is_counted: impl Fn(Payload) -> bool) -> usize {
        self.history.committed.iter().filter(|entry| is_counted(entry.payload)).count()
    }
}

/// A violation that shows in a step, and not in the state after it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Violation {
    TwoLeaders,
    SecondVote,
    SkippedEntries,
    EngineAhead,
    ReportAhead,
    TimesAhead,
    ChangeUndone,
}

const TERMS_MAX: usize = 8;

#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub struct History {
    /// The longest log that any member has taken for committed.
    pub committed: Log,
    leaders: [Option<Id>; TERMS_MAX],
    /// The last vote that each member has lost with a WAL.
    lost_votes: [Option<(Term, Id)>; MEMBERS_MAX],
    pub has_implied_commit: bool,
    pub violation: Option<Violation>,
}

impl History {
    pub fn observe(&mut self, id: Id, member: &Member) {
        if member.commit > self.committed.last_index() && member.log.starts_with(&self.committed) {
            self.committed = member.log.up_to(member.commit);
        }
        if member.leads() && *self.leaders[usize::from(member.term)].get_or_insert(id) != id {
            self.violation = Some(Violation::TwoLeaders);
        }
    }

    pub fn observe_loss(&mut self, id: Id, wal: Wal) {
        self.lost_votes[usize::from(id)] = wal.vote.map(|vote| (wal.term, vote));
    }

    /// A vote in a later term than `term` may be cast again, because its candidate lacks the
    /// barrier, and never wins. The other properties check that.
    pub fn observe_repair(&mut self, id: Id, term: Term) {
        self.lost_votes[usize::from(id)].take_if(|(lost_in, _)| *lost_in != term);
    }

    pub fn observe_vote(&mut self, id: Id, term: Term, candidate: Id) {
        if self.lost_votes[usize::from(id)].is_some_and(|it| it.0 == term && it.1 != candidate) {
            self.violation = Some(Violation::SecondVote);
        }
    }
}
