//! Checks the model with all rules on and with each rule off, and replays it on real raft nodes.

mod cases;
mod large;
mod replay;
mod rules;

use super::{Bounds, LogModel};

fn holds(case: &str, bounds: Bounds) {
    crate::check::holds(&format!("log, {case}"), LogModel { bounds, off: None });
}
