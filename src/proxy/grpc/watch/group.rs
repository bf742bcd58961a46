//! A group's task, which multiplexes its clients' watch streams onto one upstream stream.

use std::future::pending;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_client::{CallError, ClientError, Stream, methods, spawn};
use quorate_proto::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
    watch_create_request::FilterType, watch_request::RequestUnion,
};
use rustc_hash::FxHashMap;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::outage::Outage;
use super::share::{Coalescer, Effect, Scope, StreamId, WatchSpec};
use super::stream::{Outbox, OutboxMessage};
use super::wire::{Events, ReplyKind, Response};
use crate::grpc::cache::Cache;
use crate::grpc::caller::Caller;
use crate::grpc::metrics::Metrics;
use crate::grpc::namespace::Namespace;
use crate::grpc::upstream::Upstreams;
use crate::web::status::{AUTH_REFUSALS, Status, code};

/// The interval between progress requests to the member, which advance idle watchers.
const MARK_INTERVAL: Duration = Duration::from_secs(60);
/// The delay before the first progress request on a new stream. By then, most watchers have caught
/// up.
const MARK_FIRST: Duration = Duration::from_secs(1);
/// How long a group without clients keeps its upstream stream open for the next client.
const LINGER: Duration = Duration::from_secs(10);
/// The first and the maximum backoff between attempts to reach a member.
const RETRY_FIRST: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// The maximum number of further client messages that are batched before requests are sent to the
/// member.
const BATCH: usize = 256;

/// A message from a client's stream to its group.
pub(super) enum Input {
    Open(StreamId, Outbox),
    Create(StreamId, WatchSpec),
    Cancel(StreamId, i64),
    AskProgress(StreamId),
    Drained(StreamId),
    Close(StreamId),
}

type Inputs = mpsc::UnboundedSender<Input>;

/// All watch groups of the proxy, by caller.
pub(crate) struct Watches {
    groups: Mutex<FxHashMap<Caller, Inputs>>,
    next_stream: AtomicU64,
    pub(super) namespace: Namespace,
    cache: Arc<Cache>,
    metrics: Arc<Metrics>,
}

impl Watches {
    pub(crate) fn new(namespace: Namespace, cache: Arc<Cache>, metrics: Arc<Metrics>) -> Arc<Self> {
        let (groups, next_stream) = (Mutex::default(), AtomicU64::new(1));
        Arc::new(Watches { groups, next_stream, namespace, cache, metrics })
    }

    /// Adds a stream to its caller's group. A new group's task is spawned on this thread.
    pub(super) fn join(
        self: &Arc<Self>,
        caller: Caller,
        upstreams: &Upstreams,
        outbox: Outbox,
    ) -> (StreamId, Inputs) {
        let stream = self.next_stream.fetch_add(1, Ordering::Relaxed);
        let mut groups = self.groups.lock();
        let inputs = groups.entry(caller.clone()).or_insert_with(|| {
            let (inputs, received) = mpsc::unbounded_channel();
            let group = Group {
                caller,
                watches: self.clone(),
                upstreams: upstreams.clone(),
                inputs: received,
                outboxes: FxHashMap::default(),
                sharing: Coalescer::default(),
                counted: (0, 0),
            };
            spawn(group.run());
            inputs
        });
        // This cannot fail, because a group removes itself from the map under the lock that is held
        // here.
        let _ = inputs.send(Input::Open(stream, outbox));
        (stream, inputs.clone())
    }
}

type UpstreamWatch = Stream<WatchRequest, WatchResponse>;
type OpenFuture = Pin<Box<dyn Future<Output = Result<UpstreamWatch, ClientError>> + Send>>;

struct Group {
    caller: Caller,
    watches: Arc<Watches>,
    upstreams: Upstreams,
    inputs: mpsc::UnboundedReceiver<Input>,
    outboxes: FxHashMap<StreamId, Outbox>,
    sharing: Coalescer,
    /// The numbers of watchers and feeds that this group last reported to the metrics.
    counted: (usize, usize),
}

/// The next event of a group.
enum GroupEvent {
    Input(Option<Input>),
    Opened(Result<UpstreamWatch, ClientError>),
    Message(Result<Bytes, CallError>),
    Mark,
}

