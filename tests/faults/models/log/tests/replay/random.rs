//! Replays random paths. Their bounds allow all kinds of faults at once, which is far more than the
//! checker could visit, so the properties are checked on the way too.

use std::collections::BTreeSet;

use seeded::Random;
use stateright::Model;

use super::assert_follows;
use crate::log::Change::{Promote, Remove};
use crate::log::network::{Fate, Request};
use crate::log::properties;
use crate::log::state::State;
use crate::log::step::Step;
use crate::log::{Bounds, Budget, LogModel, Reader};

const STEPS: usize = 80;

const THREE: Bounds = Bounds {
    delayed: 3,
    stalled: 2,
    write: true,
    reader: Reader::AsksAnyone,
    budget: Budget {
        campaigns: 3,
        puts: 2,
        changes: 3,
        snapshots: 3,
        crashes: 3,
        forces: 1,
        lost_wals: 1,
        barriers: 2,
        lost_engines: 1,
    },
    ..Bounds::QUIET
};

const CLUSTERS: [Bounds; 4] = [
    THREE,
    Bounds { learners: 2, changes: &[Promote(3), Promote(4)], ..THREE },
    Bounds { learners: 1, changes: &[Promote(3), Remove(0)], ..THREE },
    Bounds { changes: &[Remove(2), Remove(1)], ..THREE },
];

/// With equal chances, the faults would use up their budgets before anything is committed.
fn weight(step: &Step) -> u64 {
    match step {
        Step::Send(Request::Append { .. } | Request::Vote { .. }, Fate::Answered) => 60,
        Step::ProposeChange(..) | Step::ApplyChange(_) | Step::Repair { .. } => 60,
        Step::Send(Request::Barrier { .. }, _) | Step::Put(_) | Step::Tear { .. } => 15,
        Step::Send(Request::Append { .. } | Request::Vote { .. }, _) | Step::Unstall(_) => 10,
        Step::Campaign(_) | Step::Resume(..) | Step::Stall(_) => 5,
        Step::Send(Request::Write { .. } | Request::Snapshot { .. }, _) => 3,
        _ => 1,
    }
}

fn draw(steps: &[Step], random: &mut Random) -> Step {
    let mut left = random.below(steps.iter().map(weight).sum());
    let is_drawn = |step: &&Step| left.checked_sub(weight(step)).map(|rest| left = rest).is_none();
    *steps.iter().find(is_drawn).unwrap()
}

/// Returns a path, and calls `visit` with each state on it.
fn walk(
    model: &LogModel,
    random: &mut Random,
    mut visit: impl FnMut(&State, &[Step]),
) -> Vec<Step> {
    let (mut state, mut path) = (model.init_states().remove(0), Vec::new());
    for _ in 0..STEPS {
        let mut steps = Vec::new();
        model.actions(&state, &mut steps);
        if steps.is_empty() {
            break;
        }
        path.push(draw(&steps, random));
        state.take(path[path.len() - 1]);
        visit(&state, &path);
    }
    path
}

fn replay_random_paths(count: usize) {
    let mut random = Random::new(seeded::seed("MODEL_SEED"));
    let (safety, mut reached) = (properties::safety(), BTreeSet::new());
    for bounds in CLUSTERS.into_iter().cycle().take(count) {
        let (model, coverage) = (LogModel { bounds, off: None }, properties::coverage(&bounds));
        let path = walk(&model, &mut random, |state, path| {
            for property in &safety {
                assert!((property.condition)(&model, state), "not `{}`: {path:#?}", property.name);
            }
            let met = coverage.iter().filter(|it| (it.condition)(&model, state));
            reached.extend(met.map(|it| it.name));
        });
        assert_follows(&model, &path);
    }
    for property in properties::coverage(&CLUSTERS[1]) {
        assert!(reached.contains(property.name), "never `{}`", property.name);
    }
    println!("real nodes follow {count} random paths");
}

#[test]
fn real_nodes_follow_random_paths() {
    replay_random_paths(3000);
}

#[test]
#[ignore = "large bounds: scripts/check-models"]
fn real_nodes_follow_many_random_paths() {
    replay_random_paths(30_000);
}
