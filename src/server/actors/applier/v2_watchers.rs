//! Watchers and statistics of the v2 API. They are part of the state machine, so the applier
//! handles these messages.
//!
//! - in: `Watch`, `Unwatch`, `GetStats` from api/v2
//! - out: events to each watcher's [`WatchHandle`]

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use actix::prelude::*;
use quorate_core::v2::{self, BACKLOG_MAX, Delivery, Error, Event, Stats, Store, WatcherId};
use quorate_core::watch::window;
use quorate_telemetry::metrics::Metrics;
use rustc_hash::FxHashMap;
use tokio::sync::{mpsc, oneshot};

use crate::actors::answer;
use crate::actors::applier::Applier;
use crate::actors::watch::{NO_FLOW, spare};
use crate::scheduler::{Pool, Reservation};

/// An event and its memory reservation, shared by all its watchers.
type ChargedEvent = Arc<(Arc<Event>, Reservation)>;

/// An event that is queued for a client.
struct QueuedEvent {
    event: Weak<Event>,
    /// Keeps the event alive. `None` if the event does not fit into the watcher's memory window.
    /// Such an event survives only while it is in the store's history.
    _owner: Option<ChargedEvent>,
}

/// Starts a watch on a path.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Watch {
    pub watch: v2::Watch,
    pub reply: oneshot::Sender<Result<StartedWatch, Error>>,
}

/// Ends a watcher.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Unwatch(WatcherId);

/// Requests the statistics of this member's v2 store.
#[derive(Message)]
#[rtype(result = "()")]
pub struct GetStats {
    /// The number of successful gets since the last `GetStats`. Gets bypass the applier, so they
    /// are counted elsewhere.
    pub gets_succeeded: u64,
    pub gets_failed: u64,
    pub reply: oneshot::Sender<Stats>,
}

/// A watch that has begun.
pub struct StartedWatch {
    /// The v2 store's index when the watch began.
    pub index: u64,
    pub events: Events,
}

/// The source of a watch's events.
pub enum Events {
    /// A single event from the history, which completes the watch.
    Past(Arc<Event>),
    Live(WatchHandle),
}

/// The client's handle to a watcher. Dropping the handle cancels the watcher.
pub struct WatchHandle {
    id: WatcherId,
    events: mpsc::Receiver<QueuedEvent>,
    waiting: Arc<AtomicUsize>,
    applier: Addr<Applier>,
}

impl WatchHandle {
    /// Returns the next event, or `None` if the watcher has ended.
    pub async fn next(&mut self) -> Option<Arc<Event>> {
        let queued = self.events.recv().await?;
        let Some(event) = queued.event.upgrade() else {
            // The event was evicted. End the watch rather than leave a gap.
            self.events.close();
            while self.events.try_recv().is_ok() {}
            return None;
        };
        self.waiting.fetch_sub(bytes(&event), Ordering::Relaxed);
        Some(event)
    }
}

impl Drop for WatchHandle {
    fn drop(&mut self) {
        // Close first. The applier removes a watcher only if its channel is closed, because the ID
        // may have been reused.
        self.events.close();
        self.applier.do_send(Unwatch(self.id));
    }
}

/// The approximate memory that an event holds.
fn bytes(event: &Event) -> usize {
    let nodes = [Some(&event.node), event.prev_node.as_ref()].into_iter().flatten();
    nodes.map(|node| node.value.as_ref().map_or(0, |value| value.len())).sum()
}

struct Waiter {
    events: mpsc::Sender<QueuedEvent>,
    /// Bytes of the events that wait in the channel.
    waiting: Arc<AtomicUsize>,
}

/// The applier's sending side of each watcher's channel.
pub struct Waiters {
    by_id: FxHashMap<WatcherId, Waiter>,
    /// The number of expired nodes that the metrics have counted.
    expired: u64,
}

impl Waiters {
    /// Starts without watchers. `expired` is the store's current count of expired nodes.
    pub fn new(expired: u64) -> Self {
        Waiters { by_id: FxHashMap::default(), expired }
    }

