//! Scripted leader changes. The simulator checks that no write is applied twice, and that no lease
//! ends early.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _};
use quorate_core::types::{LeaseId, MemberId};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::kv_server::Kv as _;
use quorate_proto::etcdserverpb::lease_server::Lease as _;
use quorate_server::access::Access;
use quorate_server::api::grpc::kv::Kv;
use quorate_server::api::grpc::lease::Lease;
use quorate_server::member::refusable;
use quorate_sim::links::{Lag, isolate_behind};
use quorate_sim::machine::Machine;
use quorate_sim::operator::{Layout, Operator};
use quorate_sim::users::User;
use quorate_sim::world::Failure;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep, sleep_until};

use super::disks::waits_for_its_disk;
use super::{A_WHILE, operate, operate_three};

pub(super) const TICK: Duration = Duration::from_millis(100);

fn id(operator: &Operator, at: usize) -> MemberId {
    operator.machine(at).id.expect("it has run")
}

/// Makes a member the leader, and waits until all know it.
pub(super) async fn lead(operator: &Operator, at: usize) {
    operator.elect(at).await;
    sleep(TICK).await;
}

/// Begins one put. The result is whether it was acknowledged.
pub(super) fn put(operator: &Operator, at: usize) -> JoinHandle<bool> {
    let mut client = operator.client();
    spawn_local(async move { client.put_at(at).await })
}

pub(super) async fn read(operator: &Operator, at: usize) -> Result<(), Failure> {
    let read = async |access: Arc<Access>| Ok(refusable(true, access.member.read_index()).await?);
    operator.world.call(at, read).await
}

pub(super) async fn grant(operator: &Operator, ttl: i64) -> i64 {
    let request = tonic::Request::new(pb::LeaseGrantRequest { ttl, id: 0 });
    let granted =
        operator.world.call(0, async move |access| Lease(access).lease_grant(request).await);
    granted.await.expect("a lease").into_inner().id
}

pub(super) async fn renew(operator: &Operator, at: usize, lease: i64) -> bool {
    let (world, asked) = (&operator.world, Instant::now());
    let renewed = world.call(at, async move |access| {
        refusable(true, access.member.keep_alive(LeaseId(lease))).await
    });
    let Ok(ttl @ 1..) = renewed.await else { return false };
    world.history.borrow_mut().lease_renewed(lease, ttl, asked);
    true
}

/// Makes a put, a read and a keep-alive on each of `places` at once. All have to succeed.
pub(super) async fn all_calls_succeed(
    operator: &Operator,
    places: impl Iterator<Item = usize>,
    lease: i64,
) {
    let calls = places.map(async |at| {
        let (put, read, renewed) =
            tokio::join!(put(operator, at), read(operator, at), renew(operator, at, lease));
        assert!(
            matches!((&put, &read, renewed), (Ok(true), Ok(()), true)),
            "{at}: {put:?} {read:?} {renewed}"
        );
    });
    join_all(calls).await;
}

#[test]
fn calls_ride_through_the_death_of_the_leader() {
    for size in [3, 5] {
        operate(
            Layout::Founded(size),
            |_| {},
            async |operator| {
                lead(operator, 0).await;
                let lease = grant(operator, 60).await;
                operator.stop([0]);
                let killed = Instant::now();
                all_calls_succeed(operator, operator.all().skip(1), lease).await;
                assert!(killed.elapsed() <= 3 * TICK, "{:?}", killed.elapsed());
                operator.finish().await;
            },
        );
    }
}

#[test]
fn calls_ride_through_a_frozen_leader_and_through_transfers() {
    operate_three(async |operator| {
        lead(operator, 0).await;
        let lease = grant(operator, 60).await;
        operator.world.stop(0, None, A_WHILE);
        all_calls_succeed(operator, operator.all(), lease).await;
        for to in [0, 1, 2] {
            tokio::join!(operator.elect(to), all_calls_succeed(operator, operator.all(), lease));
        }
        operator.finish().await;
    });
}

