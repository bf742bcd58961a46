//! Tests that the hold keeps the cluster version down. The simulator has no etcd, so a cluster gets
//! its older version from a downgrade, which is cancelled while a member has the flag.

use std::time::Duration;

use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::downgrade_request::DowngradeAction;
use quorate_proto::etcdserverpb::maintenance_server::Maintenance as _;
use quorate_server::api::grpc::maintenance::Maintenance;
use quorate_sim::machine::Machine;
use quorate_sim::operator::{Layout, Operator};
use tokio::time::sleep;

use super::failover::{TICK, lead};
use super::operate;

/// The time between two checks of the versions by a leader.
const CHECK: Duration = Duration::from_secs(4);

fn first_holds(machine: &mut Machine) {
    machine.config.hold_cluster_version = machine.name == "m0";
}

/// Whether all running members have the cluster version `3.minor`.
fn has_version(operator: &Operator, minor: u32) -> bool {
    operator.world.running().into_iter().all(|at| {
        let members = operator.world.process(at).unwrap().access.member.now().members.clone();
        members.cluster_version.is_some_and(|version| version.minor == minor)
    })
}

async fn downgrade(operator: &Operator, action: DowngradeAction) {
    let request = pb::DowngradeRequest { action: action as i32, version: "3.6".into() };
    let call = operator.world.call(0, async |access| {
        Maintenance::new(access, "".into()).downgrade(tonic::Request::new(request)).await
    });
    call.await.expect("an answer");
}

async fn lower_version(operator: &Operator) {
    operator.until("the cluster has a version", || has_version(operator, 7)).await;
    downgrade(operator, DowngradeAction::Enable).await;
    operator.until("the version is lowered", || has_version(operator, 6)).await;
    // The downgrade of a single member may have ended by itself.
    if operator.world.process(0).unwrap().access.member.now().members.downgrade.is_some() {
        downgrade(operator, DowngradeAction::Cancel).await;
    }
}

async fn stays_held(operator: &Operator, when: &str) {
    sleep(2 * CHECK).await;
    assert!(has_version(operator, 6), "the cluster version has risen {when}");
}

/// Restarts a member with this value of the flag, or without the flag.
async fn restart(operator: &Operator, at: usize, flag: Option<bool>) {
    operator.stop([at]);
    {
        let mut machine = operator.machine(at);
        machine.config.hold_cluster_version = flag == Some(true);
        machine.config.is_hold_given = flag.is_some();
    }
    operator.start([at]);
    operator.await_serving([at]).await;
}

async fn rises_once_the_hold_is_ended(operator: &Operator) {
    restart(operator, 0, Some(false)).await;
    sleep(CHECK + TICK).await;
    assert!(has_version(operator, 7), "the cluster version does not rise");
}

#[test]
fn a_follower_holds_the_cluster_version_also_while_it_is_down() {
    operate(Layout::Founded(3), first_holds, async |operator| {
        lower_version(operator).await;
        lead(operator, 2).await;
        stays_held(operator, "under a leader without the flag").await;
        operator.stop([0]);
        stays_held(operator, "while its holder is down").await;
        restart(operator, 0, Some(true)).await;
        stays_held(operator, "at a restart").await;
        rises_once_the_hold_is_ended(operator).await;
    });
}

#[test]
fn a_single_member_holds_the_cluster_version_across_a_restart() {
    operate(Layout::Founded(1), first_holds, async |operator| {
        lower_version(operator).await;
        restart(operator, 0, Some(true)).await;
        stays_held(operator, "at a restart").await;
        rises_once_the_hold_is_ended(operator).await;
    });
}

#[test]
fn an_older_version_is_held_by_default_until_all_members_end_the_hold() {
    for size in [1, 3] {
        operate(Layout::Founded(size), first_holds, async move |operator| {
            lower_version(operator).await;
            // With this start's entry, every WAL records the end of the downgrade as committed.
            restart(operator, 0, Some(true)).await;
            for at in (0..size).rev() {
                restart(operator, at, None).await;
            }
            stays_held(operator, "without any flag").await;
            for at in 1..size {
                restart(operator, at, Some(false)).await;
                lead(operator, at).await;
                stays_held(operator, "before the last member has ended the hold").await;
            }
            rises_once_the_hold_is_ended(operator).await;
        });
    }
}

#[test]
fn the_default_neither_ends_a_downgrade_nor_holds_a_cancelled_one() {
    operate(
        Layout::Founded(3),
        |_| (),
        async |operator| {
            operator.until("the cluster has a version", || has_version(operator, 7)).await;
            downgrade(operator, DowngradeAction::Enable).await;
            operator.until("the version is lowered", || has_version(operator, 6)).await;
            restart(operator, 1, None).await;
            stays_held(operator, "during a downgrade").await;
            let now = operator.world.process(0).unwrap().access.member.now();
            assert!(now.members.downgrade.is_some(), "the downgrade has ended without any etcd");
            downgrade(operator, DowngradeAction::Cancel).await;
            sleep(CHECK + TICK).await;
            assert!(has_version(operator, 7), "the cluster version does not rise");
        },
    );
}
