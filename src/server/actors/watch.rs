//! The actor of the watch hub: receives events, and sends responses to the streams that match.
//!
//! in:  `Events` from actors/applier/mod.rs, while there are streams; `Open`, `StreamRequest`, `Delivered`, `Close` from
//!      member/watch.rs
//! out: responses into each stream's own channel, whose depth the hub's credits bound

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use actix::prelude::*;
use failpoint::failpoint;
use quorate_proto::etcdserverpb::WatchRequest;
use rustc_hash::FxHashMap;
use tokio::sync::{mpsc, oneshot};

use crate::actors::exit::Exit;
use crate::actors::shared::{Shared, SharedHistory};
use crate::core::event::{Event, HistoryError};
use crate::core::watch::{CancelReason, Hub, Response, StreamId};
use crate::metrics::Metrics;

/// Changes just applied: whole main revisions, in order, up to `revision`.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Events {
    pub revision: i64,
    /// `None` if the hub is too far behind. Then watchers read the changes from history.
    pub events: Option<Vec<Event>>,
    /// A compaction at this revision took effect among them.
    pub compacted: Option<i64>,
    /// The bytes of the events, as the [`Backlog`] counts them.
    pub bytes: usize,
}

/// Bytes of changes that may wait for the hub. If a store changes faster than its watchers are served, the changes must
/// not fill the memory: they are in the engine anyway.
const BACKLOG_BYTES: usize = 64 << 20;

/// The bytes of changes in the hub's mailbox. The applier adds them, and the hub subtracts them.
#[derive(Default)]
pub struct Backlog(AtomicUsize);

impl Backlog {
    /// A message for the hub that has room for it.
    pub fn pack(&self, revision: i64, events: Vec<Event>, compacted: Option<i64>) -> Events {
        let size = |event: &Event| size_of::<Event>() + event.key.len() + event.kv.0.len();
        let bytes = events.iter().map(size).sum();
        if self.0.fetch_add(bytes, Ordering::AcqRel) > BACKLOG_BYTES {
            self.0.fetch_sub(bytes, Ordering::AcqRel);
            return Events { revision, events: None, compacted, bytes: 0 };
        }
        Events { revision, events: Some(events), compacted, bytes }
    }

    /// The hub has taken a message.
    fn taken(&self, events: &Events) {
        self.0.fetch_sub(events.bytes, Ordering::AcqRel);
    }
}

/// A client opened a stream; its responses go into `responses`.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Open {
    pub stream: StreamId,
    /// Unbounded as a type; the hub keeps at most 128 responses of events in flight in it.
    pub responses: mpsc::UnboundedSender<Response>,
}

/// A request of a stream. The stream's next request is to be read only after `room` is answered.
#[derive(Message)]
#[rtype(result = "()")]
pub struct StreamRequest {
    pub stream: StreamId,
    pub request: WatchRequest,
    /// Whether the client may have the watcher that the request creates, if it creates a watcher.
    pub permission: Result<(), CancelReason>,
    /// Answered as soon as the stream has room for a response; dropped if the stream is closed.
    pub room: oneshot::Sender<()>,
}

/// The stream has handed this many responses to the connection.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Delivered {
    pub stream: StreamId,
    pub count: usize,
}

/// The stream has ended.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Close(pub StreamId);

#[derive(Message)]
#[rtype(result = "()")]
struct CatchUp;

/// The pause before the next catch-up of watchers that are behind, if the last catch-up sent nothing.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(10);
/// How many revisions a single pass over the history may read, so that a long history does not hold up live events.
const CATCH_UP_BUDGET: usize = 10_000;

/// A stream as its client sees it.
struct Stream {
    responses: mpsc::UnboundedSender<Response>,
    /// The client's reader, while it waits for room.
    reader: Option<oneshot::Sender<()>>,
}

/// Owns all watchers.
pub struct WatchHub {
    hub: Hub,
    shared: Arc<Shared>,
    exit: Exit,
    metrics: &'static Metrics,
    streams: FxHashMap<StreamId, Stream>,
    catch_up_due: bool,
    tick_due: bool,
    events_counted: u64,
}

