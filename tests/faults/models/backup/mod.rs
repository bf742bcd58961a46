//! The histories of the continuous backup: who appends, who begins and closes, what a restore takes
//! without asking, and what retention deletes.
//!
//! There are two sites, of which one is production. The first can have two shippers, of which
//! either may be a deposed leader. An [`Event`] can come between any two steps of the shippers. The
//! decisions are those of `quorate_core::backup`, and the judge knows the true data of each site
//! and history.
//!
//! Left out: times, merges, damage, wrong answers of the store, and the size of the anchor. A look
//! at the store is atomic, IDs never collide, and the operator never closes the wrong history.

mod events;
mod former;
mod judge;
mod shipper;
#[cfg(test)]
mod tests;

use quorate_core::backup::layout::HistoryId;
use quorate_core::backup::records::Register;
use quorate_core::backup::succession::Restored;
use stateright::{Model, Property};

pub use self::events::Event;
use self::shipper::{Shipper, Step};

/// All entries that have led to a state, also before a restore. Each is unique.
type Data = Vec<u8>;

/// A rule of the protocol, which a test can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// A member looks again if another record has taken the next number.
    RecordsAreConditional,
    /// A forgotten head proves nothing.
    ProofIsTheHead,
    /// The proof outlasts an outage with a restart.
    Anchor,
    /// A member without a quorum begins no history.
    ReadIndexFirst,
    /// Without proof, a new history closes none.
    ClosingNeedsProof,
    /// A history is sealed before it is closed.
    SealFirst,
    /// A member without proof lets its peer go first.
    Waits,
    /// An idle member looks at the store too.
    IdleLooks,
    /// A restored cluster closes the histories of its note.
    RestoreCloses,
    /// It closes only those whose heads have not moved.
    OnlyUnmoved,
    /// Readers ask while several histories are open.
    ReadersAsk,
    /// Retention follows only proven links.
    ProvenLinks,
}

#[derive(Clone, Debug)]
pub struct Backups {
    pub rule_off: Option<Rule>,
    /// Whether shippers and readers guess how histories are related, as those of format 1 did.
    pub guesses: bool,
    pub has_peer: bool,
    pub events: Vec<Event>,
    /// The number of events in a run.
    pub depth: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct History {
    /// The state at the head.
    data: Data,
    /// The length of the oldest state that can be restored. `None` without a snapshot.
    oldest: Option<usize>,
    is_sealed: bool,
    /// The history that format 1 would name as the one before a gap.
    gap_after: Option<usize>,
    is_deleted: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Status {
    Down,
    WithoutQuorum,
    Up,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Site {
    status: Status,
    data: Data,
    note: Option<Restored>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct State {
    register: Register,
    histories: Vec<History>,
    sites: [Site; 2],
    shippers: Vec<Shipper>,
    /// A copy of the first site's disks.
    image: Data,
    entries: u8,
    events: u8,
    truth: judge::Truth,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    Event(Event),
    Step(usize, Step),
}

fn id(history: usize) -> HistoryId {
    HistoryId::new(0, history as u32)
}

impl State {
    fn place(&self, of: &HistoryId) -> usize {
        (0..self.histories.len()).find(|at| id(*at) == *of).expect("each history is known")
    }
}

impl Backups {
    fn has(&self, rule: Rule) -> bool {
        self.rule_off != Some(rule)
    }
}

impl Model for Backups {
    type State = State;
    type Action = Action;

    /// Production has shipped its first entry.
    fn init_states(&self) -> Vec<State> {
        let site = |status, data| Site { status, data, note: None };
        let sites = if self.has_peer { &[0, 1, 0][..] } else { &[0, 1] };
        let mut state = State {
            register: Register::default(),
            histories: Vec::new(),
            sites: [site(Status::Up, vec![0]), site(Status::Down, Vec::new())],
            shippers: sites.iter().map(|site| Shipper::new(*site, 0)).collect(),
            image: vec![0],
            entries: 1,
            events: 0,
            truth: judge::Truth::default(),
        };
        while let Some(&(shipper, step)) = self.steps(&state).first() {
            self.step(&mut state, shipper, step);
        }
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend(self.steps(state).into_iter().map(|(at, step)| Action::Step(at, step)));
        if state.events < self.depth {
            actions.extend(self.events.iter().copied().map(Action::Event));
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut state = state.clone();
        match action {
            Action::Event(event) => self.happen(&mut state, event)?,
            Action::Step(shipper, step) => self.step(&mut state, shipper, step),
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        judge::properties()
    }
}