impl Group {
    async fn run(mut self) {
        let mut upstream_watch: Option<UpstreamWatch> = None;
        let mut retry = RETRY_FIRST;
        let mut outage = Outage::default();
        let mut opening: Option<OpenFuture> = Some(self.open(Duration::ZERO));
        let mut marks = interval(MARK_INTERVAL);
        marks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            if !self.sharing.has_streams() && self.rests().await {
                return;
            }
            let next = tokio::select! {
                biased;
                input = self.inputs.recv() => GroupEvent::Input(input),
                opened = wait(&mut opening) => GroupEvent::Opened(opened),
                message = receive(&mut upstream_watch) => GroupEvent::Message(message),
                _ = marks.tick() => GroupEvent::Mark,
            };
            let lost = match next {
                GroupEvent::Input(None) => return,
                GroupEvent::Input(Some(input)) => {
                    self.take(input);
                    for _ in 0..BATCH {
                        let Ok(input) = self.inputs.try_recv() else { break };
                        self.take(input);
                    }
                    None
                }
                GroupEvent::Opened(opened) => {
                    opening = None;
                    match opened {
                        Ok(stream) => {
                            upstream_watch = Some(stream);
                            self.sharing.connected();
                            marks.reset_after(MARK_FIRST);
                            None
                        }
                        Err(error) => Some(error.error),
                    }
                }
                GroupEvent::Message(Ok(message)) => {
                    (retry, outage) = (RETRY_FIRST, Outage::default());
                    self.receive(&message).err()
                }
                GroupEvent::Message(Err(error)) => Some(error),
                GroupEvent::Mark => {
                    // An open stream ends the outage here, because without watchers it receives no
                    // message that would.
                    if upstream_watch.is_some() {
                        outage = Outage::default();
                    }
                    self.sharing.mark_progress();
                    None
                }
            };
            if let Some(error) = lost {
                upstream_watch = None;
                self.sharing.lost();
                if let Some(status) =
                    outage.failed(&error, self.caller.needs_leader(), Instant::now())
                {
                    outage = Outage::default();
                    self.end(&status);
                }
                tracing::debug!(%error, "watches go on at another member");
                opening = Some(self.open(retry));
                retry = (2 * retry).min(RETRY_MAX);
            }
            self.apply(upstream_watch.as_mut());
        }
    }

    /// Waits up to `LINGER` for a new client, and otherwise removes the group. Returns whether the
    /// group has ended.
    async fn rests(&mut self) -> bool {
        match timeout(LINGER, self.inputs.recv()).await {
            Ok(Some(input)) => {
                self.take(input);
                return false;
            }
            Ok(None) => return true,
            Err(_) => {}
        }
        let mut groups = self.watches.groups.lock();
        match self.inputs.try_recv() {
            Ok(input) => {
                drop(groups);
                self.take(input);
                false
            }
            Err(_) => {
                groups.remove(&self.caller);
                true
            }
        }
    }

    /// Opens a watch stream to a member after the delay `pause`.
    fn open(&self, pause: Duration) -> OpenFuture {
        let (upstreams, headers) = (self.upstreams.clone(), self.caller.headers());
        Box::pin(async move {
            sleep(pause).await;
            upstreams.client().stream_with(methods::WATCH, &headers).await
        })
    }

    fn end(&mut self, status: &Status) {
        for stream in self.sharing.close_all() {
            if let Some(outbox) = self.outboxes.remove(&stream) {
                outbox.send(OutboxMessage::End(status.clone()));
            }
        }
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Open(stream, outbox) => {
                self.outboxes.insert(stream, outbox);
                self.sharing.open(stream);
            }
            Input::Create(stream, asked) => self.sharing.create(stream, asked),
            Input::Cancel(stream, watch_id) => self.sharing.cancel(stream, watch_id),
            Input::AskProgress(stream) => self.sharing.ask_progress(stream),
            Input::Drained(stream) => {
                // The outbox may have filled up again, in which case another `Drained` will follow.
                if self.outboxes.get(&stream).is_some_and(|outbox| !outbox.is_full()) {
                    self.sharing.drained(stream);
                }
            }
            Input::Close(stream) => {
                self.outboxes.remove(&stream);
                self.sharing.close(stream);
            }
        }
    }

    /// Handles a watch response from the member.
    fn receive(&mut self, message: &Bytes) -> Result<(), CallError> {
        let unreadable = |_| CallError::Ended;
        let mut response = Response::read(message).map_err(unreadable)?;
        if response.created
            && response.canceled
            && self.sharing.resumes_next()
            && let Some(text) = AUTH_REFUSALS.iter().find(|text| response.tells(text))
        {
            // Return `Unavailable`, as for a lost member, so that the clients log in again and
            // resume. `Unauthenticated` would end their watches. A client that is refused again
            // gets the member's own error, because its watcher is then new.
            self.end(&Status::new(code::UNAVAILABLE, *text));
            return Err(CallError::Ended);
        }
        if !response.events.is_empty() {
            self.forget_cached(&response.events);
            if let Some(events) = self.watches.namespace.events(&response.events) {
                response.events = Events::read(events).map_err(unreadable)?;
            }
        }
        self.sharing.response(response);
        Ok(())
    }

    /// Invalidates the cached ranges that contain a changed key.
    fn forget_cached(&self, events: &Events) {
        if self.watches.cache.is_used() {
            for event in events.each().flatten() {
                self.watches.cache.forget(&events.bytes[event.key], &[]);
            }
        }
    }

    /// Executes the coalescer's pending effects.
    fn apply(&mut self, mut upstream_watch: Option<&mut UpstreamWatch>) {
        let (mut full, mut event_replies) = (Vec::new(), 0_u64);
        for effect in self.sharing.effects() {
            let request = match effect {
                Effect::Reply { stream, reply } => {
                    event_replies += u64::from(matches!(reply.kind, ReplyKind::Events { .. }));
                    if let Some(outbox) = self.outboxes.get(&stream)
                        && outbox.send(OutboxMessage::Reply(reply))
                    {
                        full.push(stream);
                    }
                    continue;
                }
                Effect::Create { feed, scope, start } => {
                    RequestUnion::CreateRequest(self.watches.creation(feed, &scope, start))
                }
                Effect::Cancel { watch_id } => {
                    RequestUnion::CancelRequest(WatchCancelRequest { watch_id })
                }
                Effect::AskProgress => RequestUnion::ProgressRequest(WatchProgressRequest {}),
            };
            if let Some(upstream_watch) = &mut upstream_watch {
                // If the stream is broken, the next receive reports the error.
                let _ = upstream_watch.send_message(&WatchRequest { request_union: Some(request) });
            }
        }
        self.watches.metrics.events_shared.increment(event_replies.saturating_sub(1));
        full.into_iter().for_each(|stream| self.sharing.filled(stream));
        let (watchers, feeds) = self.sharing.counts();
        self.watches.metrics.count_watchers(&mut self.counted, (watchers, feeds));
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.watches.metrics.count_watchers(&mut self.counted, (0, 0));
    }
}

impl Watches {
    /// Builds the create request for a feed.
    fn creation(&self, feed: i64, scope: &Scope, start: i64) -> WatchCreateRequest {
        let (key, range_end) = self.namespace.range(&scope.key, &scope.end);
        let filters = [(scope.no_put, FilterType::Noput), (scope.no_delete, FilterType::Nodelete)];
        let filters = filters.into_iter().filter(|(is_on, _)| *is_on);
        WatchCreateRequest {
            key,
            range_end,
            start_revision: start,
            progress_notify: true,
            filters: filters.map(|(_, filter)| filter.into()).collect(),
            prev_kv: scope.prev_kv,
            watch_id: feed,
            fragment: false,
        }
    }
}

async fn wait(opening: &mut Option<OpenFuture>) -> Result<UpstreamWatch, ClientError> {
    match opening {
        Some(opening) => opening.await,
        None => pending().await,
    }
}

async fn receive(upstream_watch: &mut Option<UpstreamWatch>) -> Result<Bytes, CallError> {
    match upstream_watch {
        Some(upstream_watch) => upstream_watch.next().await,
        None => pending().await,
    }
}
