//! One scripted run for each safety rule about restores and members of the pre-restore cluster.

use std::path::Path;

use quorate_sim::damage::inject;
use quorate_sim::damage::script::{A, B, C};
use quorate_sim::machine::{Loss, Machine, Standing, WAL_DIR};
use quorate_sim::network::Weather;
use quorate_sim::operator::{Layout, Operator, Snapshot};
use quorate_storage::disk::Disk;
use tokio::time::sleep;

use super::{A_WHILE, operate, operate_three};

const D: usize = 3;
const E: usize = 4;
const GROWN: Layout = Layout::Grown { spares: 0 };

/// Goes back to a snapshot. The former members have higher terms and longer logs than the restored
/// ones will, and have recorded each other's progress.
async fn go_back(operator: &Operator) -> Snapshot {
    let snapshot = operator.save(A).await;
    for at in [A, B, C, A, B, C] {
        operator.elect(at).await;
        operator.put(at, 10).await;
    }
    sleep(A_WHILE / 2).await;
    operator.go_back_to(&snapshot);
    snapshot
}

/// Stops all members, and lets some serve from a restore.
async fn restore<const N: usize>(operator: &Operator, places: [usize; N]) {
    let snapshot = go_back(operator).await;
    operator.stop(operator.all());
    operator.restore(places, &snapshot);
    operator.start(places);
    operator.await_serving(places).await;
    operator.put(A, 3).await;
}

/// Lets C campaign while A has no leader.
async fn meet_former_c(operator: &Operator) {
    operator.stop([A, B]);
    operator.start([A, C]);
    sleep(A_WHILE).await;
    operator.put_at_former_members();
    operator.start([B]);
    operator.put(A, 1).await;
    operator.join(C).await;
    operator.finish().await;
}

fn without_lineage(machine: &mut Machine) {
    machine.has_lineage = false;
}

fn without_ledgers(machine: &mut Machine) {
    machine.reports_progress = false;
}

#[test]
fn the_ledger_of_an_unlisted_peer_stops_no_member() {
    operate(Layout::Grown { spares: 1 }, without_lineage, async |operator: &Operator| {
        restore(operator, [A]).await;
        operator.join(D).await;
        operator.start([B, C]);
        sleep(A_WHILE).await;
        operator.put(A, 1).await;
    });
}

#[test]
fn an_unlisted_peer_is_no_donor_for_a_whole_wal() {
    operate(GROWN, without_lineage, async |operator: &Operator| {
        restore(operator, [A]).await;
        operator.stop([A]);
        operator.directory(A).lineage_file().write(&Default::default()).unwrap();
        inject::lose_engine(&operator.world, A);
        operator.start([B, C]);
        sleep(A_WHILE).await;
        operator.await_refusal(A, "it knows no other member").await;
    });
}

#[test]
fn a_sole_voter_follows_no_unlisted_leader() {
    let prepare =
        |machine: &mut Machine| (machine.has_lineage, machine.reports_progress) = (false, false);
    operate(GROWN, prepare, async |operator: &Operator| {
        restore(operator, [A]).await;
        // In its first run, a member without an identity may be a wiped founder.
        operator.stop([A]);
        operator.start([A, B, C]);
        sleep(A_WHILE).await;
        operator.put(A, 1).await;
    });
}

#[test]
fn a_member_restored_alone_starts_beside_its_former_peers() {
    operate(
        GROWN,
        |_| {},
        async |operator: &Operator| {
            operator.restore([A], &go_back(operator).await);
            operator.start([A]);
            operator.put(A, 1).await;
            operator.join(B).await;
            operator.join(C).await;
            operator.finish().await;
        },
    );
}

#[test]
fn members_are_restored_one_by_one_while_the_others_serve() {
    operate_three(async |operator: &Operator| {
        let snapshot = go_back(operator).await;
        for at in [A, B, C] {
            operator.restore([at], &snapshot);
            operator.start([at]);
            operator.put_at_former_members();
            sleep(A_WHILE).await;
        }
        operator.finish().await;
    });
}

#[test]
fn a_former_member_without_an_identity_is_refused() {
    operate(Layout::Founded(3), without_ledgers, async |operator: &Operator| {
        restore(operator, [A, B]).await;
        meet_former_c(operator).await;
    });
}

#[test]
fn a_member_of_another_restore_is_refused() {
    operate(Layout::Founded(3), without_ledgers, async |operator: &Operator| {
        restore(operator, [A, B, C]).await;
        restore(operator, [A, B]).await;
        meet_former_c(operator).await;
    });
}

#[test]
fn a_member_that_returns_with_its_directory_from_before_the_restore_is_refused() {
    operate(Layout::Founded(3), without_ledgers, async |operator: &Operator| {
        let snapshot = go_back(operator).await;
        let image = operator.take_image(C);
        operator.restore([A, B, C], &snapshot);
        operator.finish().await;
        operator.elect(C).await;
        operator.put(A, 3).await;
        operator.put_back(C, &image);
        operator.machine(C).set_standing(Standing::Former);
        operator.stop([A, B]);
        operator.start([A, C]);
        sleep(A_WHILE).await;
        inject::wipe(&operator.world, C);
        operator.finish().await;
    });
}

