//! Runs the checker on a model, and prints what it has visited.

use std::fmt::Debug;
use std::hash::Hash;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use stateright::{Checker, Expectation, HasDiscoveries, Model, Property};

/// Visits every state of `model`, and returns their number.
///
/// # Panics
/// If an `always` property is violated, or if no state has a `sometimes` property. The latter show
/// that the bounds leave room for the cases that the model is about.
pub fn holds<M>(case: &str, model: M) -> usize
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Hash + Debug + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq,
{
    let began = Instant::now();
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let until = HasDiscoveries::AnyFailures;
    let checker = model.checker().threads(threads).finish_when(until).spawn_bfs().join();
    let properties = checker.model().properties();
    for property in properties.iter().filter(|it| it.expectation != Expectation::Sometimes) {
        if let Some(path) = checker.discovery(property.name) {
            panic!("{case}: not `{}`, after {}", property.name, listed(&path.into_actions()));
        }
    }
    for property in properties.iter().filter(|it| it.expectation == Expectation::Sometimes) {
        assert!(checker.discovery(property.name).is_some(), "{case}: never `{}`", property.name);
    }
    let states = checker.unique_state_count();
    println!("{case}: no violation in {states} states, {:.0?}", began.elapsed());
    states
}

/// Returns a shortest path to a state of `model` that violates `property`.
///
/// # Panics
/// If there is none.
pub fn fails<M>(case: &str, model: M, property: &'static str) -> Vec<M::Action>
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Hash + Debug + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq,
{
    let first =
        FirstViolation { property: model.property(property), model, is_found: false.into() };
    // With one thread, the path is the same in each run.
    let checker = first.checker().spawn_bfs().join();
    let states = checker.unique_state_count();
    let Some(path) = checker.discovery(property) else {
        panic!("{case}: `{property}` holds in all {states} states")
    };
    let steps = path.into_actions();
    println!("{case}: not `{property}`, found among {states} states, after {}", listed(&steps));
    steps
}

/// `model` with only one property, which only the first state that violates it fails. The checker
/// works in blocks of states, and would report the last violation of a block.
struct FirstViolation<M: Model> {
    model: M,
    property: Property<M>,
    is_found: AtomicBool,
}

impl<M: Model> Model for FirstViolation<M> {
    type State = M::State;
    type Action = M::Action;

    fn init_states(&self) -> Vec<M::State> {
        self.model.init_states()
    }

    fn actions(&self, state: &M::State, actions: &mut Vec<M::Action>) {
        self.model.actions(state, actions);
    }

    fn next_state(&self, state: &M::State, action: M::Action) -> Option<M::State> {
        self.model.next_state(state, action)
    }

    fn within_boundary(&self, state: &M::State) -> bool {
        self.model.within_boundary(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(self.property.name, |first: &Self, state| {
            (first.property.condition)(&first.model, state) || first.is_found.swap(true, Relaxed)
        })]
    }
}

fn listed(steps: &[impl Debug]) -> String {
    let lines: String = steps.iter().map(|step| format!("\n    {step:?}")).collect();
    format!("{} steps:{lines}", steps.len())
}