    /// Sends new events to their watchers, and cancels the watchers whose clients are too far
    /// behind. A watcher may hold as much of `pool` as a v3 stream, and always at least one event.
    pub fn deliver(&mut self, store: &mut Store, pool: &Pool) {
        let expired = store.stats().expire_count;
        let before = std::mem::replace(&mut self.expired, expired);
        if expired > before {
            Metrics::global().store_expires.increment(expired - before);
        }
        let deliveries = store.take_deliveries();
        if deliveries.is_empty() {
            return;
        }
        let mut last: Option<ChargedEvent> = None;
        for Delivery { watcher, event, is_last } in deliveries {
            let Some(waiter) = self.by_id.get(&watcher) else { continue };
            let added = bytes(&event);
            let before = waiter.waiting.fetch_add(added, Ordering::Relaxed);
            let fits = |spare| before == 0 || before + added <= window(spare);
            last.take_if(|last| !Arc::ptr_eq(&last.0, &event));
            let charge = || Arc::new((event.clone(), pool.force(NO_FLOW, added)));
            let owner = fits(spare(pool)).then(|| last.get_or_insert_with(charge).clone());
            let queued = QueuedEvent { event: Arc::downgrade(&event), _owner: owner };
            // Compare with the largest possible window, so that cancellation does not depend on
            // other clients' memory use.
            if !fits(usize::MAX) || waiter.events.try_send(queued).is_err() {
                store.cancel(watcher);
                self.by_id.remove(&watcher);
            } else if is_last {
                self.by_id.remove(&watcher);
            }
        }
        self.show();
    }

    fn show(&self) {
        Metrics::global().store_watchers.set(self.by_id.len() as f64);
    }

    /// Ends all watchers. Their clients watch again, and get the missed events from the history.
    pub fn end(&mut self) {
        self.by_id.clear();
        self.show();
    }

    fn add(&mut self, id: WatcherId, applier: Addr<Applier>) -> WatchHandle {
        let (sender, events) = mpsc::channel(BACKLOG_MAX);
        let waiting = Arc::new(AtomicUsize::new(0));
        self.by_id.insert(id, Waiter { events: sender, waiting: waiting.clone() });
        self.show();
        WatchHandle { id, events, waiting, applier }
    }
}

impl Handler<Watch> for Applier {
    type Result = ();

    fn handle(&mut self, Watch { watch, reply }: Watch, ctx: &mut Self::Context) {
        Metrics::global().store_watch_requests.increment(1);
        let store = &mut self.machine.v2;
        let index = store.tree().index();
        let watching = store.watch(watch).map(|watching| {
            let events = match watching {
                v2::WatchStart::Past(event) => Events::Past(event),
                v2::WatchStart::Live(id) => Events::Live(self.v2.add(id, ctx.address())),
            };
            StartedWatch { index, events }
        });
        answer(reply, watching);
    }
}

impl Handler<Unwatch> for Applier {
    type Result = ();

    fn handle(&mut self, Unwatch(id): Unwatch, _: &mut Self::Context) {
        // Watcher IDs restart when a snapshot replaces the store, so `id` may now belong to a
        // different watcher.
        if self.v2.by_id.get(&id).is_some_and(|waiter| waiter.events.is_closed()) {
            self.v2.by_id.remove(&id);
            self.v2.show();
            self.machine.v2.cancel(id);
        }
    }
}

impl Handler<GetStats> for Applier {
    type Result = ();

