//! The large bounds, with all rules on. `scripts/check-models log` runs them.

use super::cases::*;
use super::holds;
use crate::log::Change::{Promote, Remove};
use crate::log::{Bounds, Budget, Ids};

#[test]
#[ignore = "large bounds: scripts/check-models"]
fn a_torn_append_while_three_voters_grow_to_five() {
    let changes = &[Promote(3), Promote(4)];
    holds("torn growth to five", Bounds { learners: 2, changes, ..TORN_CHANGES });
}

#[test]
#[ignore = "large bounds: scripts/check-models"]
fn crashes_while_the_voters_change() {
    let budget = Budget { campaigns: 2, changes: 2, crashes: 2, ..NONE };
    let changes = &[Promote(1), Promote(2)];
    holds("growth from one", Bounds { voters: 1, learners: 2, changes, budget, ..QUIET });
    let budget = Budget { campaigns: 1, crashes: 1, ..budget };
    let changes = &[Remove(2), Remove(0)];
    holds("shrinking to one, delays", Bounds { changes, delayed: 1, budget, ..QUIET });
}

#[test]
#[ignore = "large bounds: scripts/check-models"]
fn lost_wals() {
    let one = Budget { campaigns: 2, lost_wals: 1, barriers: 1, ..NONE };
    holds("lost WAL, two elections, delays", Bounds { delayed: 1, budget: one, ..QUIET });
    let two = Budget { lost_wals: 2, barriers: 2, ..one };
    holds("two lost WALs", Bounds { budget: two, ..QUIET });
    let budget = Budget { campaigns: 1, ..two };
    holds("two lost WALs of five", Bounds { voters: 5, candidates: Ids::only(1), budget, ..QUIET });
}

#[test]
#[ignore = "large bounds: scripts/check-models"]
fn a_lost_wal_while_the_voters_change() {
    let budget = Budget { campaigns: 2, changes: 1, lost_wals: 1, barriers: 1, ..NONE };
    let (changes, faulty) = (&[Promote(3)], Ids::only(1));
    holds("lost WAL, growth to four", Bounds { learners: 1, changes, faulty, budget, ..QUIET });
}

#[test]
#[ignore = "large bounds: scripts/check-models"]
fn a_lost_engine_with_delays() {
    let budget = Budget { puts: 0, ..LOST_ENGINE.budget };
    holds("lost engine, delays", Bounds { delayed: 1, budget, ..QUIET });
}

#[test]
#[ignore = "large bounds: scripts/check-models"]
fn a_write_that_is_proposed_again() {
    let budget = HIDDEN_WRITE.budget;
    holds("hidden write, delays", Bounds { budget, ..DELAYED_WRITE });
    holds("reordered write", Bounds { delayed: 2, ..DELAYED_WRITE });
    let budget = Budget { campaigns: 2, ..budget };
    holds("hidden write, two elections", Bounds { budget, ..HIDDEN_WRITE });
}

#[test]
#[ignore = "large bounds: scripts/check-models"]
fn applying_ahead_across_an_election() {
    let budget = Budget { campaigns: 1, puts: 1, ..STALLED_DISK.budget };
    holds("stalled disk, election", Bounds { budget, ..STALLED_DISK });
}

#[test]
#[ignore = "large bounds: scripts/check-models"]
fn a_read_without_a_round() {
    let budget = Budget { campaigns: 2, puts: 0, ..READ.budget };
    holds("read, two elections", Bounds { budget, ..READ });
    let budget = Budget { campaigns: 1, changes: 1, ..budget };
    holds("read, removal", Bounds { changes: &[Remove(2)], budget, ..READ });
}
