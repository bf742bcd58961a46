//! The steps of a shipper. Each is one request to the store, or one look.

use quorate_core::backup::backlog::Relation;
use quorate_core::backup::records::{Beginning, Closer, Closure, Record};
use quorate_core::backup::succession::{self, End, Found, Log, Member, next_step, proven};
use quorate_core::backup::{Cause, EntryId, Head, Origin};

use super::{Backups, History, Rule, State, Status, id};

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Shipper {
    pub site: usize,
    /// It has the entries after this index, and the IDs of those after `knows_after`.
    pub holds_after: usize,
    pub knows_after: usize,
    /// Its history, and the index of the head that it has last seen there.
    pub attached: Option<(usize, usize)>,
    pub phase: Phase,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum Phase {
    Idle,
    /// It has read the histories, and the number of the next record.
    Looked {
        found: Vec<Found>,
        number: u64,
        has_waited: bool,
    },
    /// It keeps looking, and waits anew if it finds anything else.
    Waits(Vec<Found>),
    /// `sealed` of the histories in `closes` are sealed.
    Begins {
        closes: Vec<Closure>,
        sealed: usize,
        number: u64,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    Append,
    Snapshot,
    Look,
    Decide,
    Seal,
    Record,
    /// The wait is over. It is long enough for all other steps, and for shorter waits.
    Timeout,
}

impl Shipper {
    pub fn new(site: usize, knows_after: usize) -> Self {
        Shipper { site, holds_after: knows_after, knows_after, attached: None, phase: Phase::Idle }
    }
}

pub(super) fn head(data: &[u8]) -> Head {
    let request = data.last().map_or(0, |last| u64::from(*last) + 1);
    Head { entry: EntryId { index: data.len() as u64, term: 1, request }, ..Head::default() }
}

pub(super) struct View<'a> {
    data: &'a [u8],
    shipper: &'a Shipper,
    forgotten: Relation,
}

impl Log for View<'_> {
    fn relation(&self, other: EntryId) -> Relation {
        match self.data.get(..other.index as usize) {
            None => Relation::Ahead,
            Some(own) if own.len() <= self.shipper.knows_after => self.forgotten,
            Some(own) if head(own).entry == other => Relation::Same,
            Some(_) => Relation::Differs,
        }
    }

    fn continues(&self, index: u64) -> bool {
        (self.shipper.holds_after..=self.data.len()).contains(&(index as usize))
    }

    fn has_unshipped(&self) -> bool {
        self.shipper.attached.is_none_or(|(_, index)| index < self.data.len())
    }
}

