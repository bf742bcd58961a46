//! The properties. They compare true data, and know no records.

use stateright::Property;

use super::{Backups, Data, Event, History, State, Status};

pub const NOTHING_LOST: &str = "an unasked restore has all that production has shipped";
pub const IS_PRODUCTION: &str = "at rest, an unasked restore gives exactly the data of production";
pub const IS_BACKED_UP: &str = "at rest, each cluster with a quorum is backed up";
pub const ONLY_ANCESTORS: &str = "retention deletes only the past of what can be restored";
pub const LAST_STATE_STAYS: &str = "without a copy of disks, production's last state stays";
pub const NO_QUESTION: &str = "ordinary life causes no question";
pub const COMES_TO_REST: &str = "an event causes at most one history for each site";

#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub(super) struct Truth {
    pub production: usize,
    /// The newest state that production has made restorable.
    pub shipped: Data,
    pub is_unusual: bool,
    /// Whether two sites may have run on the same disks' past.
    has_fork: bool,
}

impl Truth {
    pub fn note(&mut self, event: Event) {
        use Event::*;
        let old_site_returns = event == Return(0) && self.production == 1;
        self.has_fork |= old_site_returns
            || event == DrillFromImage
            || event == Rollback && self.production == 1;
        self.is_unusual |= self.has_fork
            || matches!(event, OutageWithoutAnchor(_) | Rollback | Found | DrillFromRestore);
    }
}

impl History {
    /// Whether exactly this state can be restored.
    pub(super) fn has(&self, state: &[u8]) -> bool {
        self.oldest.is_some_and(|oldest| oldest <= state.len()) && self.data.starts_with(state)
    }
}

impl State {
    pub(super) fn note_shipped(&mut self, site: usize, history: usize) {
        let history = &self.histories[history];
        if site == self.truth.production && history.oldest.is_some() {
            self.truth.shipped.clone_from(&history.data);
        }
    }

    fn restorable(&self) -> impl Iterator<Item = &History> {
        self.histories.iter().filter(|history| history.oldest.is_some())
    }
}

fn unasked<'a>(model: &Backups, state: &'a State) -> Option<&'a Data> {
    model.unasked(state).map(|at| &state.histories[at].data)
}

/// Production's data, if it runs and no shipper has anything to do.
fn at_rest<'a>(model: &Backups, state: &'a State) -> Option<&'a Data> {
    let site = &state.sites[state.truth.production];
    (site.status == Status::Up && model.steps(state).is_empty()).then_some(&site.data)
}

pub(super) fn properties() -> Vec<Property<Backups>> {
    vec![
        Property::always(NOTHING_LOST, |model: &Backups, state: &State| {
            unasked(model, state).is_none_or(|data| data.starts_with(&state.truth.shipped))
        }),
        Property::always(IS_PRODUCTION, |model: &Backups, state: &State| {
            at_rest(model, state).zip(unasked(model, state)).is_none_or(|(live, data)| live == data)
        }),
        Property::always(IS_BACKED_UP, |model: &Backups, state: &State| {
            let mut running = state.sites.iter().filter(|site| site.status == Status::Up);
            !model.steps(state).is_empty()
                || running.all(|site| state.restorable().any(|it| it.data == site.data))
        }),
        Property::always(ONLY_ANCESTORS, |_, state: &State| {
            let mut deleted = state.histories.iter().filter(|history| history.is_deleted);
            deleted.all(|gone| state.restorable().any(|it| it.data.starts_with(&gone.data)))
        }),
        Property::always(LAST_STATE_STAYS, |_, state: &State| {
            let own = &state.sites[state.truth.production].data;
            // Production may have pruned that state itself, behind a later one.
            let has_own = |it: &History| {
                own.starts_with(&it.data) && it.data.starts_with(&state.truth.shipped)
            };
            state.truth.has_fork
                || state.restorable().any(|it| it.has(&state.truth.shipped) || has_own(it))
        }),
        Property::always(NO_QUESTION, |model: &Backups, state: &State| {
            state.truth.is_unusual
                || at_rest(model, state).is_none()
                || unasked(model, state).is_some()
        }),
        Property::always(COMES_TO_REST, |_, state: &State| {
            state.histories.len() <= 1 + 2 * usize::from(state.events)
        }),
        Property::sometimes("a second history begins", |_, state: &State| {
            state.histories.len() > 1
        }),
    ]
}
