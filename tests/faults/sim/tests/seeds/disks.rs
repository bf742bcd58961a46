//! Tests members that apply entries ahead of a slow or hung disk, and disks that fill up. The
//! simulator checks that no acknowledged write is lost, and that no healthy member is repaired.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::maintenance_server::Maintenance as _;
use quorate_server::api::grpc::maintenance::Maintenance;
use quorate_server::state::shared::Shared;
use quorate_sim::disks::{FULL, LOW, RESERVE, ROOMY, SHORT, is_ahead, set_free};
use quorate_sim::machine::{Machine, WAL_DIR};
use quorate_sim::operator::{Layout, Operator};
use quorate_storage::disk::{Disk as _, read_file};
use tokio::time::{Instant, sleep};

use super::failover::{TICK, lead, put, read};
use super::{A_WHILE, operate, operate_three};

const MINUTE: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

pub(super) fn waits_for_its_disk(machine: &mut Machine) {
    machine.config.apply_ahead_bytes = 0;
}

fn shared(operator: &Operator, at: usize) -> Arc<Shared> {
    operator.world.process(at).expect("it runs").shared.clone()
}

fn applied(operator: &Operator, at: usize) -> u64 {
    shared(operator, at).published.load().applied.0
}

async fn errors(operator: &Operator, at: usize) -> Vec<String> {
    let status = operator.world.call(at, async |access| {
        Maintenance::new(access, "".into()).status(tonic::Request::new(pb::StatusRequest {})).await
    });
    status.await.expect("a status").into_inner().errors
}

/// Lets member 0 lead, and the WAL of member 2 hang.
async fn hang(operator: &Operator, time: Duration) {
    lead(operator, 0).await;
    operator.world.stop(2, Some("wal"), time);
}

#[test]
fn a_follower_serves_while_its_disk_hangs() {
    operate_three(async |operator| {
        hang(operator, 2 * A_WHILE).await;
        for _ in 0..50 {
            let began = Instant::now();
            assert!(put(operator, 2).await.unwrap(), "a put is refused");
            read(operator, 2).await.expect("a read");
            assert!(began.elapsed() < TICK, "the calls have waited for the disk");
            sleep(TICK).await;
        }
        assert!(is_ahead(&operator.world, 2));
        operator.finish().await;
    });
}

/// A snapshot, a durable commit, a report to the peers and a save of the times all fall due.
#[test]
fn a_member_that_loses_power_ahead_of_its_wal_starts_without_a_repair() {
    operate_three(async |operator| {
        sleep(A_WHILE).await;
        hang(operator, MINUTE).await;
        let path = Path::new("/data/member").join(quorate_storage::times_file::REVISION_TIMES);
        let times = || read_file(&operator.machine(2).disk, &path).expect("saved times");
        let before = times();
        operator.put(2, 30).await;
        // This member writes its progress ledger when the others report.
        sleep(3 * A_WHILE).await;
        assert!(is_ahead(&operator.world, 2));
        assert!(times() == before, "the times of revisions are ahead of the WAL");
        operator.world.crash(2, true);
        operator.finish().await;
    });
}

#[test]
fn a_membership_change_waits_for_the_disk_and_ends_the_service() {
    operate(
        Layout::Grown { spares: 1 },
        |_| {},
        async |operator| {
            hang(operator, 3 * A_WHILE).await;
            operator.join(3).await;
            sleep(A_WHILE).await;
            let follower = shared(operator, 2);
            let members = follower.published.load().members.members().count();
            assert_eq!(members, 3, "a membership change is applied ahead of the WAL");
            assert!(!follower.is_serving(), "it serves, but cannot apply");
            operator.finish().await;
        },
    );
}

#[test]
fn a_term_that_is_not_synced_ends_the_service() {
    operate_three(async |operator| {
        hang(operator, 2 * A_WHILE).await;
        operator.put(2, 1).await;
        sleep(15 * TICK).await;
        assert!(shared(operator, 2).is_serving());
        lead(operator, 1).await;
        sleep(TICK).await;
        assert!(!shared(operator, 2).is_serving(), "it serves, but may send nothing");
        operator.finish().await;
    });
}

#[test]
fn a_member_that_hears_no_leader_ends_the_service_and_tells_where_its_wal_ends() {
    operate_three(async |operator| {
        hang(operator, MINUTE / 3).await;
        let synced = shared(operator, 2).synced().index;
        operator.put(2, 2).await;
        operator.world.isolate(2);
        sleep(20 * TICK).await;
        assert!(!shared(operator, 2).is_serving(), "it serves without a leader");
        sleep(REQUEST_TIMEOUT).await;
        assert_eq!(
            errors(operator, 2).await,
            [format!("the disk is stalled: the WAL ends at raft index {synced}")]
        );
        operator.finish().await;
    });
}