#[test]
fn a_leader_holds_plain_proposals_during_a_transfer() {
    operate(
        Layout::Founded(3),
        |machine| machine.announces = false,
        async |operator| {
            lead(operator, 0).await;
            operator.world.stop(1, None, 3 * TICK);
            let ((), own, forwarded) =
                tokio::join!(operator.elect(1), put(operator, 0), put(operator, 2));
            assert!(own.unwrap() && forwarded.unwrap());
        },
    );
}

/// The first attempt reaches its leader after that has lost the leadership, and won it back.
async fn delay_a_proposal_across_terms(operator: &Operator) {
    lead(operator, 0).await;
    operator.world.network.delay_proposals(10 * TICK);
    let put = put(operator, 2);
    sleep(TICK).await;
    operator.world.network.delay_proposals(Duration::ZERO);
    lead(operator, 1).await;
    lead(operator, 0).await;
    assert!(put.await.unwrap());
    sleep(A_WHILE).await;
    operator.finish().await;
}

#[test]
fn a_late_stamped_proposal_is_not_appended() {
    operate_three(delay_a_proposal_across_terms);
}

#[test]
fn a_plain_proposal_is_never_repeated() {
    operate(Layout::Founded(3), |machine| machine.announces = false, delay_a_proposal_across_terms);
}

/// A put commits, but its member hears of that only after a leader change and `more` writes.
/// Returns whether the put was acknowledged.
async fn miss_own_commit(operator: &Operator, more: usize) -> bool {
    lead(operator, 0).await;
    operator.world.network.lose_appends(Some(2));
    let put = put(operator, 2);
    sleep(TICK).await;
    lead(operator, 1).await;
    operator.put(1, more).await;
    sleep(5 * TICK).await;
    operator.world.network.lose_appends(None);
    operator.put(2, 1).await;
    let acknowledged = put.await.unwrap();
    operator.finish().await;
    acknowledged
}

#[test]
fn a_write_that_is_applied_together_with_the_next_term_is_not_repeated() {
    operate_three(async |operator| assert!(miss_own_commit(operator, 0).await));
}

#[test]
fn a_write_that_a_snapshot_hides_is_not_repeated() {
    operate_three(async |operator| assert!(!miss_own_commit(operator, 100).await));
}

/// How long the old leader goes on depends on the phase of its quorum check, so all are tried.
/// `then` gets the new leader and the lease.
async fn renew_at_a_deposed_leader(operator: &Operator, then: impl AsyncFn(usize, i64)) {
    for phase in 0..10 {
        lead(operator, 0).await;
        sleep(phase * TICK).await;
        let lease = grant(operator, 3).await;
        operator.world.isolate(0);
        operator.world.network.close_links(id(operator, 0));
        let renewing = async {
            while renew(operator, 0, lease).await {
                sleep(TICK / 4).await;
            }
        };
        let electing = async {
            operator.until("an election", || operator.leads(1) || operator.leads(2)).await;
            then(if operator.leads(1) { 1 } else { 2 }, lease).await;
        };
        tokio::join!(renewing, electing);
        let member = operator.world.process(1).unwrap().access.member.clone();
        operator.until("the lease ends", || !member.now().leases.contains(LeaseId(lease))).await;
        operator.finish().await;
    }
}

#[test]
fn no_lease_ends_early_after_a_fast_election() {
    operate_three(async |operator| renew_at_a_deposed_leader(operator, async |_, _| {}).await);
}

/// The answers that are still under way make the old leader believe in its quorum for 3 s more.
#[test]
fn no_lease_ends_early_after_late_answers() {
    operate_three(async |operator| {
        lead(operator, 0).await;
        let lease = grant(operator, 5).await;
        let lag = Lag::growing(30 * TICK, 60 * TICK);
        (1..3).for_each(|from| operator.world.network.slow_down(from, 0, lag));
        let cut_at = Instant::now() + 120 * TICK;
        let renewing = async {
            while renew(operator, 0, lease).await {
                sleep(TICK / 4).await;
            }
            assert!(Instant::now() >= cut_at, "the slow links alone have ended the renewals");
        };
        let cutting = async {
            sleep_until(cut_at).await;
            isolate_behind(&operator.world, 0);
        };
        tokio::join!(renewing, cutting);
        let member = operator.world.process(1).unwrap().access.member.clone();
        operator.until("the lease ends", || !member.now().leases.contains(LeaseId(lease))).await;
        operator.world.network.speed_up();
        operator.finish().await;
    });
}

