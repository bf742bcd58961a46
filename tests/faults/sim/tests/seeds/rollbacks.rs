//! One scripted run for each safety rule of `quorate utl accept-rollback`.

use quorate_core::repair::{DamageKind, Finding};
use quorate_server::repair::accept::AcceptError;
use quorate_sim::damage::inject;
use quorate_sim::damage::script::{A, B, C};
use quorate_sim::machine::Standing;
use quorate_sim::operator::{Image, Operator};
use quorate_storage::disk::Fault;
use tokio::time::sleep;

use super::{A_WHILE, operate_three};

/// Puts all members back. B and C have a later term than A, and have recorded writes of A that its
/// copy lacks.
async fn put_back(operator: &Operator) -> [Image; 3] {
    let oldest = operator.take_image(A);
    for at in [B, C] {
        operator.elect(at).await;
        operator.put(at, 3).await;
    }
    operator.await_ledgers(A).await;
    let images = [oldest, operator.take_image(B), operator.take_image(C)];
    operator.put_all_back(&images);
    images
}

#[test]
fn the_others_wait_for_the_accepted_copy_and_take_it() {
    operate_three(async |operator: &Operator| {
        put_back(operator).await;
        operator.accept(A).await;
        operator.give_way([B, C], A).await;
        operator.start([B, C]);
        sleep(A_WHILE).await;
        operator.finish().await;
    });
}

#[test]
fn a_copy_that_has_marked_itself_can_be_accepted() {
    operate_three(async |operator: &Operator| {
        put_back(operator).await;
        operator.start([A, B]);
        operator
            .until("A is marked", || operator.directory(A).marks().read().unwrap().is_some())
            .await;
        operator.stop([A, B]);
        operator.accept(A).await;
        operator.give_way([B, C], A).await;
        operator.finish().await;
    });
}

#[test]
fn reports_from_before_an_accepted_rollback_are_void() {
    operate_three(async |operator: &Operator| {
        put_back(operator).await;
        operator.accept(A).await;
        operator.give_way([B], A).await;
        operator.start([A, C]);
        sleep(A_WHILE).await;
        operator.finish().await;
    });
}

#[test]
fn a_forgotten_copy_gives_way_only_to_a_quorum() {
    operate_three(async |operator: &Operator| {
        put_back(operator).await;
        operator.accept(A).await;
        operator.start([A, B, C]);
        sleep(A_WHILE).await;
        for at in [B, C] {
            assert_eq!(
                operator.machine(at).damage.finding,
                None,
                "one copy has stopped a majority"
            );
        }
        assert!(!operator.serves(A), "one copy has replaced a majority");
        operator.stop([A, B, C]);
        operator.give_way([B], A).await;
        operator.finish().await;
    });
}

#[test]
fn a_forgotten_copy_does_not_vote() {
    operate_three(async |operator: &Operator| {
        put_back(operator).await;
        operator.accept(A).await;
        operator.give_way([B], A).await;
        operator.start([A, C]);
        sleep(A_WHILE).await;
        assert_eq!(operator.world.leader(), None, "a forgotten copy has voted");
        operator.finish().await;
    });
}

#[test]
fn power_may_be_lost_at_every_step_of_the_command() {
    operate_three(async |operator: &Operator| {
        let images = put_back(operator).await;
        for change in 0.. {
            operator.put_back(A, &images[A]);
            inject::disk(&operator.world, A).fail_from(change, Fault::Io);
            let is_done = operator.run_accept_rollback(A, A).await.is_ok();
            operator.put_back(A, &operator.take_image(A));
            operator.run_accept_rollback(A, A).await.unwrap();
            if is_done {
                assert!(change > 10, "only {change} steps");
                break;
            }
        }
        operator.accept(A).await;
        operator.give_way([B, C], A).await;
        operator.finish().await;
    });
}

#[test]
fn the_operator_may_name_another_copy_even_if_its_clock_is_behind() {
    operate_three(async |operator: &Operator| {
        put_back(operator).await;
        operator.run_accept_rollback(A, A).await.unwrap();
        operator.machine(B).set_clock(0);
        operator.accept(B).await;
        operator.give_way([A, C], B).await;
        operator.start([A, B]);
        operator.await_serving([A, B]).await;
        operator.finish().await;
    });
}

#[test]
fn a_second_rollback_to_the_same_copy_outranks_the_first() {
    operate_three(async |operator: &Operator| {
        let images = put_back(operator).await;
        // A repeated command must not run ahead of the clock.
        operator.run_accept_rollback(A, A).await.unwrap();
        operator.accept(A).await;
        operator.give_way([B, C], A).await;
        operator.finish().await;
        operator.stop([B, C]);
        operator.put_back(A, &images[A]);
        operator.accept(A).await;
        operator.give_way([B], A).await;
        operator.finish().await;
    });
}

/// Lets B and C go on from the copy of A, which does not learn of that. Stops all, and returns an
/// image of C from before the command, and one from after it.
async fn go_on_without_a(operator: &Operator) -> [Image; 2] {
    let [_, _, unmarked] = put_back(operator).await;
    operator.accept(A).await;
    operator.give_way([B, C], A).await;
    let (awaiting, id) = (operator.take_image(C), operator.machine(A).id.unwrap());
    operator.world.network.hold(id);
    operator.start([A, B]);
    operator.until("B has the copy", || operator.world.is_current(B)).await;
    operator.stop([A]);
    operator.start([C]);
    operator.put(B, 3).await;
    operator.world.network.release(id);
    operator.stop([B, C]);
    [unmarked, awaiting]
}