#[test]
fn a_lost_append_ends_the_service() {
    operate_three(async |operator| {
        hang(operator, 2 * A_WHILE).await;
        operator.put(2, 2).await;
        operator.world.network.cut(0, 2);
        operator.put(0, 1).await;
        sleep(TICK).await;
        operator.world.network.heal();
        operator.put(0, 1).await;
        sleep(20 * TICK).await;
        assert!(applied(operator, 2) < applied(operator, 0));
        assert!(!shared(operator, 2).is_serving(), "it serves, but gets no entries");
        operator.finish().await;
    });
}

/// The snapshot replaces applied entries that the WAL never gets.
#[test]
fn a_member_that_is_ahead_of_its_wal_takes_a_snapshot() {
    operate_three(async |operator| {
        hang(operator, 3 * A_WHILE).await;
        operator.put(2, 10).await;
        // Only the leader's messages are lost, so the term stays.
        operator.world.network.cut(0, 2);
        operator.put(0, 30).await;
        let before = applied(operator, 2);
        operator.world.network.heal();
        sleep(A_WHILE).await;
        operator.put(0, 3).await;
        assert_eq!(applied(operator, 2), before, "a snapshot is applied ahead of the WAL");
        operator.finish().await;
    });
}

/// Requires that member 2 stops applying, and serving, before it has applied `count` puts.
async fn stops_within(operator: &Operator, count: usize) {
    hang(operator, MINUTE / 2).await;
    operator.put(0, count).await;
    sleep(20 * TICK).await;
    assert!(is_ahead(&operator.world, 2));
    assert!(applied(operator, 2) < applied(operator, 0), "it applies without a bound");
    assert!(!shared(operator, 2).is_serving());
    operator.finish().await;
}

#[test]
fn a_member_applies_only_so_many_bytes_ahead() {
    let prepare = |machine: &mut Machine| machine.config.apply_ahead_bytes = 500;
    operate(Layout::Founded(3), prepare, async |operator| stops_within(operator, 20).await);
}

#[test]
fn the_overlay_keeps_its_bound_while_a_batch_waits_for_the_wal() {
    let prepare = |machine: &mut Machine| machine.config.storage.batch_limit = 2;
    operate(Layout::Founded(3), prepare, async |operator| stops_within(operator, 40).await);
}

/// Returns whether member 0 still leads after ten seconds of writes with a slow disk.
async fn leads_with_a_slow_disk(operator: &Operator) -> bool {
    lead(operator, 0).await;
    operator.world.slow_disk(0, 6 * TICK, 100 * TICK);
    for _ in 0..100 {
        operator.put(1, 1).await;
        sleep(TICK).await;
    }
    shared(operator, 0).is_leading()
}

#[test]
fn a_leader_leaves_a_slow_disk_only_if_it_has_to_wait_for_it() {
    operate_three(async |it| assert!(leads_with_a_slow_disk(it).await, "it has handed over"));
    operate(Layout::Founded(3), waits_for_its_disk, async |it| {
        assert!(!leads_with_a_slow_disk(it).await);
    });
}

fn is_alarmed(operator: &Operator) -> bool {
    shared(operator, 0).published.load().alarms.any(pb::AlarmType::Nospace)
}

#[test]
fn writes_stop_only_while_no_quorum_has_disk_space() {
    operate_three(async |operator| {
        set_free(&operator.world, 2, SHORT);
        sleep(A_WHILE).await;
        assert!(!is_alarmed(operator), "one short member stops the cluster");
        assert!(put(operator, 2).await.unwrap());

        set_free(&operator.world, 1, SHORT);
        sleep(2 * A_WHILE).await;
        assert!(is_alarmed(operator), "writes go on without a quorum that has room");
        let before = applied(operator, 0);
        for at in operator.all() {
            assert!(!put(operator, at).await.unwrap());
        }
        sleep(A_WHILE).await;
        assert_eq!(applied(operator, 0), before, "entries are added under the alarm");

        set_free(&operator.world, 1, ROOMY);
        operator.until("the alarm ends", || !is_alarmed(operator)).await;
        assert!(put(operator, 2).await.unwrap());
    });
}

#[test]
fn a_member_that_has_stopped_short_of_space_still_counts_as_short() {
    operate_three(async |operator| {
        lead(operator, 0).await;
        set_free(&operator.world, 2, SHORT);
        sleep(A_WHILE).await;
        operator.stop([2]);
        sleep(3 * A_WHILE).await;
        set_free(&operator.world, 1, RESERVE * 3 / 4);
        sleep(A_WHILE).await;
        assert!(is_alarmed(operator), "the last quorum is left to fill its disks");
        operator.finish().await;
    });
}

#[test]
fn the_last_quorum_stops_writes_before_one_of_its_disks_is_full() {
    operate_three(async |operator| {
        lead(operator, 0).await;
        operator.stop([2]);
        set_free(&operator.world, 1, RESERVE * 3 / 4);
        sleep(3 * A_WHILE).await;
        assert!(!is_alarmed(operator), "a restart beside a short member stops the writes");
        set_free(&operator.world, 1, RESERVE / 4);
        sleep(A_WHILE).await;
        assert!(is_alarmed(operator), "the member uses up its reserve");
        operator.finish().await;
    });
}