/// If a stream read only a few keep-alives in each round, most of these leases would expire.
#[test]
fn all_keep_alives_of_a_stream_wait_for_the_same_round() {
    operate_three(async |operator| {
        lead(operator, 0).await;
        let lease = grant(operator, 60).await;
        let lag = Lag::growing(20 * TICK, 40 * TICK);
        (1..3).for_each(|from| operator.world.network.slow_down(from, 0, lag));
        sleep(60 * TICK).await;
        let access = operator.world.process(0).unwrap().access.clone();
        let requests = stream::iter((0..1000).map(|_| Ok(pb::LeaseKeepAliveRequest { id: lease })));
        let asked = Instant::now();
        let answers = Lease(access).keep_alives(tonic::Request::new(requests)).unwrap();
        let ttls: Vec<i64> = answers.map(|answer| answer.unwrap().ttl).collect().await;
        assert_eq!(ttls, [60; 1000]);
        assert!((5 * TICK..20 * TICK).contains(&asked.elapsed()), "{:?}", asked.elapsed());
        operator.world.network.speed_up();
        operator.finish().await;
    });
}

#[test]
fn no_lease_ends_early_if_a_transfer_follows_a_fast_election() {
    operate_three(async |operator| {
        renew_at_a_deposed_leader(operator, async |new, _| operator.elect(3 - new).await).await
    });
}

#[test]
fn no_lease_ends_early_if_both_leaders_renew_it() {
    operate_three(async |operator| {
        let once = async |new, lease| assert!(renew(operator, new, lease).await);
        renew_at_a_deposed_leader(operator, once).await;
    });
}

#[test]
fn the_revoke_of_a_deposed_leader_is_not_repeated() {
    operate_three(async |operator| {
        lead(operator, 0).await;
        let lease = grant(operator, 2).await;
        // The lease expires on the old leader, which still leads for a second after the cut.
        sleep(17 * TICK).await;
        operator.world.isolate(0);
        operator.world.network.close_links(id(operator, 0));
        for round in 0..8 {
            assert!(renew(operator, 1, lease).await);
            sleep(5 * TICK).await;
            if round == 3 {
                operator.world.network.heal();
            }
        }
    });
}

#[test]
fn an_isolated_member_refuses_only_what_it_has_not_proposed() {
    operate_three(async |operator| {
        lead(operator, 0).await;
        let lease = grant(operator, 60).await;
        // Member 2 hears nothing, but its proposal arrives.
        (0..2).for_each(|from| operator.world.network.cut(from, 2));
        let proposed = put(operator, 2);
        sleep(31 * TICK).await;
        let asked = Instant::now();
        assert!(!put(operator, 2).await.unwrap());
        assert!(read(operator, 2).await.is_err() && !renew(operator, 2, lease).await);
        assert!((TICK..2 * TICK).contains(&asked.elapsed()), "{:?}", asked.elapsed());
        assert_eq!(operator.world.history.borrow().refused.len(), 1, "refused writes");
        operator.world.network.heal();
        assert!(proposed.await.unwrap());
        operator.finish().await;
    });
}

/// Begins a put of a client that is not known to try another member.
fn unmarked_put(operator: &Operator, at: usize) -> JoinHandle<bool> {
    let mut client = operator.client();
    client.moves_on = false;
    spawn_local(async move { client.put_at(at).await })
}

