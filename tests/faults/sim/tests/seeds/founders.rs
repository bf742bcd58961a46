//! Scripted tests of a member that lists only itself as the initial cluster, and starts on an empty
//! data directory.

use quorate_sim::operator::founders::prepare;
use quorate_sim::operator::{Layout, Operator};
use tokio::time::sleep;

use super::{A_WHILE, operate};

/// Runs `steps` for the first member, which computes its old IDs, and for one that has joined.
fn with_old_and_new_ids(steps: impl AsyncFnOnce(&Operator, usize) + Copy + Send + 'static) {
    for at in [0, 1] {
        operate(Layout::Grown { spares: 0 }, prepare, async move |operator: &Operator| {
            operator.lose_directory_and_peers(at).await;
            steps(operator, at).await;
            operator.finish().await;
        });
    }
}

async fn restart_apart(operator: &Operator, at: usize) {
    operator.stop([at]);
    operator.found_apart(at).await;
}

#[test]
fn a_founder_that_its_peers_reach_never_serves() {
    with_old_and_new_ids(async |operator, at| {
        operator.start([at]);
        operator.assert_never_apart(at).await;
        operator.await_repair_of_founder(at).await;
    });
}

#[test]
fn a_founder_without_writes_is_repaired_also_after_a_restart() {
    with_old_and_new_ids(async |operator, at| {
        operator.world.isolate(at);
        operator.found_apart(at).await;
        restart_apart(operator, at).await;
        operator.world.network.heal();
        operator.await_repair_of_founder(at).await;
    });
}

#[test]
fn a_founder_with_writes_stops_for_good_and_keeps_them() {
    for restarts in [false, true] {
        with_old_and_new_ids(async move |operator, at| {
            operator.world.isolate(at);
            operator.found_apart(at).await;
            assert!(operator.put_apart(at).await);
            if restarts {
                restart_apart(operator, at).await;
            }
            operator.world.network.heal();
            operator.await_contested(at).await;
            operator.override_verdict(at, 2).await;
            operator.return_to_cluster(at).await;
        });
    }
}

#[test]
fn a_founder_that_is_forced_in_an_empty_directory_keeps_serving() {
    with_old_and_new_ids(async |operator, at| {
        operator.override_verdict(at, 1).await;
        operator.return_to_cluster(at).await;
    });
}

#[test]
fn a_member_that_may_not_found_waits_for_its_peers() {
    with_old_and_new_ids(async |operator, at| {
        operator.machine(at).config.allow_new_cluster = false;
        operator.world.isolate(at);
        operator.start([at]);
        operator.assert_never_apart(at).await;
        operator.world.network.heal();
        operator.await_repair_of_founder(at).await;
    });
}

/// Runs `steps` for a machine that names only itself, and whose URL its peers do not list.
fn after_a_removal(steps: impl AsyncFnOnce(&Operator, usize) + Copy + Send + 'static) {
    operate(Layout::Grown { spares: 0 }, prepare, async move |operator: &Operator| {
        operator.lose_directory_and_peers(1).await;
        operator.remove(1).await;
        steps(operator, 1).await;
    });
}

/// A peer that lists a learner may lag behind its promotion.
#[test]
fn a_member_that_was_wiped_before_it_published_itself_never_serves_alone() {
    for is_learner in [false, true] {
        after_a_removal(async move |operator, at| {
            operator.list_unpublished(at, is_learner).await;
            operator.start([at]);
            operator.assert_never_apart(at).await;
            operator.await_repair_of_founder(at).await;
        });
    }
}

#[test]
fn a_voter_that_was_wiped_before_it_published_itself_stops_when_its_peers_return() {
    after_a_removal(async |operator, at| {
        operator.list_unpublished(at, false).await;
        operator.world.isolate(at);
        operator.found_apart(at).await;
        assert!(operator.put_apart(at).await);
        operator.world.network.heal();
        operator.await_contested(at).await;
    });
}

#[test]
fn a_founder_whose_url_is_added_as_a_learner_keeps_serving() {
    after_a_removal(async |operator, at| {
        operator.found_apart(at).await;
        operator.list_unpublished(at, true).await;
        sleep(A_WHILE).await;
        assert_eq!(operator.revision_apart(at), Some(1), "it serves alone");
    });
}