impl WatchHub {
    /// A shell around `hub`.
    pub fn new(hub: Hub, shared: Arc<Shared>, exit: Exit) -> Self {
        WatchHub {
            hub,
            shared,
            exit,
            metrics: Metrics::global(),
            streams: FxHashMap::default(),
            catch_up_due: false,
            tick_due: false,
            events_counted: 0,
        }
    }

    /// Sends the hub's responses to their streams, and sets its timers.
    fn after(&mut self, result: Result<(), HistoryError>, ctx: &mut Context<Self>) {
        if let Err(error) = result {
            return self.exit.engine_failed("watch hub", &error);
        }
        for (stream, response) in self.hub.drain() {
            if let Some(stream) = self.streams.get(&stream) {
                // This fails for a stream whose `Close` is on its way.
                stream.responses.send(response).ok();
            }
        }
        if self.hub.has_backlog() && !self.catch_up_due {
            self.catch_up_due = true;
            ctx.notify(CatchUp);
        }
        if !self.tick_due
            && let Some(at) = self.hub.next_deadline()
        {
            self.tick_due = true;
            let wait = Duration::from_millis(at.since_ms(self.shared.now()));
            ctx.run_later(wait, |this, ctx| {
                this.tick_due = false;
                this.hub.tick(this.shared.now());
                this.after(Ok(()), ctx);
            });
        }
        // At once: a timer would wake this thread twice more.
        self.show_stats();
    }

    /// Lets a stream's next request be read if there is room for its response.
    fn grant_capacity(&mut self, id: StreamId) {
        if self.hub.has_capacity(id)
            && let Some(reader) = self.streams.get_mut(&id).and_then(|stream| stream.reader.take())
        {
            // This fails for a stream whose `Close` is on its way.
            reader.send(()).ok();
        }
    }

    fn show_stats(&mut self) {
        let stats = self.hub.stats();
        self.metrics.watch_streams.set(stats.streams as f64);
        self.metrics.watchers.set(stats.watchers as f64);
        self.metrics.slow_watchers.set(stats.slow_watchers as f64);
        self.metrics.pending_events.set(stats.pending_events as f64);
        self.metrics.events.increment(stats.events_sent - self.events_counted);
        self.events_counted = stats.events_sent;
    }
}

impl Actor for WatchHub {
    type Context = Context<Self>;
}

impl Handler<Events> for WatchHub {
    type Result = ();

    fn handle(&mut self, events: Events, ctx: &mut Self::Context) {
        self.shared.hub_backlog.taken(&events);
        if self.streams.is_empty() {
            return;
        }
        let history = SharedHistory::new(&self.shared);
        let told = self.hub.revision();
        let result = match &events.events {
            // These changes were published before the first stream was opened. The hub has known them since then.
            Some(_) if events.revision <= told => Ok(()),
            Some(changes) if changes.first().is_none_or(|first| first.revision.main > told) => {
                self.hub.events(events.revision, changes, &history)
            }
            _ => {
                self.hub.restored(events.revision);
                Ok(())
            }
        };
        if let Some(at) = events.compacted {
            self.hub.compacted(at);
        }
        drop(history);
        self.after(result, ctx);
    }
}

impl Handler<Open> for WatchHub {
    type Result = ();

    fn handle(&mut self, open: Open, _: &mut Self::Context) {
        if self.streams.is_empty() {
            let revision = self.shared.set_has_streams(true);
            self.hub.restored(revision);
        }
        self.hub.open(open.stream, self.shared.now());
        self.streams.insert(open.stream, Stream { responses: open.responses, reader: None });
        self.show_stats();
    }
}

impl Handler<StreamRequest> for WatchHub {
    type Result = ();

    fn handle(&mut self, ask: StreamRequest, ctx: &mut Self::Context) {
        let stream = ask.stream;
        let Some(open) = self.streams.get_mut(&stream) else { return };
        open.reader = Some(ask.room);
        let history = SharedHistory::new(&self.shared);
        self.hub.request(stream, ask.request, ask.permission, &history, self.shared.now());
        drop(history);
        self.after(Ok(()), ctx);
        self.grant_capacity(stream);
    }
}

