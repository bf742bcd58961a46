//! The watch hub actor: receives events, and sends responses to the matching streams.
//!
//! - in: `Events` from the applier; `StreamRequest`, `Close` from member/watch.rs; `Open`,
//!   `Delivered` from `outbox.rs`; `RulesChanged` from the rule keeper
//! - out: responses to each stream's [`Outbox`]; history scans and large encodings to the reader
//!   threads (`jobs.rs`)
//!
//! # The path of an event
//!
//! 1. The applier sends `Events` with every changed key and its encoded value.
//! 2. The hub (`src/core/watch/`) finds key watchers in a hash map, and range watchers in an
//!    interval tree. It builds one response per revision. Watchers with the same events share one
//!    encoding. Reader threads encode responses that are large or need the engine.
//! 3. The response goes through the stream's `Outbox` to `api/grpc/watch.rs`, where each watcher
//!    gets its own message. Messages that are ready are sent together.
//!
//! A stream may queue responses up to its window: a quarter of the free response memory, clamped to
//! between 64 KiB and 16 MiB. Beyond the window, the stream's watchers become unsynced and catch up
//! from history, in slices, without losing events. All watchers become unsynced when the events in
//! the hub's mailbox take a quarter of the `watch` memory share. Compaction waits for unsynced
//! watchers as it does for a long range read (`retention.rs`).

mod backlog;
mod jobs;
mod logins;
mod outbox;
mod permits;
mod retention;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use failpoint::failpoint;
use metrics::Gauge;
use quorate_proto::etcdserverpb::WatchRequest;
use rustc_hash::FxHashMap;
use tokio::sync::{mpsc, oneshot};

use self::jobs::Jobs;
pub use self::jobs::{Encoded, spare};
pub use self::logins::{AfterLogin, Login};
pub use self::outbox::Outbox;
pub use self::permits::{GRACE, Permit, RulesChanged, cancel_reason};
use quorate_core::admission::{Cost, Flow};
use quorate_core::event::EventBatch;
use quorate_core::watch::{CancelReason, Hub, Job, Response, Scan, Step, StreamId};
use quorate_telemetry::metrics::Metrics;

use self::retention::Retention;
use crate::runtime::exit::Exit;
use crate::runtime::spawn::{blocking, task};
use crate::scheduler::Reservation;
use crate::state::shared::{RevisionPin, Shared, SharedHistory};

/// The changes that were just applied, in order, up to `revision`. A main revision is never split
/// across messages.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Events {
    pub revision: i64,
    /// `None` if the hub is too far behind. Then watchers read the changes from history.
    pub events: Option<Arc<EventBatch>>,
    /// The revision of a compaction applied with these changes. The pin delays the compaction's
    /// deletes until the hub has pinned the revisions that its watchers need.
    pub compacted: Option<(i64, RevisionPin)>,
    /// The bytes of the events, as the [`Backlog`](crate::state::hub_backlog::Backlog) counts them.
    pub bytes: usize,
}

/// A client opened a stream; its responses go into `responses`.
#[derive(Message)]
#[rtype(result = "()")]
struct Open {
    stream: StreamId,
    responses: outbox::Sender,
}

/// A client's request on a watch stream. For backpressure, the caller must wait for the reply on
/// the `room` channel before it reads the stream's next request.
#[derive(Message)]
#[rtype(result = "()")]
pub struct StreamRequest {
    pub stream: StreamId,
    pub request: WatchRequest,
    /// For a create request: whether the client is authorized to watch the range.
    pub permission: Result<(), CancelReason>,
    /// For an authorized create request: the permit used to recheck the watcher's access later.
    pub permit: Option<Permit>,
    /// The user and connection to charge the stream's work to from now on. Only a create request
    /// identifies the user.
    pub flow: Option<Flow>,
    /// Signalled once the stream has capacity for another response. Dropped if the stream is
    /// closed.
    pub room: oneshot::Sender<()>,
}

/// Wakes the hub when a full stream has passed responses to its connection.
#[derive(Message)]
#[rtype(result = "()")]
struct Delivered;

/// The stream has ended.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Close(pub StreamId);

/// Reports a finished scan of a revision whose events did not fit into one scan step.
#[derive(Message)]
#[rtype(result = "()")]
struct Scanned(Scan, Reservation);

/// The number of changes that a history scan reads before it yields to other watchers.
const SCAN_BUDGET: usize = 2000;
/// How often an otherwise idle hub collects delivery counts, to keep its metrics current.
const COLLECT_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the revision pins of lagging streams are updated.
const RETENTION_INTERVAL: Duration = Duration::from_millis(100);
/// The flow that is charged for memory and work that belong to no connection.
pub const NO_FLOW: Flow = Flow { user: u64::MAX, connection: u64::MAX };