impl Backups {
    pub(super) fn view<'a>(&self, state: &'a State, at: usize) -> View<'a> {
        let shipper = &state.shippers[at];
        let forgotten =
            if self.has(Rule::ProofIsTheHead) { Relation::Forgotten } else { Relation::Same };
        View { data: &state.sites[shipper.site].data, shipper, forgotten }
    }

    /// The next step of each shipper that has one.
    pub(super) fn steps(&self, state: &State) -> Vec<(usize, Step)> {
        let all = (0..state.shippers.len()).filter_map(|at| Some((at, self.next(state, at)?)));
        let (timeouts, others): (Vec<_>, Vec<_>) =
            all.partition(|(_, step)| *step == Step::Timeout);
        if !others.is_empty() {
            return others;
        }
        let patience = |at: usize| succession::patience(&found(state), &self.view(state, at));
        let shortest = timeouts.iter().map(|(at, _)| patience(*at)).min();
        timeouts.into_iter().filter(|(at, _)| Some(patience(*at)) == shortest).collect()
    }

    fn next(&self, state: &State, at: usize) -> Option<Step> {
        let (shipper, log) = (&state.shippers[at], self.view(state, at));
        let status = state.sites[shipper.site].status;
        Some(match &shipper.phase {
            _ if status == Status::Down => return None,
            Phase::Looked { .. } if status != Status::Up && self.has(Rule::ReadIndexFirst) => {
                return None;
            }
            Phase::Looked { .. } => Step::Decide,
            Phase::Waits(seen) if *seen != found(state) => Step::Look,
            Phase::Waits(_) => Step::Timeout,
            Phase::Begins { closes, sealed, .. } if *sealed < closes.len() => Step::Seal,
            Phase::Begins { .. } => Step::Record,
            Phase::Idle => {
                let Some((own, index)) = shipper.attached else { return Some(Step::Look) };
                let history = &state.histories[own];
                let has_moved = history.is_sealed || history.data.len() != index;
                let is_closed = || !self.guesses && !state.register.open().contains(&&id(own));
                match log.has_unshipped() {
                    true if log.continues(index as u64) => Step::Append,
                    true => Step::Look,
                    false if self.has(Rule::IdleLooks) && (has_moved || is_closed()) => Step::Look,
                    false if history.oldest.is_none() && !has_moved && !history.is_deleted => {
                        Step::Snapshot
                    }
                    false => return None,
                }
            }
        })
    }

    pub(super) fn step(&self, state: &mut State, at: usize, step: Step) {
        let Shipper { site, attached, phase, .. } = state.shippers[at].clone();
        let data = state.sites[site].data.clone();
        state.shippers[at].phase = match (step, phase, attached) {
            (Step::Append, _, Some((own, index))) => {
                let history = &mut state.histories[own];
                if history.is_sealed || history.data.len() != index {
                    return state.shippers[at].phase = self.look(state, at, false);
                }
                history.data.extend(&data[index..]);
                attach(state, at, own, data.len());
                state.note_shipped(site, own);
                Phase::Idle
            }
            (Step::Snapshot, _, Some((own, _))) => {
                state.histories[own].oldest = Some(data.len());
                state.note_shipped(site, own);
                Phase::Idle
            }
            (Step::Look | Step::Timeout, ..) => self.look(state, at, step == Step::Timeout),
            (Step::Decide, Phase::Looked { found, number, has_waited }, _) => {
                self.decide(state, at, &found, number, has_waited)
            }
            (Step::Seal, Phase::Begins { closes, sealed, number }, _) => {
                let place = state.place(&closes[sealed].history);
                let history = &mut state.histories[place];
                match Some(head(&history.data)) == closes[sealed].head {
                    true => {
                        history.is_sealed = true;
                        Phase::Begins { closes, sealed: sealed + 1, number }
                    }
                    false => self.look(state, at, false),
                }
            }
            (Step::Record, Phase::Begins { closes, number, .. }, _) => {
                if number != state.register.next_number() && self.has(Rule::RecordsAreConditional) {
                    return state.shippers[at].phase = self.look(state, at, false);
                }
                let gap_after = self.guessed_parent(state, at);
                let (own, start) = (state.histories.len(), head(&data));
                let (cause, parent) = match state.sites[site].note.as_ref() {
                    Some(note) => (Cause::Restore, Some(note.parent.clone())),
                    None => (Cause::Founding, None),
                };
                let origin = Origin { cluster: 1, cause, parent, start };
                let begins = Some(Beginning { history: id(own), origin, restored_revision: None });
                state
                    .register
                    .records
                    .insert(state.register.next_number(), Some(Record { begins, closes }));
                let index = data.len();
                state.histories.push(History {
                    data,
                    oldest: None,
                    is_sealed: false,
                    gap_after,
                    is_deleted: false,
                });
                attach(state, at, own, index);
                Phase::Idle
            }
            other => unreachable!("{other:?}"),
        };
    }

    fn look(&self, state: &mut State, at: usize, has_waited: bool) -> Phase {
        let found = found(state);
        let log = self.view(state, at);
        let goes_on = |it: &&Found| !it.end.is_sealed && log.continues(it.end.head.entry.index);
        if let Some(best) = proven(&found, &log).filter(goes_on) {
            attach(state, at, state.place(&best.id), best.end.head.entry.index as usize);
            return Phase::Idle;
        }
        Phase::Looked { found, number: state.register.next_number(), has_waited }
    }

    fn decide(
        &self,
        state: &mut State,
        at: usize,
        found: &[Found],
        number: u64,
        has_waited: bool,
    ) -> Phase {
        let site = state.shippers[at].site;
        let mut note = state.sites[site].note.clone().filter(|_| self.has(Rule::RestoreCloses));
        if let Some(note) = note.as_mut().filter(|_| !self.has(Rule::OnlyUnmoved)) {
            note.open = found.iter().map(|it| (it.id.clone(), it.end.head.entry)).collect();
        }
        let member = Member {
            log: &self.view(state, at),
            has_peers: self.has_peer && site == 0,
            restored: note.as_ref(),
            leaves: None,
            has_waited: has_waited || !self.has(Rule::Waits),
        };
        let mut closes = match next_step(found, member) {
            succession::Step::Append(_) => return self.look(state, at, false),
            succession::Step::Begin(closes) => closes,
            succession::Step::Wait | succession::Step::WaitForWrite => {
                return Phase::Waits(found.to_vec());
            }
        };
        if closes.is_empty() && !self.has(Rule::ClosingNeedsProof) {
            let open = found.iter().filter(|it| !it.is_closed);
            let close = |it: &Found| Closure {
                history: it.id.clone(),
                by: Closer::Proof,
                head: Some(it.end.head),
            };
            closes = open.map(close).collect();
        }
        if self.guesses {
            closes.clear();
        }
        let sealed = if self.has(Rule::SealFirst) { 0 } else { closes.len() };
        Phase::Begins { closes, sealed, number }
    }
}

fn attach(state: &mut State, at: usize, history: usize, index: usize) {
    let shipper = &mut state.shippers[at];
    (shipper.attached, shipper.holds_after) = (Some((history, index)), index);
    state.sites[shipper.site].note = None;
}

fn found(state: &State) -> Vec<Found> {
    Vec::from_iter(state.register.histories().iter().zip(&state.histories).map(
        |(registered, history)| {
            let end = match registered.closure.and_then(|closure| closure.head) {
                Some(head) => End { head, is_sealed: true },
                None => End { head: head(&history.data), is_sealed: history.is_sealed },
            };
            let is_closed = registered.closure.is_some();
            Found { id: registered.id.clone(), has_own_cluster_id: true, is_closed, end }
        },
    ))
}