#[test]
fn an_identity_outlasts_purges_and_restarts() {
    operate_three(async |operator: &Operator| {
        restore(operator, [A, B]).await;
        while operator.directory(A).survey().is_restored {
            operator.put(A, 10).await;
        }
        meet_former_c(operator).await;
    });
}

#[test]
fn a_former_member_raises_no_alarm() {
    operate_three(async |operator: &Operator| {
        restore(operator, [A, B]).await;
        operator.start([C]);
        // Each periodic check has a turn.
        sleep(3 * A_WHILE).await;
        operator.put(A, 1).await;
    });
}

#[test]
fn a_former_member_is_no_donor() {
    operate_three(async |operator: &Operator| {
        restore(operator, [A, B]).await;
        operator.stop([A, B]);
        inject::lose_engine(&operator.world, B);
        operator.start([B, C]);
        sleep(A_WHILE).await;
        operator.start([A]);
        operator.put(B, 1).await;
    });
}

#[test]
fn a_removal_before_the_restore_stops_no_member() {
    operate_three(async |operator: &Operator| {
        let snapshot = operator.save(A).await;
        operator.remove(A).await;
        operator.go_back_to(&snapshot);
        operator.restore([A, B], &snapshot);
        // Only a message outside of the streams gets an answer.
        operator.world.network.set_weather(Weather { strayed: 500, ..Weather::FAIR });
        operator.start([A, B]);
        operator.await_serving([A, B]).await;
        operator.elect(A).await;
        sleep(A_WHILE).await;
        operator.put(A, 1).await;
    });
}

#[test]
fn a_peer_without_an_identity_is_admitted_if_it_has_joined() {
    operate_three(async |operator: &Operator| {
        operator.machine(B).has_lineage = false;
        operator.machine(C).has_lineage = false;
        restore(operator, [A, B]).await;
        operator.join(C).await;
        operator.stop([A, B, C]);
        operator.finish().await;
    });
}

/// Its word is a report from its ledger, or else a leader's commit index.
#[test]
fn a_peer_without_an_identity_stops_no_restored_member() {
    for prepare in [without_ledgers, |_: &mut Machine| {}] {
        operate(Layout::Founded(3), prepare, async |operator: &Operator| {
            operator.machine(B).has_lineage = false;
            operator.machine(C).has_lineage = false;
            restore(operator, [A, B, C]).await;
            operator.elect(B).await;
            let image = operator.take_image(A);
            operator.put(A, 5).await;
            sleep(A_WHILE).await;
            operator.put_back(A, &image);
            operator.machine(A).damage.loss = Some(Loss::RolledBack);
            operator.start([A]);
            sleep(A_WHILE).await;
            assert!(operator.world.process(A).is_some());
        });
    }
}

#[test]
fn a_joiner_adopts_the_identity() {
    operate_three(async |operator: &Operator| {
        restore(operator, [A, B]).await;
        operator.join(C).await;
        operator.finish().await;
    });
}

#[test]
fn a_joiner_ignores_a_member_with_the_wrong_backup() {
    operate(
        Layout::Founded(5),
        |_| {},
        async |operator: &Operator| {
            let (wrong, right) = (operator.save(A).await, operator.save(A).await);
            operator.go_back_to(&right);
            operator.restore([A], &wrong);
            operator.machine(A).set_standing(Standing::Former);
            operator.restore([B, C, D], &right);
            operator.start([A, B, C, D]);
            operator.await_serving([B, C, D]).await;
            operator.join(E).await;
        },
    );
}

#[test]
fn a_wiped_member_adopts_the_identity() {
    operate_three(async |operator: &Operator| {
        restore(operator, [A, B, C]).await;
        inject::wipe(&operator.world, C);
        operator.finish().await;
    });
}

#[test]
fn an_empty_founder_stays_out_of_a_restored_cluster() {
    operate_three(async |operator: &Operator| {
        restore(operator, [A, B]).await;
        // After a restart, they no longer tell their first revision.
        operator.stop([A, B]);
        operator.start([A, B]);
        operator.clear(C);
        operator.machine(C).damage.loss = Some(Loss::Wiped);
        operator.await_refusal(C, "was restored from a backup").await;
        operator.join(C).await;
        operator.finish().await;
    });
}

#[test]
fn an_old_wal_dir_does_not_undo_a_restore() {
    const OWN_DIR: &str = "/data/wal";
    let prepare = |machine: &mut Machine| machine.config.member.wal_dir = Some(OWN_DIR.into());
    operate(Layout::Founded(1), prepare, async |operator: &Operator| {
        let snapshot = operator.save(A).await;
        operator.put(A, 3).await;
        operator.go_back_to(&snapshot);
        operator.restore([A], &snapshot);
        operator.await_refusal(A, "would undo the restore").await;
        let disk = inject::disk(&operator.world, A);
        disk.remove_dir_all(Path::new(OWN_DIR)).unwrap();
        disk.rename(Path::new(WAL_DIR), Path::new(OWN_DIR)).unwrap();
        operator.finish().await;
    });
}