/// Makes unmarked calls on member 2 once `fail` has struck, and requires that all succeed.
async fn calls_are_held(operator: &Operator, fail: impl Fn(), notices_after: Duration) {
    lead(operator, 0).await;
    let lease = LeaseId(grant(operator, 60).await);
    fail();
    operator.put(0, 1).await;
    sleep(notices_after).await;
    assert!(!operator.world.process(2).unwrap().shared.is_serving());
    let read = operator.world.call(2, async |access| Ok(access.member.read_index().await?));
    let renewal = operator.world.call(2, async move |access| access.member.keep_alive(lease).await);
    let recovery = async {
        sleep(20 * TICK).await;
        operator.world.network.heal();
    };
    let (put, read, renewal, ()) = tokio::join!(unmarked_put(operator, 2), read, renewal, recovery);
    assert!(
        matches!((&put, &read, &renewal), (Ok(true), Ok(()), Ok(60))),
        "{put:?} {read:?} {renewal:?}"
    );
    operator.finish().await;
}

#[test]
fn a_member_that_is_cut_off_holds_unmarked_calls_until_it_is_back() {
    operate_three(async |it| calls_are_held(it, || it.world.isolate(2), 31 * TICK).await);
}

#[test]
fn a_member_whose_disk_hangs_holds_unmarked_calls_until_it_is_back() {
    operate(Layout::Founded(3), waits_for_its_disk, async |operator| {
        let hang = || operator.world.stop(2, Some("wal"), 35 * TICK);
        calls_are_held(operator, hang, 15 * TICK).await;
    });
}

#[test]
fn without_fast_failover_a_hung_disk_refuses_no_marked_call() {
    let prepare = |machine: &mut Machine| {
        waits_for_its_disk(machine);
        machine.config.fast_failover = false;
    };
    operate(Layout::Founded(3), prepare, async |operator| {
        lead(operator, 0).await;
        operator.world.stop(2, Some("wal"), 35 * TICK);
        operator.put(0, 1).await;
        sleep(15 * TICK).await;
        assert!(put(operator, 2).await.unwrap());
    });
}

/// etcd's Go client gives a call 100 attempts, 25 ms apart.
#[test]
fn a_client_with_one_endpoint_does_not_run_out_of_attempts() {
    operate_three(async |operator| {
        operator.world.isolate(2);
        sleep(A_WHILE).await;
        let attempts = async {
            for _ in 0..100 {
                let request =
                    User::Anyone.asks(pb::RangeRequest { key: "k".into(), ..Default::default() });
                match operator.world.call(2, async |access| Kv(access).range(request).await).await {
                    Err(refusal) => assert!(refusal.is_refusal(), "{refusal:?}"),
                    Ok(_) => return true,
                }
                sleep(TICK / 4).await;
            }
            false
        };
        let recovery = async {
            sleep(Duration::from_secs(30)).await;
            operator.world.network.heal();
        };
        assert!(tokio::join!(attempts, recovery).0);
    });
}

#[test]
fn links_that_are_all_back_within_half_a_second_depose_no_leader() {
    operate_three(async |operator| {
        lead(operator, 0).await;
        let term = || operator.world.process(0).unwrap().shared.term();
        let before = term();
        for at in operator.all() {
            operator.world.isolate(at);
            operator.world.network.close_links(id(operator, at));
        }
        sleep(4 * TICK).await;
        // The followers find each other before they find the leader.
        operator.world.network.heal();
        operator.world.isolate(0);
        sleep(TICK * 3 / 2).await;
        operator.world.network.heal();
        sleep(A_WHILE).await;
        assert!(operator.leads(0) && term() == before);
    });
}

#[test]
fn a_tie_breaker_hands_over_and_the_preferred_member_leads_again_after_a_minute() {
    let prepare = |machine: &mut Machine| {
        machine.config.leader_priority = 1 - machine.name[1..].parse::<i64>().unwrap();
    };
    operate(Layout::Founded(3), prepare, async |operator| {
        operator.until("the preferred member leads", || operator.leads(0)).await;
        // Only the tie-breaker has the last entry, so it has to win.
        operator.world.network.lose_appends(Some(1));
        operator.put(0, 1).await;
        operator.stop([0]);
        operator.world.network.lose_appends(None);
        operator.until("the tie-breaker leads", || operator.leads(2)).await;
        sleep(A_WHILE).await;
        assert!(operator.leads(1));
        operator.start([0]);
        sleep(Duration::from_secs(55)).await;
        assert!(operator.leads(1));
        sleep(Duration::from_secs(10)).await;
        assert!(operator.leads(0));
    });
}
