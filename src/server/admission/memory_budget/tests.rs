use std::pin::pin;

use futures_util::FutureExt;
use quorate_core::admission::Flow;
use tokio::time::timeout;

use super::account::{ENDS_GRACEFULLY, ENDS_NOW, STAYS};
use super::*;
use crate::admission::progress::Direction;

fn budget(bytes_max: usize, calls_max: usize) -> Arc<Budget> {
    Budget::new(bytes_max, calls_max, &Metrics::new())
}

fn end(account: &Account) -> u8 {
    account.end.load(Ordering::Acquire)
}

/// Advances the budget's clock by ten seconds.
fn later(budget: &mut Arc<Budget>) {
    let budget = Arc::get_mut(budget).expect("nobody else has it yet");
    budget.started -= Duration::from_secs(10);
}

#[test]
fn what_is_held_is_known_but_for_a_grain_and_is_let_go() {
    let budget = budget(1 << 30, 10);
    let account = budget.open(None, 1 << 20);
    let mut charge = account.hold(BYTES_GRAIN - 1);
    assert_eq!(budget.replies.get(), 0);
    charge.set(3 * BYTES_GRAIN);
    assert_eq!(budget.replies.get(), 3 * BYTES_GRAIN);
    let second = account.hold(5);
    charge.set(2 * BYTES_GRAIN);
    assert_eq!(account.held(), 2 * BYTES_GRAIN + 5);
    drop((charge, second));
    assert_eq!(account.held(), 0);
    drop(account);
    assert_eq!(budget.replies.get(), 0);
    assert!(budget.accounts.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn calls_wait_for_capacity_in_order_and_without_a_time_limit() {
    let budget = budget(16 << 20, 10);
    let [light, heavy, other] = [0; 3].map(|_| budget.open(None, 1));
    let (own, mut others) = (heavy.hold(1 << 20), other.hold(8 << 20));
    assert!(light.wait_for_capacity().now_or_never().is_some());
    let mut first = pin!(heavy.wait_for_capacity());
    assert!(timeout(Duration::from_secs(600), &mut first).await.is_err());
    others.set(0);
    let mut second = pin!(heavy.wait_for_capacity());
    assert!(second.as_mut().now_or_never().is_none());
    assert!(first.now_or_never().is_some());
    others.set(8 << 20);
    assert!(second.as_mut().now_or_never().is_none());
    drop(own);
    assert!(second.now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_connection_ends_only_if_it_stalls_and_another_waits_for_its_memory() {
    let pool = Pool::new("replies", "replies", 100);
    let budget = Budget::with_pools(1 << 30, 10, vec![pool.clone()], 0, &Metrics::new());
    let [stalled, queued, harmless, other] = [0; 4].map(|_| budget.open(None, 1));
    let flow = |account: &Account| Flow { user: 7, connection: account.id() };
    let _held = [pool.force(flow(&stalled), 10), pool.force(flow(&queued), 90)];
    let _unread = [&stalled, &harmless].map(|it| it.progress.await_client(Direction::Response));
    let ends =
        async |account: &Account| timeout(Duration::from_secs(60), account.ended()).await.is_ok();

    let mut own = pin!(pool.reserve(flow(&stalled), 1));
    assert!(own.as_mut().now_or_never().is_none());
    assert!(!ends(&stalled).await);
    let mut others = pin!(pool.reserve(flow(&other), 1));
    assert!(others.as_mut().now_or_never().is_none());
    assert!(!ends(&queued).await && !ends(&harmless).await);
    assert!(ends(&stalled).await);
}

/// Simulates a client that sends 20 KB a second. Returns whether its connection is closed within
/// `seconds`.
async fn ends_while_slow(account: &Account, seconds: u64) -> bool {
    let _wait = account.progress.await_client(Direction::Request);
    let sending = async {
        for _ in 0..seconds {
            account.progress.note_received(20_000);
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        _ = account.ended() => true,
        () = sending => false,
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_client_is_passed_within_seconds_and_ends_only_if_the_overdraft_is_full() {
    const LONG: usize = 1 << 20;
    let budget = Budget::with_pools(2 * LONG, 10, Vec::new(), LONG / 2, &Metrics::new());
    let [first, second, third] = [0; 3].map(|_| budget.open(None, 1));
    let reserve = |account: &Arc<Account>| Box::pin(account.clone().reserve_request(LONG));
    let overdrawn = reserve(&first).await;
    let mut waiting = reserve(&second);
    assert!(waiting.as_mut().now_or_never().is_none());
    assert!(!ends_while_slow(&first, 3).await);
    let _admitted = waiting.now_or_never().expect("the first has made way");
    assert!(!ends_while_slow(&second, 60).await, "nobody waits");

    let mut waiting = reserve(&third);
    assert!(waiting.as_mut().now_or_never().is_none());
    assert!(!ends_while_slow(&second, 2).await && ends_while_slow(&second, 3).await);
    assert!(!ends_while_slow(&first, 60).await, "it takes no capacity");
    drop(overdrawn);
    assert_eq!(budget.long_requests.overdraft(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_stalled_client_gives_up_its_overdraft_for_a_waiter_in_another_pool() {
    let [sorts, lists] = [(); 2].map(|()| Pool::new("replies", "replies", 100));
    let budget =
        Budget::with_pools(1 << 30, 10, vec![sorts.clone(), lists.clone()], 50, &Metrics::new());
    let [stalled, slow, other] = [0; 3].map(|_| budget.open(None, 1));
    let flow = |account: &Account| Flow { user: 7, connection: account.id() };
    let _held = [sorts.force(flow(&stalled), 100), lists.force(flow(&slow), 100)];
    sorts.move_to_overdraft(stalled.id());
    let _wait = stalled.progress.await_client(Direction::Response);
    let ends = || tokio::time::timeout(Duration::from_secs(60), stalled.ended());
    assert!(ends().await.is_err(), "nobody waits");

    let mut waiting = Box::pin(lists.reserve(flow(&other), 1));
    assert!(waiting.as_mut().now_or_never().is_none());
    assert!(ends().await.is_ok());
}

#[test]
fn too_many_calls_are_refused_unless_one_connection_is_to_blame() {
    let budget = budget(1 << 30, CALLS_BLAMED);
    let accounts: Vec<_> = (0..CALLS_BLAMED / CALLS_GRAIN).map(|_| budget.open(None, 1)).collect();
    let open = |account: &Arc<Account>, count: usize| {
        (0..count).map(|_| account.call()).collect::<Option<Vec<_>>>()
    };
    let calls: Vec<_> =
        accounts.iter().map(|account| open(account, CALLS_GRAIN).expect("room")).collect();
    std::thread::sleep(2 * RELIEF_INTERVAL);
    assert!(accounts[0].call().is_none(), "all have as many: nobody is to blame");
    drop(calls);
    let greedy = open(&accounts[1], CALLS_BLAMED).expect("there is room again");
    std::thread::sleep(2 * RELIEF_INTERVAL);
    assert!(accounts[0].call().is_some());
    assert_eq!((end(&accounts[0]), end(&accounts[1])), (STAYS, ENDS_NOW));
    drop(greedy);
}

#[test]
fn the_longest_silent_makes_room_before_the_longest_idle() {
    let mut budget = budget(1 << 30, 10);
    later(&mut budget);
    let [busy, idle, silent, new] = [0; 4].map(|_| budget.open(None, 1));
    let call = busy.call().expect("there is room");
    drop(idle.call());
    for (account, age) in [(&busy, 9000), (&idle, 8000), (&silent, 2000), (&new, 10)] {
        account.used_at.store(budget.now() - age, Ordering::Relaxed);
    }
    budget.make_room();
    assert_eq!([&busy, &idle, &silent, &new].map(|a| end(a)), [STAYS, STAYS, ENDS_NOW, STAYS]);
    budget.make_room();
    assert_eq!(end(&idle), ENDS_GRACEFULLY);
    budget.make_room();
    assert_eq!([&busy, &new].map(|a| end(a)), [STAYS, STAYS]);
    drop(call);
}

#[test]
fn ages_are_spread_by_a_tenth() {
    let budget = budget(1 << 30, 10);
    let ages: Vec<_> =
        (0..100).map(|_| budget.open(None, 1).spread(Duration::from_secs(100)).as_secs()).collect();
    assert!(ages.iter().all(|age| (90..=110).contains(age)), "{ages:?}");
    assert!(ages.iter().any(|age| *age < 95) && ages.iter().any(|age| *age > 105), "{ages:?}");
}