    fn handle(&mut self, request: GetStats, _: &mut Self::Context) {
        self.machine.v2.count_gets(request.gets_succeeded, request.gets_failed);
        answer(request.reply, self.machine.v2.stats().clone());
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::command::{Command, V2Request};
    use quorate_core::v2::Path;

    use super::*;
    use crate::actors::test_support::{Rig, TIMEOUT, put};

    fn set(path: &str, value: &str) -> Command {
        Command::V2(V2Request {
            method: "PUT".to_owned(),
            path: path.to_owned().into(),
            value: value.to_owned().into(),
            ..V2Request::default()
        })
    }

    async fn watch(rig: &Rig, path: &str, since: u64) -> StartedWatch {
        let (reply, watching) = oneshot::channel();
        let watch = v2::Watch { path: Path::new(path), recursive: true, stream: true, since };
        rig.applier.do_send(Watch { watch, reply });
        watching.await.expect("the applier runs").expect("the history has it")
    }

    async fn next(live: &mut WatchHandle) -> Option<u64> {
        let next = tokio::time::timeout(TIMEOUT, live.next()).await;
        next.expect("in time").map(|event| event.index())
    }

    async fn watchers(rig: &Rig) -> u64 {
        let (reply, stats) = oneshot::channel();
        rig.applier.do_send(GetStats { gets_succeeded: 0, gets_failed: 0, reply });
        stats.await.expect("the applier runs").watchers
    }

    #[test]
    fn events_reach_a_watcher_until_it_is_too_far_behind() {
        actix::System::new().block_on(async {
            let dir = tempfile::tempdir().unwrap();
            let mut rig = Rig::start(dir.path(), false);
            rig.found();
            rig.applied().await;
            let begin = watch(&rig, "/1", 0).await;
            let (Events::Live(mut quick), Events::Live(mut slow)) =
                (begin.events, watch(&rig, "/1/a", 0).await.events)
            else {
                panic!("nothing has happened yet")
            };
            // The index is 3 after the entries for two members and the cluster version.
            assert_eq!((begin.index, watchers(&rig).await), (3, 2));
            for n in 0..=BACKLOG_MAX as u64 {
                rig.requests(vec![set("/1/a", "x"), put("k", "v")]);
                assert_eq!(next(&mut quick).await, Some(4 + n));
            }
            assert_eq!(watchers(&rig).await, 1);
            for n in 0..BACKLOG_MAX as u64 {
                assert_eq!(next(&mut slow).await, Some(4 + n));
            }
            assert_eq!(next(&mut slow).await, None);
            drop((quick, slow));
            assert_eq!(watchers(&rig).await, 0);
            let Events::Past(event) = watch(&rig, "/1/a", 5).await.events else {
                panic!("it has happened")
            };
            assert_eq!(event.index(), 5);
        });
    }

    #[test]
    fn a_full_pool_ends_a_watcher_only_behind_the_history() {
        actix::System::new().block_on(async {
            let dir = tempfile::tempdir().unwrap();
            let mut rig = Rig::start(dir.path(), false);
            rig.found();
            rig.applied().await;
            let Events::Live(mut live) = watch(&rig, "/1/a", 0).await.events else {
                panic!("nothing has happened yet")
            };
            let pool = rig.shared.scheduler.watch.clone();
            let stalled = pool.force(NO_FLOW, pool.capacity());
            let value = "x".repeat(window(0));
            rig.requests((0..3).map(|_| set("/1/a", &value)).collect());
            rig.applied().await;
            assert_eq!(pool.used(), stalled.bytes() + value.len());
            assert_eq!((next(&mut live).await, next(&mut live).await), (Some(4), Some(5)));
            rig.requests((0..2000).map(|_| set("/1/b", "x")).collect());
            // The last two engine batches each keep a version of the v2 history alive, so push them
            // out with newer batches.
            for _ in 0..3 {
                rig.requests(vec![set("/1/a", "x")]);
                rig.applied().await;
                let (reply, durable) = oneshot::channel();
                rig.applier.do_send(crate::actors::applier::Checkpoint(reply));
                durable.await.unwrap();
            }
            assert_eq!((next(&mut live).await, next(&mut live).await), (None, None));
        });
    }

    #[test]
    fn large_values_do_not_gather() {
        actix::System::new().block_on(async {
            let dir = tempfile::tempdir().unwrap();
            let mut rig = Rig::start(dir.path(), false);
            rig.found();
            rig.applied().await;
            let Events::Live(mut live) = watch(&rig, "/1/a", 0).await.events else {
                panic!("nothing has happened yet")
            };
            let pool = rig.shared.scheduler.watch.clone();
            let value = "x".repeat(window(usize::MAX) / 2 - 1);
            // The second event also holds the first value, in `prev_node`.
            rig.requests(vec![set("/1/a", &value), set("/1/a", &value)]);
            rig.applied().await;
            assert_eq!(pool.used(), value.len());
            assert_eq!((next(&mut live).await, next(&mut live).await), (Some(4), None));
            assert_eq!(pool.used(), 0);
        });
    }
}
