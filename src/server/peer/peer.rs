//! The actor for one other member of the cluster. It sends messages to that member, and tracks
//! whether it is reachable.
//!
//! - in: `Deliver`, `Attach`, `Urls`, `Close` from network.rs, `StreamUp` and `StreamDown` from
//!   stream.rs
//! - out: `Step`, `Link`, `Unreachable`, `SnapshotDone` to actors/raft/mod.rs
//!
//! `MsgApp` goes over the msgapp stream, and all other messages over the message stream. Without a
//! stream, messages are POSTed. A snapshot is POSTed together with its database. If the queue is
//! full, a message is dropped and reported to raft, which would otherwise wait for a response.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use quorate_config::Url;
use quorate_core::raft::{MSG_APP, MSG_SNAP, is_stamped_proposal};
use quorate_core::types::MemberId;
use quorate_proto::raftpb::Message as RaftMessage;
use quorate_telemetry::metrics::PeerMetrics;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::codec::StreamKind;
use super::context::PeerContext;
use super::pipeline::{Pipeline, PostError};
use super::prober::{self, Prober};
use super::processes::{ProcessId, Processes};
use super::snapshot::Backoff;
use super::stream::{Reader, StreamError, StreamWriter};
use super::urls::SharedUrls;
use super::v2_api_support;
use crate::actors::raft::{Link, SnapshotDone, Unreachable};
use crate::runtime::spawn::task;

/// The maximum number of forwarded proposals that are queued for raft.
const PROPOSALS_MAX: usize = 4096;
/// The most forwarded proposals that raft gets at once.
const PROPOSALS_TOGETHER: usize = 1024;

/// The link heartbeat interval. Three heartbeats fit into 5 s, the shortest timeout after which
/// another member closes a silent stream.
const HEARTBEAT: Duration = Duration::from_millis(5000 / 3);

/// Messages for this peer, in order.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Deliver(pub Vec<RaftMessage>);

/// The peer has dialled a stream, which replaces its earlier stream.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Attach(pub StreamWriter);

/// Sets the peer's URLs. `dial` means that the peer is a member, so this member dials its streams.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Urls {
    pub urls: Vec<Url>,
    pub dial: bool,
}

/// The peer was removed from the cluster. Messages that are already queued are still sent.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Close;

/// A dialled stream is connected.
#[derive(Message)]
#[rtype(result = "()")]
pub struct StreamUp(pub StreamKind, pub ProcessId);

/// A stream could not be dialled, or has ended.
#[derive(Message)]
#[rtype(result = "()")]
pub struct StreamDown {
    pub kind: StreamKind,
    pub url: Url,
    pub error: StreamError,
}

/// Requests the current state of the connections.
#[derive(Message)]
#[rtype(result = "PeerStatus")]
pub struct GetStatus;

/// A peer's connections.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct PeerStatus {
    /// The streams that the peer has dialled. Messages to the peer use them.
    pub attached: Streams,
    /// The streams that this member has dialled. Messages from the peer use them.
    pub dialled: Streams,
    /// Whether this member dials the peer at all.
    pub member: bool,
}

/// Whether each of the two streams is connected.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Streams {
    pub message: bool,
    pub msgapp: bool,
}

/// A task that is aborted when this handle is dropped.
pub struct Task(tokio::task::JoinHandle<()>);

