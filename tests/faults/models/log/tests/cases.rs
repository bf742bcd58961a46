//! The small bounds, with all rules on. `rules.rs` finds its counterexamples within the same ones.

use super::holds;
use crate::log::Change::{Promote, Remove};
use crate::log::{Bounds, Budget, Ids, Reader};

pub const QUIET: Bounds = Bounds::QUIET;
pub const NONE: Budget = Budget::NONE;

/// The smallest cluster in which the majorities before and after two changes need not overlap.
pub const TORN_CHANGES: Bounds = Bounds {
    learners: 1,
    changes: &[Promote(3), Remove(1)],
    candidates: Ids::only(2),
    faulty: Ids::only(2),
    budget: Budget { campaigns: 1, puts: 1, changes: 2, crashes: 1, ..NONE },
    ..QUIET
};
pub const INTERRUPTED_FORCE: Bounds =
    Bounds { budget: Budget { campaigns: 1, puts: 1, forces: 1, ..NONE }, ..QUIET };
pub const LOST_WAL: Bounds =
    Bounds { budget: Budget { campaigns: 2, puts: 1, lost_wals: 1, barriers: 1, ..NONE }, ..QUIET };
pub const LOST_ENGINE: Bounds =
    Bounds { budget: Budget { campaigns: 2, puts: 1, lost_engines: 1, ..NONE }, ..QUIET };
pub const DELAYED_WRITE: Bounds =
    Bounds { write: true, delayed: 1, budget: Budget { campaigns: 1, ..NONE }, ..QUIET };
pub const HIDDEN_WRITE: Bounds =
    Bounds { write: true, budget: Budget { campaigns: 1, snapshots: 1, ..NONE }, ..QUIET };
pub const STALLED_DISK: Bounds =
    Bounds { stalled: 1, budget: Budget { puts: 2, snapshots: 1, crashes: 1, ..NONE }, ..QUIET };
pub const STALLED_CHANGE: Bounds = Bounds {
    stalled: 1,
    changes: &[Remove(2)],
    budget: Budget { campaigns: 1, changes: 1, crashes: 1, ..NONE },
    ..QUIET
};
pub const READ: Bounds = Bounds {
    reader: Reader::AsksAnyone,
    delayed: 1,
    budget: Budget { campaigns: 1, puts: 1, ..NONE },
    ..QUIET
};

#[test]
fn a_torn_append_during_two_changes() {
    holds("torn changes", TORN_CHANGES);
}

#[test]
fn an_interrupted_force() {
    holds("interrupted force", INTERRUPTED_FORCE);
}

#[test]
fn a_lost_wal() {
    holds("lost WAL", LOST_WAL);
    let budget = Budget { campaigns: 1, puts: 0, ..LOST_WAL.budget };
    holds("lost WAL, delays", Bounds { delayed: 1, budget, ..LOST_WAL });
}

#[test]
fn a_lost_engine() {
    holds("lost engine", LOST_ENGINE);
}

#[test]
fn a_write_that_is_proposed_again() {
    holds("delayed write", DELAYED_WRITE);
    holds("hidden write", HIDDEN_WRITE);
}

#[test]
fn applying_ahead_of_the_wal() {
    holds("stalled disk", STALLED_DISK);
    holds("stalled change", STALLED_CHANGE);
}

#[test]
fn a_read_without_a_round() {
    holds("read", READ);
}
