//! Ties the model to the product: takes a path of the model on real raft nodes, and compares the
//! two after each step.

mod cluster;
mod compare;
mod driver;
mod random;
mod wire;

use self::cluster::Cluster;
use self::compare::{Difference, compare, same};
use crate::log::LogModel;
use crate::log::state::State;
use crate::log::step::Step;

/// Returns the first difference, and the steps of `path` that lead to it.
pub fn replay(model: &LogModel, path: &[Step]) -> Result<(), (Difference, Vec<Step>)> {
    let mut state = State::founded(model);
    let mut cluster = Cluster::founded(&state);
    let steps = [&model.bounds.opening(), path].concat();
    for (at, step) in steps.iter().enumerate() {
        let answer = state.take(*step);
        let real_answer = cluster.take(*step, &state).as_ref().map(wire::message);
        let compared = compare(&state, &cluster).and_then(|()| same("answer", answer, real_answer));
        compared.map_err(|difference| (difference, steps[..=at].to_vec()))?;
    }
    Ok(())
}

/// # Panics
/// If real nodes do not follow `path`.
pub fn assert_follows(model: &LogModel, path: &[Step]) {
    if let Err((Difference { what, values }, steps)) = replay(model, path) {
        let steps: String = steps.iter().map(|step| format!("\n    {step:?}")).collect();
        panic!("{what}: {values}, after{steps}");
    }
}