impl Task {
    /// Runs `future` on this thread.
    pub fn spawn(future: impl Future<Output = ()> + 'static) -> Self {
        Task(task(future))
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Reports `messages` to raft as lost.
pub fn undelivered(net: &PeerContext, to: MemberId, messages: &[RaftMessage]) {
    if messages.iter().any(|message| message.r#type == MSG_SNAP) {
        net.raft.snapshot_done.do_send(SnapshotDone { to, ok: false });
    }
    if !messages.is_empty() {
        net.raft.unreachable.do_send(Unreachable(to));
    }
}

/// The two directions of one kind of stream. The peer dials the outgoing stream, and this member
/// dials the incoming one.
#[derive(Default)]
struct StreamPair {
    /// The stream to the peer, if the peer has dialled it.
    stream_writer: Option<StreamWriter>,
    /// Whether the stream from the peer is connected.
    up: bool,
    /// The last logged error of the stream from the peer.
    last_error: String,
}

/// Owns all connections to another member.
pub struct Peer {
    pub(super) net: Arc<PeerContext>,
    pub(super) id: MemberId,
    pub(super) urls: SharedUrls,
    pub(super) metrics: PeerMetrics,
    pub(super) pipeline: Pipeline,
    pub(super) sending_snapshot: bool,
    pub(super) snapshot_backoff: Option<Backoff>,
    dial: bool,
    message: StreamPair,
    msgapp: StreamPair,
    active: bool,
    /// Whether raft was sent `Link::Down` since a stream was last connected.
    is_reported_down: bool,
    processes: Processes,
    /// The processes that have a series in the metrics.
    exported: BTreeSet<ProcessId>,
    tasks: Vec<Task>,
}

impl Peer {
    /// With `dial`, the peer is a member, and this member dials its streams.
    pub fn new(net: Arc<PeerContext>, id: MemberId, urls: Vec<Url>, dial: bool) -> Self {
        let metrics = net.metrics.peer(&net.local.to_string(), &id.to_string());
        Peer {
            net,
            id,
            urls: SharedUrls::new(urls),
            metrics,
            pipeline: Pipeline::default(),
            sending_snapshot: false,
            snapshot_backoff: None,
            dial,
            message: StreamPair::default(),
            msgapp: StreamPair::default(),
            active: false,
            is_reported_down: true,
            processes: Processes::default(),
            exported: BTreeSet::new(),
            tasks: Vec::new(),
        }
    }

    fn side(&mut self, kind: StreamKind) -> &mut StreamPair {
        match kind {
            StreamKind::Message => &mut self.message,
            StreamKind::MsgApp => &mut self.msgapp,
        }
    }

    fn dial(&mut self, ctx: &mut Context<Self>) {
        let (proposals, mut waiting) = mpsc::channel::<RaftMessage>(PROPOSALS_MAX);
        let raft = self.net.raft.clone();
        self.tasks.push(Task::spawn(async move {
            let mut batch = Vec::new();
            while waiting.recv_many(&mut batch, PROPOSALS_TOGETHER).await > 0 {
                raft.step(std::mem::take(&mut batch)).await;
            }
        }));
        for kind in StreamKind::ALL {
            let reader = Reader {
                net: self.net.clone(),
                remote: self.id,
                kind,
                urls: self.urls.clone(),
                peer: ctx.address(),
                proposals: proposals.clone(),
                metrics: self.metrics.clone(),
            };
            self.tasks.push(Task::spawn(reader.run()));
        }
        for name in prober::NAMES {
            let prober = Prober {
                net: self.net.clone(),
                remote: self.id,
                name,
                urls: self.urls.clone(),
                metrics: self.metrics.clone(),
            };
            self.tasks.push(Task::spawn(prober.run()));
        }
    }

    /// Keeps the streams alive, and removes those that the peer has closed.
    fn heartbeat(&mut self) {
        for kind in StreamKind::ALL {
            self.drop_if_closed(kind);
            if let Some(stream_writer) = &mut self.side(kind).stream_writer {
                let bytes = stream_writer.heartbeat();
                self.metrics.sent_bytes.increment(bytes as u64);
            }
        }
        if self.message.stream_writer.is_none() && self.msgapp.stream_writer.is_none() {
            self.processes.attached(None, Instant::now());
        }
        self.export_processes();
    }

    fn export_processes(&mut self) {
        let acting = self.processes.acting(Instant::now(), self.net.options.read_timeout);
        let (series, peer) = (&self.net.metrics.peer_process, self.id.to_string());
        for gone in self.exported.difference(&acting) {
            series.remove(&[&peer, &gone.to_string()]);
        }
        for new in acting.difference(&self.exported) {
            series.with(&[&peer, &new.to_string()]).set(1.0);
        }
        self.exported = acting;
    }

    fn drop_if_closed(&mut self, kind: StreamKind) {
        if self
            .side(kind)
            .stream_writer
            .take_if(|stream_writer| stream_writer.is_closed())
            .is_some()
        {
            tracing::warn!(
                "stream-writer-type" = kind.label(),
                "local-member-id" = %self.net.local,
                "remote-peer-id" = %self.id,
                "lost TCP streaming connection with remote peer"
            );
        }
    }

    /// Returns the outgoing stream for messages of `kind`, if there is one.
    fn stream_writer(&mut self, kind: StreamKind) -> Option<&mut StreamWriter> {
        self.drop_if_closed(kind);
        match kind {
            StreamKind::MsgApp if self.msgapp.stream_writer.is_some() => {
                self.msgapp.stream_writer.as_mut()
            }
            // Without a msgapp stream, the message stream takes all messages.
            StreamKind::MsgApp => self.stream_writer(StreamKind::Message),
            StreamKind::Message => self.message.stream_writer.as_mut(),
        }
    }

    /// Sends `batch`, whose messages are all of one kind. Returns the messages that did not fit in
    /// the queue.
    fn send_kind(
        &mut self,
        kind: StreamKind,
        mut batch: Vec<RaftMessage>,
        ctx: &mut Context<Self>,
    ) -> Vec<RaftMessage> {
        if let Some(stream_writer) = self.stream_writer(kind) {
            let applies_v2 = stream_writer.applies_v2;
            if !stream_writer.announced.stamped_proposals {
                let stamped: Vec<_> = batch.extract_if(.., |it| is_stamped_proposal(it)).collect();
                self.lost(&stamped, &PostError::NoStamps);
            }
            if !applies_v2 {
                let held = v2_api_support::take_requests(&mut batch);
                self.hold_back(&held);
            }
            let Some(stream_writer) = self.stream_writer(kind) else { return batch };
            let (sent, bytes) = stream_writer.send(batch.iter());
            self.metrics.sent_bytes.increment(bytes as u64);
            return batch.split_off(sent);
        }
        let refused = batch.split_off(batch.len().min(self.pipeline.room()));
        for message in batch {
            self.pipeline.push(message);
        }
        self.post(ctx);
        refused
    }

    /// Counts `lost` messages and reports them to raft. Logs them too, unless the peer is known to
    /// be out of reach.
    pub(super) fn lost(&self, lost: &[RaftMessage], why: &dyn std::fmt::Display) {
        let Some(first) = lost.first() else { return };
        self.metrics.sent_failures.increment(lost.len() as u64);
        if self.active {
            tracing::warn!(
                "message-type" = first.r#type,
                messages = lost.len(),
                "local-member-id" = %self.net.local,
                "remote-peer-id" = %self.id,
                reason = %why,
                "dropped internal Raft message"
            );
        } else {
            tracing::debug!("remote-peer-id" = %self.id, reason = %why, "dropped internal Raft message");
        }
        undelivered(&self.net, self.id, lost);
    }

    /// Reports withheld messages to raft as lost. They contain v2 requests, and the peer would exit
    /// on applying them.
    pub(super) fn hold_back(&self, held: &[RaftMessage]) {
        if !held.is_empty() && self.net.held_back.is_due() {
            tracing::warn!(
                "local-member-id" = %self.net.local,
                "remote-peer-id" = %self.id,
                reason = v2_api_support::WHY_HELD_BACK,
                "held back entries and snapshots"
            );
        }
        undelivered(&self.net, self.id, held);
    }

    /// Handles the peer's response that this member was removed. The response is ignored unless the
    /// peer is a member.
    pub(super) fn handle_removal(&self, error: &dyn std::error::Error) {
        if self.dial {
            self.net.removed(self.id, error);
        }
    }

    fn reached(&mut self) {
        if !self.active {
            self.active = true;
            // Reset the backoff, because a peer that reconnects may have been fixed.
            self.snapshot_backoff = None;
            self.net.liveness.up(self.id);
            self.metrics.active.set(1.0);
            tracing::info!("peer-id" = %self.id, "peer became active");
        }
    }

    fn unreached(&mut self, error: &dyn std::fmt::Display) {
        if self.active {
            self.active = false;
            self.net.liveness.down(self.id);
            self.metrics.active.set(0.0);
            self.metrics.disconnected.increment(1);
            tracing::warn!(
                "peer-id" = %self.id,
                %error,
                "peer became inactive (message send to peer failed)"
            );
        }
    }
}

impl Actor for Peer {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.run_interval(HEARTBEAT, |this, _| this.heartbeat());
        if self.dial {
            self.dial(ctx);
        }
    }

    fn stopped(&mut self, _: &mut Self::Context) {
        self.end_sending();
        self.unreached(&"sending to it has ended");
        self.processes.dialled(None, Instant::now());
        self.export_processes();
    }
}

impl Handler<Deliver> for Peer {
    type Result = ();

