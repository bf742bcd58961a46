//! Scripted races between the cleanup of an abandoned `Lock` call and a later call with the same
//! lease.

use std::time::Duration;

use quorate_sim::operator::Operator;
use tokio::time::sleep;

use super::{A_WHILE, operate_three};

const SECOND: Duration = Duration::from_secs(1);
const NO_LIMIT: Duration = Duration::from_secs(60);

/// Returns the lease of a client that holds the lock, and that of another. Member 0 leads.
async fn held(operator: &Operator) -> (i64, i64) {
    operator.elect(0).await;
    let holder = operator.grant_for_lock().await;
    operator.lock(0, holder, NO_LIMIT).await.expect("it is free");
    (holder, operator.grant_for_lock().await)
}

/// `fail` keeps member 2 from cleaning up for some seconds.
async fn repeat_an_abandoned_call(operator: &Operator, fail: impl Fn()) {
    let (holder, lease) = held(operator).await;
    let failing = async {
        sleep(SECOND).await;
        fail();
    };
    let (first, ()) = tokio::join!(operator.lock(2, lease, 4 * SECOND), failing);
    assert_eq!(first, None);
    operator.release_lock(holder).await;
    let key = operator.lock(1, lease, NO_LIMIT).await.expect("it is first in the queue");
    sleep(A_WHILE).await;
    operator.world.network.heal();
    sleep(3 * A_WHILE).await;
    assert!(operator.exists(&key).await, "the cleanup has deleted the holder's key");
}

#[test]
fn a_cleanup_after_a_partition_spares_the_key_of_a_later_call() {
    operate_three(async |operator| {
        repeat_an_abandoned_call(operator, || operator.world.isolate(2)).await;
    });
}

#[test]
fn a_cleanup_after_a_hung_disk_spares_the_key_of_a_later_call() {
    operate_three(async |operator| {
        let hang = || {
            operator.world.stop(2, Some("wal"), 10 * SECOND);
            // The member notices only under writes.
            let mut client = operator.client();
            tokio::task::spawn_local(async move { client.put_at(0).await });
        };
        repeat_an_abandoned_call(operator, hang).await;
    });
}

/// The abandoned call reaches the raft log after the call that wins.
#[test]
fn a_winner_claims_its_key_back_from_a_call_that_came_in_between() {
    operate_three(async |operator| {
        let (holder, lease) = held(operator).await;
        let stale = async {
            sleep(SECOND / 2).await;
            operator.lock(2, lease, 2 * SECOND).await
        };
        let handing_over = async {
            sleep(SECOND).await;
            operator.world.isolate(2);
            operator.release_lock(holder).await;
        };
        let (key, stale, ()) = tokio::join!(operator.lock(1, lease, NO_LIMIT), stale, handing_over);
        assert_eq!(stale, None);
        sleep(A_WHILE).await;
        operator.world.network.heal();
        sleep(3 * A_WHILE).await;
        assert!(operator.exists(&key.expect("it has won")).await);
    });
}

#[test]
fn a_call_that_is_abandoned_during_its_claim_leaves_no_key() {
    operate_three(async |operator| {
        let (_, lease) = held(operator).await;
        let second = async {
            sleep(SECOND / 2).await;
            // It finds the key after 0.2 s, and has claimed it after 0.4 s.
            operator.world.network.delay_proposals(SECOND / 5);
            operator.lock(1, lease, SECOND * 3 / 10).await
        };
        assert_eq!(tokio::join!(operator.lock(2, lease, 2 * SECOND), second), (None, None));
        sleep(SECOND).await;
        assert!(!operator.exists(&format!("lock/{lease:x}").into()).await, "the key is left");
    });
}

#[test]
fn the_key_of_calls_that_were_all_abandoned_is_deleted() {
    operate_three(async |operator| {
        let (_, lease) = held(operator).await;
        let second = async {
            sleep(SECOND / 2).await;
            operator.lock(1, lease, SECOND).await
        };
        assert_eq!(tokio::join!(operator.lock(2, lease, SECOND), second), (None, None));
        sleep(SECOND).await;
        assert!(!operator.exists(&format!("lock/{lease:x}").into()).await);
    });
}
