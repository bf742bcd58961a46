//! A model of a member whose `--initial-cluster` names only itself, and which starts on an empty
//! directory. It founds a cluster, unless it learns that it belongs to the cluster of a peer that
//! dials it. The product does this in `src/server/bootstrap/lone_founder.rs`.
//!
//! While no peer reaches it, it cannot know, and serves a second cluster. So it promises only to
//! stop for good once one has, and to keep what it has acknowledged. The peer's list need not show
//! that the member has run: it may have been wiped before it published its client URLs.

use quorate_core::cluster::membership::{MemberRecord, Membership};
use quorate_core::repair::trust::{Founder, Founding};
use quorate_core::types::{ClusterId, MemberId};
use stateright::{Model, Property};

use super::state::require;

pub const STOPS_FOR_GOOD: &str = "a founder that its cluster has claimed does not serve";
pub const KEEPS_WRITES: &str = "no write is overwritten";
pub const SERVES_ALONE: &str = "the addition of a learner stops no cluster that serves";
pub const FOUNDS_NOTHING: &str = "no cluster is founded against the flag";

const OWN: MemberId = MemberId(1);
const PEER: MemberId = MemberId(2);

/// A rule of the product.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// The founder examines a dial that has arrived before it begins to serve.
    AsksBeforeItServes,
    /// A founder with writes is not repaired.
    WritesAreKept,
    /// The founder stores that it was stopped.
    VerdictIsDurable,
    /// `--allow-new-cluster=false` prevents the founding.
    FlagIsObeyed,
    /// A list that has the founder only as a learner without client URLs does not stop it once it
    /// serves.
    NewLearnerIsSpared,
    /// A list that has the founder as a voter stops it, also without client URLs.
    VoterMayHaveRun,
    /// Any list that has the founder stops it while it is in quarantine.
    QuarantineIsStrict,
}

/// What the member has been in the peer's cluster.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Past {
    /// Nothing: that cluster has only added its URL, as a learner.
    Stranger,
    /// A voter that has not published its client URLs. The peer has yet to apply its promotion.
    JustPromoted,
    /// A voter that has not published its client URLs.
    Voter,
    /// A member that has published them.
    Published,
}

