//! Scripted failures of the preferred leader. Member 0 is preferred, and member 2 is a tie-breaker.

use std::time::Duration;

use quorate_sim::operator::priorities::{Failure, PROBATION, prepare};
use quorate_sim::operator::{Layout, Operator};
use tokio::time::sleep;

use super::operate;

const SECOND: Duration = Duration::from_secs(1);

fn with_priorities(steps: impl AsyncFnOnce(&Operator) + Copy + Send + 'static) {
    let prepare = |machine: &mut _| prepare(machine, [0, 1, 2]);
    operate(Layout::Founded(3), prepare, async move |operator: &Operator| {
        operator.until("the preferred member leads", || operator.leads(0)).await;
        sleep(SECOND).await;
        steps(operator).await;
    });
}

/// Member 0 must not lead for `time`, and has to lead soon after that.
async fn returns_after(operator: &Operator, time: Duration) {
    operator.assert_does_not_lead(0, time - SECOND).await;
    sleep(6 * SECOND).await;
    assert!(operator.leads(0));
}

#[test]
fn a_drained_member_stays_away_although_the_tie_breaker_hands_over() {
    with_priorities(async |operator| {
        operator.elect(2).await;
        sleep(SECOND).await;
        returns_after(operator, PROBATION - SECOND).await;
    });
}

#[test]
fn a_stalled_leader_hands_over_to_the_next_priority() {
    with_priorities(async |operator| {
        let term = || operator.world.process(1).unwrap().shared.term().0;
        let before = term();
        operator.fail(0, Failure::DiskStalled).await;
        assert!(operator.leads(1));
        assert_eq!(term(), before + 1);
    });
}

/// Only the leader sees that a follower's disk stalls.
#[test]
fn the_next_leader_knows_of_a_failure_that_it_has_not_seen() {
    with_priorities(async |operator| {
        operator.elect(1).await;
        sleep(40 * SECOND).await;
        operator.fail(0, Failure::DiskStalled).await;
        operator.elect(2).await;
        returns_after(operator, PROBATION).await;
    });
}

#[test]
fn a_member_that_has_restarted_vouches_for_nobody() {
    with_priorities(async |operator| {
        // Only the tie-breaker has the last entry, so it has to win.
        operator.stop([1]);
        operator.put(0, 1).await;
        operator.stop([0, 2]);
        operator.start([1, 2]);
        operator.until("the tie-breaker leads", || operator.leads(2)).await;
        operator.assert_does_not_lead(1, PROBATION - SECOND).await;
        operator.until("the next priority leads", || operator.leads(1)).await;
    });
}

#[test]
fn repeated_returns_back_off() {
    with_priorities(async |operator| {
        for minutes in [1, 2] {
            operator.fail(0, Failure::Killed).await;
            returns_after(operator, minutes * 60 * SECOND - SECOND).await;
        }
    });
}