    fn handle(&mut self, Deliver(messages): Deliver, ctx: &mut Self::Context) {
        let (mut appends, mut others, mut snapshots) = (Vec::new(), Vec::new(), Vec::new());
        if messages.iter().all(|message| message.r#type == MSG_APP) {
            appends = messages;
        } else {
            for message in messages {
                match message.r#type {
                    MSG_APP => appends.push(message),
                    MSG_SNAP => snapshots.push(message),
                    _ => others.push(message),
                }
            }
        }
        let mut lost = Vec::new();
        for (kind, batch) in [(StreamKind::MsgApp, appends), (StreamKind::Message, others)] {
            if !batch.is_empty() {
                lost.append(&mut self.send_kind(kind, batch, ctx));
            }
        }
        self.lost(&lost, &"sending buffer is full (overloaded network)");
        for snapshot in snapshots {
            self.send_snapshot(snapshot, ctx);
        }
    }
}

impl Handler<Attach> for Peer {
    type Result = ();

    fn handle(&mut self, Attach(stream_writer): Attach, _: &mut Self::Context) {
        let kind = stream_writer.kind;
        self.net.raft.link.do_send(Link::Up(self.id, stream_writer.announced));
        self.processes.attached(Some(stream_writer.process), Instant::now());
        self.export_processes();
        if self.side(kind).stream_writer.replace(stream_writer).is_some() {
            tracing::warn!(
                "stream-writer-type" = kind.label(),
                "local-member-id" = %self.net.local,
                "remote-peer-id" = %self.id,
                "closed an existing TCP streaming connection with remote peer"
            );
        }
        tracing::info!(
            "stream-writer-type" = kind.label(),
            "local-member-id" = %self.net.local,
            "remote-peer-id" = %self.id,
            "established TCP streaming connection with remote peer"
        );
    }
}