/// The model, with at most one rule off. It needs no bounds.
#[derive(Clone, Copy, Debug)]
pub struct LoneFounder {
    pub rule_off: Option<Rule>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Directory {
    Empty,
    Founded(Founding),
    /// It has a damage mark, and waits for a copy.
    Marked,
    /// It has the data of the peer's cluster.
    Repaired,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Process {
    Down,
    /// It waits for dials before its first vote.
    Quarantined,
    Serving,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct State {
    past: Past,
    allows_new_cluster: bool,
    directory: Directory,
    process: Process,
    /// Whether a dial has arrived that this process has not examined yet.
    has_dial: bool,
    has_writes: bool,
    /// Whether the member has had the chance to learn where it belongs. No decision reads it.
    could_know: bool,
    /// Whether the founder was stopped after its quarantine. No decision reads it.
    was_interrupted: bool,
}

impl State {
    /// Whether the founder has to stop if it examines a dial now. Once it serves, a peer that lags
    /// behind its promotion cannot tell it.
    fn is_told(&self) -> bool {
        match self.past {
            Past::Stranger => false,
            Past::JustPromoted => self.process == Process::Quarantined,
            Past::Voter | Past::Published => true,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    Start,
    Crash,
    Dial,
    ExamineDial,
    EndQuarantine,
    Write,
    Repair,
    PeerAppliesPromotion,
}

impl LoneFounder {
    fn follows(&self, rule: Rule) -> bool {
        self.rule_off != Some(rule)
    }

    fn start(&self, state: &mut State) -> Option<()> {
        require(state.process == Process::Down)?;
        if state.directory == Directory::Empty {
            require(state.allows_new_cluster || !self.follows(Rule::FlagIsObeyed))?;
            state.directory = Directory::Founded(Founding::Alone);
        }
        require(state.directory == Directory::Founded(Founding::Alone))?;
        // A founder that has voted has no quarantine.
        state.process = if state.has_writes { Process::Serving } else { Process::Quarantined };
        Some(())
    }

    fn crash(state: &mut State) -> Option<()> {
        (state.process, state.has_dial) = (Process::Down, false);
        Some(())
    }

    /// A member that may found nothing takes the dialler for a peer, and is repaired from it.
    fn dial(state: &mut State) -> Option<()> {
        match (state.directory, state.process) {
            (Directory::Empty, _) if state.past != Past::Stranger && !state.allows_new_cluster => {
                state.directory = Directory::Marked;
            }
            (_, Process::Down) => return None,
            _ => state.has_dial = true,
        }
        Some(())
    }

    /// The founder fetches the dialler's member list, and stops if that claims it.
    fn examine_dial(&self, state: &mut State) -> Option<()> {
        require(state.has_dial)?;
        state.has_dial = false;
        state.could_know |= state.is_told();
        if self.is_contested(state) {
            self.stop(state);
        }
        Some(())
    }

    fn stop(&self, state: &mut State) {
        state.was_interrupted |= state.process == Process::Serving;
        state.process = Process::Down;
        if !state.has_writes || !self.follows(Rule::WritesAreKept) {
            state.directory = Directory::Marked;
        } else if self.follows(Rule::VerdictIsDurable) {
            let verdict = Founding::Contested { cluster: ClusterId(2), peer: PEER };
            state.directory = Directory::Founded(verdict);
        }
    }

    fn end_quarantine(&self, state: &mut State) -> Option<()> {
        require(state.process == Process::Quarantined)?;
        state.could_know |= state.has_dial && state.is_told();
        if state.has_dial && self.follows(Rule::AsksBeforeItServes) {
            self.examine_dial(state)?;
        }
        if state.process == Process::Quarantined {
            state.process = Process::Serving;
        }
        Some(())
    }

    fn write(state: &mut State) -> Option<()> {
        require(state.process == Process::Serving)?;
        state.has_writes = true;
        Some(())
    }

    fn repair(state: &mut State) -> Option<()> {
        require(state.directory == Directory::Marked)?;
        state.directory = Directory::Repaired;
        Some(())
    }

    fn peer_applies_promotion(state: &mut State) -> Option<()> {
        require(state.past == Past::JustPromoted)?;
        state.past = Past::Voter;
        Some(())
    }

    /// The product's verdict on the list of the peer, which has the founder's URL under another ID.
    fn is_contested(&self, state: &State) -> bool {
        let record = |id: MemberId, url: &str, has_published: bool| MemberRecord {
            id: id.0,
            peer_urls: vec![url.to_owned()],
            client_urls: vec![url.to_owned(); usize::from(has_published)],
            ..MemberRecord::default()
        };
        let mut members = Membership::new(ClusterId(1), OWN, 1);
        members.restore([record(OWN, "own", true)], []);
        let is_learner = match state.past {
            Past::Stranger | Past::JustPromoted => self.follows(Rule::NewLearnerIsSpared),
            Past::Voter => !self.follows(Rule::VoterMayHaveRun),
            Past::Published => false,
        };
        let own = record(MemberId(7), "own", state.past == Past::Published);
        let list = [MemberRecord { is_learner, ..own }, record(PEER, "peer", true)];
        let is_quarantined =
            state.process == Process::Quarantined && self.follows(Rule::QuarantineIsStrict);
        let founder =
            Founder { founding: Some(Founding::Alone), members: &members, is_quarantined };
        founder.is_contested_by(PEER, &list, |member| member.peer_urls == ["own"])
    }
}

impl Model for LoneFounder {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let state = |past, allows_new_cluster| State {
            past,
            allows_new_cluster,
            directory: Directory::Empty,
            process: Process::Down,
            has_dial: false,
            has_writes: false,
            could_know: false,
            was_interrupted: false,
        };
        let pasts = [Past::Stranger, Past::JustPromoted, Past::Voter, Past::Published];
        pasts.into_iter().flat_map(|past| [state(past, true), state(past, false)]).collect()
    }

    fn actions(&self, _: &State, steps: &mut Vec<Step>) {
        use Step::*;
        steps.extend([Start, Crash, Dial, ExamineDial, EndQuarantine, Write, Repair]);
        steps.push(PeerAppliesPromotion);
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut next = *state;
        match step {
            Step::Start => self.start(&mut next),
            Step::Crash => Self::crash(&mut next),
            Step::Dial => Self::dial(&mut next),
            Step::ExamineDial => self.examine_dial(&mut next),
            Step::EndQuarantine => self.end_quarantine(&mut next),
            Step::Write => Self::write(&mut next),
            Step::Repair => Self::repair(&mut next),
            Step::PeerAppliesPromotion => Self::peer_applies_promotion(&mut next),
        }?;
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        use Directory::*;
        vec![
            Property::always(STOPS_FOR_GOOD, |_, it: &State| {
                !(it.could_know && it.process == Process::Serving)
            }),
            Property::always(KEEPS_WRITES, |_, it: &State| {
                !(it.has_writes && it.directory == Repaired)
            }),
            Property::always(SERVES_ALONE, |_, it: &State| {
                !(it.past == Past::Stranger && it.was_interrupted)
            }),
            Property::always(FOUNDS_NOTHING, |_, it: &State| {
                it.allows_new_cluster || !matches!(it.directory, Founded(_))
            }),
            Property::sometimes("a founder is repaired", |_, it: &State| {
                it.allows_new_cluster && it.directory == Repaired
            }),
            Property::sometimes("a founder is stopped with its writes", |_, it: &State| {
                matches!(it.directory, Founded(Founding::Contested { .. }))
            }),
        ]
    }
}