#[test]
fn the_disk_alarm_of_a_member_that_is_down_is_disarmed() {
    operate_three(async |operator| {
        lead(operator, 0).await;
        [1, 2].into_iter().for_each(|at| set_free(&operator.world, at, SHORT));
        sleep(A_WHILE).await;
        assert_eq!(shared(operator, 0).published.load().alarms.list(None).len(), 2);
        operator.stop([2]);
        sleep(A_WHILE).await;
        assert!(is_alarmed(operator));
        set_free(&operator.world, 1, ROOMY);
        sleep(A_WHILE).await;
        assert!(!is_alarmed(operator), "the alarm of the stopped member stays");
        operator.finish().await;
    });
}

#[test]
fn a_member_without_room_for_an_entry_waits_and_says_so() {
    operate_three(async |operator| {
        lead(operator, 0).await;
        set_free(&operator.world, 2, FULL);
        operator.put(0, 5).await;
        sleep(REQUEST_TIMEOUT + 10 * TICK).await;
        assert_eq!(
            errors(operator, 2).await,
            ["the disk is full: the storage engine cannot write"]
        );
        assert!(shared(operator, 2).measured().0 < applied(operator, 0));
        set_free(&operator.world, 2, ROOMY);
        sleep(A_WHILE).await;
        assert_eq!(shared(operator, 2).measured().0, applied(operator, 0));
        assert_eq!(errors(operator, 2).await, [""; 0]);
        operator.finish().await;
    });
}

#[test]
fn a_stall_forbids_a_removal_at_once_but_is_an_error_only_after_the_request_timeout() {
    let strict = |machine: &mut Machine| machine.config.cluster.strict_reconfig_check = true;
    operate(Layout::Founded(3), strict, async |operator| {
        sleep(2 * A_WHILE).await;
        hang(operator, MINUTE / 3).await;
        operator.put(0, 1).await;
        sleep(20 * TICK).await;
        let sound = shared(operator, 1).member_id;
        let removal =
            operator.world.call(0, async move |it| Ok(it.member.remove_member(sound).await?));
        assert!(removal.await.is_err(), "the removal has left one working disk");
        assert_eq!(errors(operator, 2).await, [""; 0]);
        sleep(REQUEST_TIMEOUT - 18 * TICK).await;
        assert_eq!(errors(operator, 2).await.len(), 1);
        operator.finish().await;
    });
}

#[test]
fn a_leader_that_cannot_apply_hands_over_unless_nobody_can() {
    for (stuck, leads) in [(1, false), (3, true)] {
        operate_three(async move |operator| {
            lead(operator, 0).await;
            (0..stuck).for_each(|at| operator.world.stop(at, Some("applier"), MINUTE / 6));
            drop(put(operator, 1));
            sleep(45 * TICK).await;
            assert_eq!(shared(operator, 0).is_leading(), leads, "{stuck} appliers hang");
            operator.finish().await;
        });
    }
}

#[test]
fn a_member_that_has_not_applied_the_end_of_an_alarm_refuses_no_write() {
    use pb::alarm_request::AlarmAction::{Activate, Deactivate};
    async fn alarm(operator: &Operator, action: pb::alarm_request::AlarmAction) {
        let alarm = pb::AlarmType::Nospace as i32;
        let request = pb::AlarmRequest { action: action as i32, member_id: 1, alarm };
        let call = operator.world.call(0, async move |access| {
            Maintenance::new(access, "".into()).alarm(tonic::Request::new(request)).await
        });
        call.await.expect("an answer");
    }
    operate_three(async |operator| {
        lead(operator, 0).await;
        alarm(operator, Activate).await;
        sleep(TICK).await;
        operator.world.stop(2, Some("applier"), 5 * TICK);
        alarm(operator, Deactivate).await;
        assert!(put(operator, 2).await.unwrap(), "a disarmed alarm refuses a write");
    });
}

/// Returns the number of WAL segments once the disk is short.
async fn segments_when_short(operator: &Operator) -> usize {
    set_free(&operator.world, 0, LOW);
    sleep(A_WHILE).await;
    operator.put(0, 60).await;
    set_free(&operator.world, 0, SHORT);
    sleep(A_WHILE).await;
    let names = operator.machine(0).disk.list(Path::new(WAL_DIR)).expect("a WAL");
    operator.world.crash(0, true);
    operator.finish().await;
    names.iter().filter(|name| name.ends_with(".wal")).count()
}

#[test]
fn a_low_disk_releases_the_wal_unless_all_segments_are_to_be_kept() {
    let keeps_five = |machine: &mut Machine| {
        (machine.config.raft.max_wals, machine.segment_bytes) = (5, 8 << 10)
    };
    operate(Layout::Founded(1), keeps_five, async |it| {
        assert!(segments_when_short(it).await == 1, "the WAL is kept");
    });
    let keeps_all = |machine: &mut Machine| {
        (machine.config.raft.max_wals, machine.segment_bytes) = (0, 8 << 10)
    };
    operate(Layout::Founded(1), keeps_all, async |it| {
        assert!(segments_when_short(it).await > 3, "--max-wals=0 is ignored");
    });
}