impl Handler<Delivered> for WatchHub {
    type Result = ();

    fn handle(&mut self, delivered: Delivered, ctx: &mut Self::Context) {
        if self.streams.contains_key(&delivered.stream) {
            self.hub.delivered(delivered.stream, delivered.count);
            self.after(Ok(()), ctx);
            self.grant_capacity(delivered.stream);
        }
    }
}

impl Handler<Close> for WatchHub {
    type Result = ();

    fn handle(&mut self, Close(stream): Close, ctx: &mut Self::Context) {
        if self.streams.remove(&stream).is_some() {
            self.hub.close(stream);
            if self.streams.is_empty() {
                self.shared.set_has_streams(false);
            }
            self.after(Ok(()), ctx);
        }
    }
}

impl Handler<CatchUp> for WatchHub {
    type Result = ();

    fn handle(&mut self, _: CatchUp, ctx: &mut Self::Context) {
        self.catch_up_due = false;
        failpoint!("beforeSyncWatchers");
        let history = SharedHistory::new(&self.shared);
        let result = self.hub.catch_up(&history, CATCH_UP_BUDGET).map(|_| ());
        drop(history);
        if self.hub.has_backlog() && !self.catch_up_due {
            // Live events come in between two looks.
            self.catch_up_due = true;
            ctx.notify_later(CatchUp, CATCH_UP_INTERVAL);
        }
        self.after(result, ctx);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_proto::etcdserverpb::WatchCreateRequest;
    use quorate_proto::etcdserverpb::watch_request::RequestUnion;

    use super::*;
    use crate::actors::shared::tests::Bench;
    use crate::core::watch::HubOptions;

    async fn keys(responses: &mut mpsc::UnboundedReceiver<Response>) -> Vec<String> {
        let response = tokio::time::timeout(Duration::from_secs(60), responses.recv()).await;
        let response = response.expect("an answer in time").expect("the stream is open");
        let events = response.message().events;
        let pairs = events.into_iter().map(|event| event.kv.expect("a pair").parse());
        pairs.map(|pair| String::from_utf8_lossy(&pair.expect("a pair").key).into_owned()).collect()
    }

    /// Asks for a watcher; the answer comes when the stream has room.
    fn ask(
        hub: &Addr<WatchHub>,
        stream: StreamId,
        create: WatchCreateRequest,
    ) -> oneshot::Receiver<()> {
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let (room, has_capacity) = oneshot::channel();
        hub.do_send(StreamRequest { stream, request, permission: Ok(()), room });
        has_capacity
    }

    #[test]
    fn the_next_request_is_read_once_there_is_room_for_its_response() {
        actix::System::new().block_on(async {
            let bench = Bench::new();
            let options = HubOptions { stream_capacity: 2, ..HubOptions::default() };
            let hub = Hub::new(options, bench.revision(), 1);
            let hub = WatchHub::new(hub, bench.shared.clone(), Exit::new().0).start();
            let stream = StreamId(1);
            let mut responses = watcher(&hub, stream, 0).await;
            let create = || WatchCreateRequest { key: "k".into(), ..Default::default() };
            let mut room = ask(&hub, stream, create());
            assert!(keys(&mut responses).await.is_empty(), "created");
            assert!(room.try_recv().is_err(), "the connection has taken nothing yet");
            hub.do_send(Delivered { stream, count: 1 });
            room.await.expect("there is room");
            let closed = ask(&hub, StreamId(2), create());
            closed.await.expect_err("there is no such stream");
        });
    }

    #[test]
    fn what_the_hub_had_no_room_for_is_read_from_history() {
        actix::System::new().block_on(async {
            let mut bench = Bench::new();
            let shared = bench.shared.clone();
            let hub = Hub::new(HubOptions::default(), bench.revision(), 1);
            let hub = WatchHub::new(hub, shared.clone(), Exit::new().0).start();
            let (sender, mut responses) = mpsc::unbounded_channel();
            let stream = StreamId(1);
            hub.do_send(Open { stream, responses: sender });
            let create =
                WatchCreateRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
            ask(&hub, stream, create).await.expect("there is room");
            assert!(keys(&mut responses).await.is_empty(), "created");

            let mut tell = |key: &str| {
                let events = bench.put(key);
                hub.do_send(shared.hub_backlog.pack(bench.revision(), events, None));
            };
            tell("k1");
            assert_eq!(keys(&mut responses).await, ["k1"]);
            shared.hub_backlog.0.fetch_add(BACKLOG_BYTES + 1, Ordering::AcqRel);
            tell("k2");
            tell("k3");
            shared.hub_backlog.0.fetch_sub(BACKLOG_BYTES + 1, Ordering::AcqRel);
            tell("k4");
            let mut seen = Vec::new();
            while seen.len() < 3 {
                seen.extend(keys(&mut responses).await);
            }
            assert_eq!(seen, ["k2", "k3", "k4"], "in order, each once");
            tell("k5");
            assert_eq!(keys(&mut responses).await, ["k5"]);
            assert_eq!(shared.hub_backlog.0.load(Ordering::Acquire), 0);
        });
    }

    /// Opens a stream with a watcher of all keys. The watcher begins at revision `start`, or with the next change if
    /// `start` is 0.
    async fn watcher(
        hub: &Addr<WatchHub>,
        stream: StreamId,
        start: i64,
    ) -> mpsc::UnboundedReceiver<Response> {
        let (sender, mut responses) = mpsc::unbounded_channel();
        hub.do_send(Open { stream, responses: sender });
        let create = WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            start_revision: start,
            ..Default::default()
        };
        ask(hub, stream, create).await.expect("there is room");
        assert!(keys(&mut responses).await.is_empty(), "created");
        responses
    }