/// The actor's state for one watch stream.
struct Stream {
    responses: outbox::Sender,
    flow: Flow,
    /// Keeps alive the scan of a revision whose events did not fit into one scan step. The scan is
    /// abandoned once every stream that waits for it has dropped this sender.
    large_scan: Option<mpsc::Sender<()>>,
    /// Resumes the task that reads the client's requests. Set while that task waits for capacity.
    reader: Option<oneshot::Sender<()>>,
    /// The permits of the stream's watchers, by watcher ID.
    permits: BTreeMap<i64, Permit>,
    /// `None` if the watchers need no permission after their creation.
    login: Option<Box<Login>>,
}

/// Owns all watchers.
pub struct WatchHub {
    hub: Hub,
    shared: Arc<Shared>,
    jobs: Jobs,
    retention: Retention,
    retention_due: bool,
    streams: FxHashMap<StreamId, Stream>,
    checked: permits::Checked,
    /// The streams whose last watcher has just lost its read permission.
    denied: Vec<StreamId>,
    /// The memory reserved for [`Hub::overhead`].
    overhead: Reservation,
    tick_due: bool,
    collect_due: bool,
    is_overdrawn: bool,
    metrics: &'static Metrics,
    memory_used: Gauge,
    backlog_counted: usize,
    events_counted: u64,
}

impl WatchHub {
    /// Wraps `hub`, which does no I/O itself, in an actor.
    pub fn new(hub: Hub, shared: Arc<Shared>, exit: Exit) -> Self {
        let metrics = Metrics::global();
        WatchHub {
            hub,
            jobs: Jobs { shared: shared.clone(), exit, pin: None, until_dropped: false },
            retention: Retention::new(shared.clone()),
            retention_due: false,
            streams: FxHashMap::default(),
            checked: Default::default(),
            denied: Vec::new(),
            overhead: shared.scheduler.watch.force(NO_FLOW, 0),
            shared,
            tick_due: false,
            collect_due: false,
            is_overdrawn: false,
            metrics,
            memory_used: metrics.memory_used.with(&["watch"]),
            backlog_counted: 0,
            events_counted: 0,
        }
    }

    /// Updates the hub with the watchers' permissions, the streams' delivery counts and the free
    /// memory.
    fn update_hub(&mut self, ctx: &mut Context<Self>) {
        self.check_permits_if_changed(ctx);
        self.hub.set_spare(spare(&self.shared.scheduler.watch));
        let deliveries = std::mem::take(&mut *self.shared.watch_deliveries.lock());
        for id in deliveries {
            if let Some(stream) = self.streams.get(&id) {
                self.hub.delivered(id, stream.responses.take_delivered());
                self.retention.note_delivery(id);
                self.grant_capacity(id, ctx);
            }
        }
    }

    /// Carries out the hub's pending work: starts scans, sends responses and sets timers.
    fn run_effects(&mut self, ctx: &mut Context<Self>) {
        if self.hub.has_backlog() {
            self.begin_scan(ctx);
        }
        self.send_responses(None);
        self.end_denied_streams();
        while let Some(id) = self.hub.pop_starved() {
            self.wait_for_room(id, ctx);
        }
        self.overhead.resize(self.hub.overhead());
        self.wait_out_overdraft(ctx);
        self.set_timers(ctx);
        // Update the metrics while this thread is awake. A timer would cost extra wake-ups.
        self.show_stats();
    }

    /// Moves the hub's responses to their streams. If the responses come from a scan, `scan` is
    /// that scan's memory reservation.
    fn send_responses(&mut self, scan: Option<&Arc<Reservation>>) {
        let mut payloads = FxHashMap::default();
        let retaining = self.retention.is_active().then(|| self.jobs.until_dropped(true));
        let jobs = retaining.as_ref().unwrap_or(&self.jobs);
        for (id, Response { head, events, others }) in self.hub.drain() {
            let Some(Stream { responses, flow, permits, .. }) = self.streams.get_mut(&id) else {
                continue;
            };
            if head.canceled && !head.created {
                permits.remove(&head.watch_id);
            }
            let prepared =
                payloads.entry(events.id()).or_insert_with(|| jobs.prepare(events, *flow, scan));
            let events = self.jobs.encoding(prepared.clone(), *flow, scan);
            responses.send(Response { head, events, others });
        }
    }

