//! Bounds how long calls wait while a member or its links fail, as docs/failover.md lists it.

use std::time::Duration;

use quorate_sim::machine::Machine;
use quorate_sim::network::Weather;
use quorate_sim::operator::{Layout, Operator};
use tokio::time::{Instant, sleep};

use super::failover::{TICK, all_calls_succeed, grant, lead, renew};
use super::{A_WHILE, operate, operate_three};

const ELECTION: Duration = Duration::from_secs(1);
/// The time between two keep-alives of a lease with the shortest life.
const RENEWAL: Duration = Duration::from_millis(300);

fn term(operator: &Operator, at: usize) -> u64 {
    operator.world.process(at).expect("it runs").shared.term().0
}

/// Returns how long a put, a read and a keep-alive take on members 1 and 2. All have to succeed.
async fn time_of_calls(operator: &Operator, lease: i64) -> Duration {
    let asked = Instant::now();
    all_calls_succeed(operator, 1..3, lease).await;
    asked.elapsed()
}

/// Ways to fail member 0 that leave its connections open.
const SILENT_FAULTS: [fn(&Operator); 2] =
    [|operator| operator.world.stop(0, None, A_WHILE), |operator| operator.world.isolate(0)];

#[test]
fn calls_do_not_wait_for_a_follower_that_fails() {
    operate_three(async |operator| {
        lead(operator, 1).await;
        let (lease, before) = (grant(operator, 600).await, term(operator, 1));
        let kill: fn(&Operator) = |operator| operator.stop([0]);
        for fail in [kill; 3].into_iter().chain(SILENT_FAULTS) {
            fail(operator);
            let end = Instant::now() + A_WHILE;
            while Instant::now() < end {
                let took = time_of_calls(operator, lease).await;
                assert!(took < TICK, "the calls have waited for {took:?}");
                sleep(5 * TICK).await;
            }
            operator.finish().await;
        }
        assert_eq!(term(operator, 1), before, "a follower has caused an election");
    });
}

/// Member 0 leads, and then fails without closing its connections.
async fn lose_a_silent_leader(operator: &Operator) {
    let raft = operator.machine(0).config.raft.clone();
    let [heartbeat, election] = [raft.heartbeat_ms, raft.election_ms].map(Duration::from_millis);
    // Simulated members start at the same instant, so their timers would often split the vote.
    operator.stop([1, 2]);
    operator.start([1]);
    sleep(heartbeat / 2).await;
    operator.finish().await;
    let lease = grant(operator, 600).await;
    for fail in SILENT_FAULTS {
        lead(operator, 0).await;
        fail(operator);
        let took = time_of_calls(operator, lease).await;
        assert!(took <= 2 * election + heartbeat, "the calls have waited for {took:?}");
        assert!(operator.leads(1) || operator.leads(2));
        sleep(A_WHILE).await;
        operator.finish().await;
    }
}

#[test]
fn calls_wait_at_most_two_election_timeouts_for_a_silent_leader() {
    operate_three(lose_a_silent_leader);
    let halved = |machine: &mut Machine| {
        (machine.config.raft.heartbeat_ms, machine.config.raft.election_ms) = (50, 500);
    };
    operate(Layout::Founded(3), halved, lose_a_silent_leader);
}

#[test]
fn slow_links_depose_no_leader() {
    operate_three(async |operator| {
        lead(operator, 0).await;
        let (before, began) = (term(operator, 0), Instant::now());
        // Each message takes a random time up to this, so a round trip takes 400 ms on average.
        operator.world.network.set_weather(Weather { delay: 4 * TICK, ..Weather::FAIR });
        for at in operator.all() {
            operator.put(at, 8).await;
        }
        assert!(began.elapsed() > 8 * ELECTION, "the links are not slow: {:?}", began.elapsed());
        assert!(operator.leads(0) && operator.all().all(|at| term(operator, at) == before));
    });
}

/// Renews a lease on a member for some time. It must not end meanwhile.
async fn keep_alive(operator: &Operator, at: usize, lease: i64, time: Duration) {
    let end = Instant::now() + time;
    while Instant::now() < end {
        assert!(renew(operator, at, lease).await, "machine {at} has not renewed the lease");
        sleep(RENEWAL).await;
    }
}

#[test]
fn a_leader_whose_disk_hangs_is_replaced_and_no_call_waits_long_for_that() {
    const HANG: Duration = Duration::from_secs(8);
    operate_three(async |operator| {
        lead(operator, 0).await;
        let (long, of_leader, of_follower) =
            tokio::join!(grant(operator, 600), grant(operator, 2), grant(operator, 2));
        sleep(TICK).await;
        operator.world.stop(0, Some("wal"), HANG);
        let hung = Instant::now();
        let calls = async {
            while hung.elapsed() < HANG {
                let took = time_of_calls(operator, long).await;
                assert!(took <= 2 * TICK, "the calls have waited for {took:?}");
                sleep(TICK).await;
            }
        };
        let replacement = async {
            operator.until("another member leads", || operator.leads(1) || operator.leads(2)).await;
            assert!(hung.elapsed() <= ELECTION + 3 * TICK, "it has led for {:?}", hung.elapsed());
        };
        tokio::join!(
            calls,
            replacement,
            keep_alive(operator, 0, of_leader, HANG),
            keep_alive(operator, 1, of_follower, HANG),
        );
        operator.finish().await;
    });
}

#[test]
fn a_short_lease_that_a_follower_renews_outlives_the_leader() {
    operate_three(async |operator| {
        lead(operator, 0).await;
        let lease = grant(operator, 2).await;
        keep_alive(operator, 1, lease, 2 * A_WHILE).await;
        operator.stop([0]);
        keep_alive(operator, 1, lease, 2 * A_WHILE).await;
        operator.finish().await;
    });
}

#[test]
fn a_joining_member_waits_ten_seconds_for_each_silent_peer_and_not_for_a_dead_one() {
    operate(
        Layout::Grown { spares: 1 },
        |_| {},
        async |operator| {
            operator.add(3).await;
            let seconds_to_give_up = async || {
                let started = Instant::now();
                operator.await_refusal(3, "cannot fetch cluster info from peer urls").await;
                started.elapsed().as_secs()
            };
            operator.stop([0]);
            (1..3).for_each(|at| operator.world.stop(at, None, 10 * A_WHILE));
            assert_eq!(seconds_to_give_up().await, 20);
            operator.stop(1..3);
            assert_eq!(seconds_to_give_up().await, 0);
        },
    );
}