impl Handler<Urls> for Peer {
    type Result = ();

    fn handle(&mut self, Urls { urls, dial }: Urls, ctx: &mut Self::Context) {
        if self.urls.set(urls) {
            tracing::info!(
                "local-member-id" = %self.net.local,
                "remote-peer-id" = %self.id,
                "updated remote peer"
            );
        }
        if dial && !self.dial {
            self.dial = true;
            self.dial(ctx);
        }
    }
}

impl Handler<Close> for Peer {
    type Result = ();

    fn handle(&mut self, _: Close, ctx: &mut Self::Context) {
        ctx.stop();
    }
}

impl Handler<StreamUp> for Peer {
    type Result = ();

    fn handle(&mut self, StreamUp(kind, process): StreamUp, _: &mut Self::Context) {
        self.processes.dialled(Some(process), Instant::now());
        self.export_processes();
        let side = self.side(kind);
        side.up = true;
        side.last_error.clear();
        tracing::info!(
            "stream-reader-type" = kind.label(),
            "local-member-id" = %self.net.local,
            "remote-peer-id" = %self.id,
            "established TCP streaming connection with remote peer"
        );
        self.is_reported_down = false;
        // The last probe may have failed only because the peer had not started yet.
        self.metrics.reconnectable.set(1.0);
        self.reached();
    }
}

impl Handler<StreamDown> for Peer {
    type Result = ();

    fn handle(&mut self, StreamDown { kind, url, error }: StreamDown, _: &mut Self::Context) {
        let (local, remote) = (self.net.local, self.id);
        let error = quorate_telemetry::logging::with_causes(&error);
        let side = self.side(kind);
        let was_up = std::mem::take(&mut side.up);
        if was_up {
            tracing::warn!(
                "stream-reader-type" = kind.label(),
                "local-member-id" = %local,
                "remote-peer-id" = %remote,
                %error,
                "lost TCP streaming connection with remote peer"
            );
        } else if side.last_error != error {
            // This member dials ten times a second. A failure that repeats is logged once.
            tracing::warn!(
                "stream-reader-type" = kind.label(),
                "local-member-id" = %local,
                "remote-peer-id" = %remote,
                "remote-peer-url" = %url,
                %error,
                "failed to dial remote peer"
            );
            side.last_error.clone_from(&error);
        }
        if !self.message.up && !self.msgapp.up {
            self.unreached(&error);
            self.processes.dialled(None, Instant::now());
            self.export_processes();
            if !was_up && !std::mem::replace(&mut self.is_reported_down, true) {
                self.net.raft.link.do_send(Link::Down(self.id));
            }
        }
    }
}

impl Handler<GetStatus> for Peer {
    type Result = MessageResult<GetStatus>;

    fn handle(&mut self, _: GetStatus, _: &mut Self::Context) -> Self::Result {
        let attached = |side: &StreamPair| {
            side.stream_writer.as_ref().is_some_and(|stream_writer| !stream_writer.is_closed())
        };
        MessageResult(PeerStatus {
            attached: Streams { message: attached(&self.message), msgapp: attached(&self.msgapp) },
            dialled: Streams { message: self.message.up, msgapp: self.msgapp.up },
            member: self.dial,
        })
    }
}