    fn begin_scan(&mut self, ctx: &mut Context<Self>) {
        failpoint!("beforeSyncWatchers");
        let scan = self
            .hub
            .begin_scan(&SharedHistory::in_memory(&self.shared).until_dropped(true), SCAN_BUDGET);
        let Some(scan) = scan else { return };
        let flow = self.streams[&scan.stream()].flow;
        let lane = Cost { keys: scan.lag(), bytes: 0 }.lane();
        // All unsynced watchers wait for this slice, so it must not queue behind one client's
        // reads.
        let first = self.jobs.until_dropped(true).slice(scan, self.hub.scan_bytes(), lane, NO_FLOW);
        ctx.spawn(first.into_actor(self).map(move |read, this, ctx| match read {
            Some((scan, Step::Done)) => {
                let memory = this.shared.scheduler.watch.force(flow, scan.bytes());
                this.end_scan(scan, memory, ctx);
            }
            Some((scan, Step::Needs(bytes))) => this.continue_scan(scan, bytes, flow, ctx),
            // The engine has failed, and the member stops.
            None => {}
        }));
    }

    fn continue_scan(&mut self, scan: Scan, needs: usize, flow: Flow, ctx: &mut Context<Self>) {
        self.update_hub(ctx);
        let (interest, mut abandoned) = mpsc::channel(1);
        for id in self.hub.set_aside(&scan) {
            self.streams.entry(id).and_modify(|stream| stream.large_scan = Some(interest.clone()));
        }
        let rest = self.jobs.until_dropped(true).complete_scan(scan, needs, flow);
        // Use a separate task, because an actor polls all its futures on every message.
        let hub = ctx.address();
        task(async move {
            tokio::select! {
                biased;
                _ = abandoned.recv() => {}
                Some((scan, memory)) = rest => hub.do_send(Scanned(scan, memory)),
            }
        });
        self.run_effects(ctx);
    }

    fn end_scan(&mut self, scan: Scan, memory: Reservation, ctx: &mut Context<Self>) {
        self.update_hub(ctx);
        self.hub.end_scan(scan, &self.retention.history());
        self.send_responses(Some(&Arc::new(memory)));
        // Correct the hub's estimate of free memory. The hub has just deducted the scan's payloads
        // from the estimate, although the scan's reservation had already accounted for them.
        self.update_hub(ctx);
        self.run_effects(ctx);
    }

    /// Gets stalled connections closed while the memory pool is overdrawn. They are closed only
    /// while a reservation is waiting, so this queues a one-byte reservation. With very many
    /// streams, even minimum windows can overdraw the pool.
    fn wait_out_overdraft(&mut self, ctx: &mut Context<Self>) {
        let pool = &self.shared.scheduler.watch;
        if !self.is_overdrawn && pool.used() > pool.capacity() {
            self.is_overdrawn = true;
            // Every flow that holds memory has to count as blocking this reservation, so reserve
            // under a separate flow that holds none.
            let (pool, flow) = (pool.clone(), Flow { connection: u64::MAX - 1, ..NO_FLOW });
            let room = async move { drop(pool.reserve(flow, 1).await) };
            ctx.spawn(room.into_actor(self).map(|(), this, _| this.is_overdrawn = false));
        }
    }

    fn set_timers(&mut self, ctx: &mut Context<Self>) {
        if !self.tick_due
            && let Some(at) = self.hub.next_deadline()
        {
            self.tick_due = true;
            let wait = Duration::from_millis(at.since_ms(self.shared.now()));
            ctx.run_later(wait, |this, ctx| {
                this.tick_due = false;
                this.update_hub(ctx);
                this.hub.tick(this.shared.now());
                this.run_effects(ctx);
            });
        }
        if !self.retention_due && self.retention.has_pins() {
            self.retention_due = true;
            ctx.run_later(RETENTION_INTERVAL, |this, ctx| {
                this.retention_due = false;
                this.update_hub(ctx);
                this.retention.update(&mut this.hub);
                this.run_effects(ctx);
            });
        }
        if !self.collect_due && self.hub.overhead() > 0 {
            self.collect_due = true;
            ctx.run_later(COLLECT_INTERVAL, |this, ctx| {
                this.collect_due = false;
                this.update_hub(ctx);
                this.run_effects(ctx);
            });
        }
    }