async fn check_that_c_waits(operator: &Operator) {
    operator.machine(C).set_standing(Standing::Awaiting);
    operator.start([A, C]);
    sleep(A_WHILE).await;
    assert!(!operator.world.is_current(C), "it has taken a copy without a barrier");
    operator.finish().await;
}

#[test]
fn a_copy_needs_a_barrier_once_a_peer_has_gone_on() {
    operate_three(async |operator: &Operator| {
        let [_, awaiting] = go_on_without_a(operator).await;
        operator.put_back(C, &awaiting);
        operator.world.network.cut(B, A);
        operator.start([B]);
        sleep(A_WHILE / 4).await;
        check_that_c_waits(operator).await;
    });
}

#[test]
fn a_second_rollback_needs_a_barrier_after_its_witness_has_stopped() {
    operate_three(async |operator: &Operator| {
        let [unmarked, _] = go_on_without_a(operator).await;
        let_b_stop_c(operator, &unmarked).await;
        check_that_c_waits(operator).await;
    });
}

#[test]
fn the_command_on_one_member_does_not_undo_its_finding() {
    operate_three(async |operator: &Operator| {
        let [unmarked, _] = go_on_without_a(operator).await;
        let_b_stop_c(operator, &unmarked).await;
        operator.give_way([C], A).await;
        check_that_c_waits(operator).await;
    });
}

/// Puts C back to `image`, and stops all members as soon as B has shown that to C.
async fn let_b_stop_c(operator: &Operator, image: &Image) {
    operator.put_back(C, image);
    operator.machine(C).set_standing(Standing::Former);
    operator.start([B, C]);
    operator.until("C is marked", || operator.directory(C).marks().read().unwrap().is_some()).await;
    operator.stop([B, C]);
}

#[test]
fn a_member_that_awaits_a_copy_remembers_a_peer_that_has_gone_on() {
    operate_three(async |operator: &Operator| {
        let [_, awaiting] = go_on_without_a(operator).await;
        operator.put_back(C, &awaiting);
        operator.machine(C).set_standing(Standing::Awaiting);
        operator.start([B, C]);
        sleep(A_WHILE / 4).await;
        operator.stop([B, C]);
        check_that_c_waits(operator).await;
    });
}

#[test]
fn a_copy_needs_a_barrier_once_its_receiver_has_gone_on() {
    operate_three(async |operator: &Operator| {
        go_on_without_a(operator).await;
        operator.give_way([C], A).await;
        check_that_c_waits(operator).await;
    });
}

#[test]
fn an_abandoned_acceptance_does_not_hide_that_its_member_has_gone_on() {
    operate_three(async |operator: &Operator| {
        go_on_without_a(operator).await;
        operator.run_accept_rollback(C, C).await.unwrap();
        operator.give_way([C], A).await;
        check_that_c_waits(operator).await;
    });
}

#[test]
fn an_old_log_does_not_vote_under_a_newer_lineage_file() {
    operate_three(async |operator: &Operator| {
        let images = put_back(operator).await;
        operator.accept(A).await;
        operator.give_way([C], A).await;
        // B has taken the accepted copy, and its old files were unpacked over it.
        operator.put_back(B, &images[B]);
        let saved = operator.directory(A).lineage_file().read().unwrap();
        operator.directory(B).lineage_file().write(&saved).unwrap();
        operator.machine(B).set_standing(Standing::Awaiting);
        operator.start([A, B]);
        sleep(A_WHILE).await;
        assert_eq!(operator.world.leader(), None, "an abandoned log has voted");
        operator.finish().await;
    });
}

#[test]
fn a_forgotten_copy_is_no_donor_for_the_accepted_one() {
    operate_three(async |operator: &Operator| {
        put_back(operator).await;
        operator.accept(A).await;
        operator.give_way([B], A).await;
        operator.start([A, B]);
        operator.put(B, 1).await;
        operator.stop([A, B]);
        inject::lose_engine(&operator.world, B);
        operator.start([B, C]);
        sleep(A_WHILE).await;
        assert_eq!(operator.machine(B).damage.repairs, 0, "it has taken a forgotten copy");
        operator.finish().await;
    });
}

#[test]
fn the_command_refuses_while_a_peer_runs() {
    operate_three(async |operator: &Operator| {
        operator.stop([A, B]);
        for at in [A, B] {
            let refused = operator.run_accept_rollback(at, A).await;
            assert!(matches!(refused, Err(AcceptError::PeerRuns { .. })), "{refused:?}");
        }
        operator.finish().await;
    });
}

#[test]
fn the_command_clears_no_checksum_finding() {
    operate_three(async |operator: &Operator| {
        put_back(operator).await;
        let finding = Finding::new(DamageKind::Wal, "a record has a wrong checksum");
        operator.directory(A).marks().record(&finding).unwrap();
        let refused = operator.run_accept_rollback(A, A).await;
        assert!(matches!(refused, Err(AcceptError::Damaged(_))), "{refused:?}");
        operator.accept(B).await;
        operator.give_way([A, C], B).await;
        assert_eq!(operator.directory(A).marks().read().unwrap(), Some(finding));
        operator.finish().await;
    });
}