    #[test]
    fn without_streams_the_hub_is_not_told_and_misses_nothing() {
        actix::System::new().block_on(async {
            let mut bench = Bench::new();
            let shared = bench.shared.clone();
            let hub = Hub::new(HubOptions::default(), bench.revision(), 1);
            let hub = WatchHub::new(hub, shared.clone(), Exit::new().0).start();
            assert!(!shared.has_streams());
            bench.put("k1");
            // The applier found a stream, which was opened after it had published.
            let events = bench.put("k2");
            let late = shared.hub_backlog.pack(bench.revision(), events, None);
            let mut responses = watcher(&hub, StreamId(1), 0).await;
            assert!(shared.has_streams());
            hub.do_send(late);
            let events = bench.put("k3");
            hub.do_send(shared.hub_backlog.pack(bench.revision(), events, None));
            assert_eq!(keys(&mut responses).await, ["k3"]);

            hub.send(Close(StreamId(1))).await.unwrap();
            assert!(!shared.has_streams());
            bench.put("k4");
            let from = bench.revision() - 1;
            let mut responses = watcher(&hub, StreamId(2), from).await;
            let mut seen = keys(&mut responses).await;
            while seen.len() < 2 {
                seen.extend(keys(&mut responses).await);
            }
            assert_eq!(seen, ["k3", "k4"]);
            assert_eq!(shared.hub_backlog.0.load(Ordering::Acquire), 0);
        });
    }

    #[test]
    fn changes_that_wait_are_bounded_in_bytes() {
        let mut bench = Bench::new();
        let backlog = Backlog::default();
        let events = bench.put("k");
        let mut waiting = Vec::new();
        let refused = loop {
            let packed = backlog.pack(2, vec![events[0].clone(); 10_000], None);
            if packed.events.is_none() {
                break packed;
            }
            waiting.push(packed);
        };
        assert_eq!(refused.bytes, 0);
        let one = waiting[0].bytes;
        assert!(one * waiting.len() > BACKLOG_BYTES && one * (waiting.len() - 1) <= BACKLOG_BYTES);
        backlog.taken(&refused);
        backlog.taken(&waiting.pop().expect("some waited"));
        assert!(backlog.pack(2, events, None).events.is_some());
    }
}