    /// Lets a stream's next request be read once there is capacity for its response.
    fn grant_capacity(&mut self, id: StreamId, ctx: &mut Context<Self>) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if let Some(reader) = stream.reader.take_if(|_| self.hub.has_capacity(id)) {
            // Ignore a failed send: the stream has ended, and its `Close` will follow.
            reader.send(()).ok();
        } else if stream.reader.is_some() {
            self.wait_for_room(id, ctx);
        }
    }

    fn wait_for_room(&self, id: StreamId, ctx: &mut Context<Self>) {
        if self.streams.get(&id).is_some_and(|stream| stream.responses.wait_for_room()) {
            ctx.notify(Delivered);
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
        let backlog = self.shared.hub_backlog.bytes();
        self.memory_used.increment(backlog as f64 - self.backlog_counted as f64);
        self.backlog_counted = backlog;
    }
}

impl Actor for WatchHub {
    type Context = Context<Self>;
}

impl Handler<Events> for WatchHub {
    type Result = ();

    fn handle(&mut self, events: Events, ctx: &mut Self::Context) {
        self.shared.hub_backlog.taken(&events);
        // Ignore events while no stream is open, and events older than the hub's revision. The
        // first `Open` moves the hub to the published revision, past any events still in the
        // mailbox.
        if self.streams.is_empty() || events.revision < self.hub.revision() {
            return self.show_stats();
        }
        self.update_hub(ctx);
        let notified = self.hub.revision();
        match &events.events {
            // These changes were published before the first stream opened, so the hub's starting
            // revision includes them.
            Some(_) if events.revision <= notified => {}
            Some(batch)
                if batch.events().first().is_none_or(|first| first.revision.main > notified) =>
            {
                self.hub.events(events.revision, batch, &self.retention.history());
            }
            _ => self.hub.restored(events.revision),
        }
        if let Some((at, _pin)) = events.compacted {
            // Send first, so that these responses pin their `prev_kv` values before `_pin` is
            // dropped.
            self.send_responses(None);
            self.retention.compacted(at, &mut self.hub);
        }
        self.run_effects(ctx);
        if let Some(batch) = events.events
            && batch.events().len() as u64 > Cost::SLICE.keys
        {
            // Freeing this many events takes milliseconds, so do it on another thread.
            drop(blocking(move || drop(batch)));
        }
    }
}

impl Handler<Open> for WatchHub {
    type Result = ();

    fn handle(&mut self, Open { stream, responses }: Open, _: &mut Self::Context) {
        if self.streams.is_empty() {
            self.shared.hub_backlog.set_has_streams(true);
            let revision = self.shared.published.load().store.revision();
            self.hub.restored(revision);
            let compacted = self.shared.published.load().store.compact_revision();
            self.retention.compacted(compacted, &mut self.hub);
        }
        self.hub.open(stream, self.shared.now());
        let (large_scan, reader, permits, login) = Default::default();
        let open = Stream { responses, flow: NO_FLOW, large_scan, reader, permits, login };
        self.streams.insert(stream, open);
        self.show_stats();
    }
}

impl Handler<StreamRequest> for WatchHub {
    type Result = ();

    fn handle(&mut self, ask: StreamRequest, ctx: &mut Self::Context) {
        self.update_hub(ctx);
        // Send pending responses first, so that a cancelled watcher's permit is removed before its
        // ID can be reused.
        self.send_responses(None);
        if let Some(open) = self.streams.get_mut(&ask.stream) {
            open.reader = Some(ask.room);
            open.flow = ask.flow.unwrap_or(open.flow);
            let history = SharedHistory::in_memory(&self.shared);
            let now = self.shared.now();
            let created = self.hub.request(ask.stream, ask.request, ask.permission, &history, now);
            drop(history);
            if let Some((id, mut permit)) = created.zip(ask.permit) {
                open.login = permit.login.take();
                open.permits.insert(id, permit);
                // Check now, because the login or the permission may have ended since the request
                // was authorized.
                self.check_login(ask.stream, ctx);
                self.check_permit(ask.stream, id, ctx);
            }
        }
        self.run_effects(ctx);
        self.grant_capacity(ask.stream, ctx);
    }
}

impl Handler<Delivered> for WatchHub {
    type Result = ();

    fn handle(&mut self, _: Delivered, ctx: &mut Self::Context) {
        self.update_hub(ctx);
        self.run_effects(ctx);
    }
}

impl Handler<Scanned> for WatchHub {
    type Result = ();

    fn handle(&mut self, Scanned(scan, memory): Scanned, ctx: &mut Self::Context) {
        self.end_scan(scan, memory, ctx);
    }
}

impl Handler<Close> for WatchHub {
    type Result = ();

    fn handle(&mut self, Close(stream): Close, ctx: &mut Self::Context) {
        if self.streams.remove(&stream).is_some() {
            self.shared.hub_backlog.set_has_streams(!self.streams.is_empty());
            self.hub.close(stream);
            self.run_effects(ctx);
        }
    }
}
