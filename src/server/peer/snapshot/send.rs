//! The sender of a snapshot.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use actix::prelude::*;
use axum::body::Body;
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{Stream, StreamExt, stream};
use http::request::Builder;
use http::{Request, StatusCode};
use prost::Message as _;
use quorate_config::Url;
use quorate_config::duration::GoDuration;
use quorate_core::raft::MSG_SNAP;
use quorate_core::types::MemberId;
use quorate_proto::raftpb::Message as RaftMessage;
use quorate_storage::export::{ExportError, ExportedSnapshot};
use quorate_storage::outgoing::{Database, Form, STALL_TIMEOUT};
use quorate_telemetry::logging::with_causes;

use super::{Direction, FILE_PATH, HEAD_LAST_PATH, LIVE_BYTES, Progress, STORED_BYTES};
use crate::actors::applier::snapshot_export;
use crate::actors::raft::SnapshotDone;
use crate::peer::codec::MESSAGE_BYTES_MAX;
use crate::peer::context::PeerContext;
use crate::peer::peer::{Peer, undelivered};
use crate::peer::pipeline::{Connection, PostError};
use crate::peer::v2_api_support;

/// The maximum number of snapshots being sent at once, across all peers. Each reads the whole
/// engine.
const SENDING_MAX: usize = 16;
/// Bytes read from the database at a time.
const READ_BYTES: usize = 256 << 10;
/// The backoff after a failed snapshot doubles from the minimum to the maximum, because each
/// attempt reads all the data.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(16);
/// How long a receiver may take to persist the database and respond.
const ANSWER_WITHIN: Duration = Duration::from_secs(300);

/// The pause before the next snapshot for a peer.
#[derive(Clone, Copy)]
pub(in crate::peer) struct Backoff {
    since: Instant,
    pause: Duration,
}

impl Backoff {
    fn after(last: Option<Backoff>) -> Self {
        let pause = last.map_or(BACKOFF_MIN, |last| BACKOFF_MAX.min(2 * last.pause));
        Backoff { since: Instant::now(), pause }
    }
}

/// Why a snapshot was not sent.
#[derive(thiserror::Error, Debug)]
enum SendError {
    #[error("cannot make it")]
    Export(#[from] ExportError),
    #[error(transparent)]
    Post(#[from] PostError),
    #[error("the receiver took nothing for {STALL_TIMEOUT:?}")]
    Stalled,
    #[error("the receiver did not answer within {ANSWER_WITHIN:?}")]
    Unanswered,
    #[error(
        "the state of the v2 API makes its message {0} bytes long, more than {MESSAGE_BYTES_MAX}: delete keys of the \
         v2 API"
    )]
    TooLarge(usize),
}

impl SendError {
    /// Whether the attempt got as far as reading the database.
    fn was_costly(&self) -> bool {
        match self {
            SendError::Export(error) => matches!(error, ExportError::Write(_)),
            _ => true,
        }
    }
}

/// How much of the body the socket has taken.
#[derive(Default)]
struct Sent {
    bytes: AtomicUsize,
    is_whole: AtomicBool,
}

/// The body of the POST: the envelope, then the database.
///
/// If the database is damaged or its export is aborted, the body ends with an error, so the
/// receiver discards it.
fn body(
    message: &RaftMessage,
    db: Database,
    mut progress: Progress,
    sent: Arc<Sent>,
) -> impl Stream<Item = std::io::Result<Bytes>> + Send + 'static {
    let bytes = message.encoded_len();
    let mut envelope = BytesMut::with_capacity(8 + bytes);
    envelope.put_u64(bytes as u64);
    message.encode_raw(&mut envelope);
    let length = |chunk: &std::io::Result<Bytes>| chunk.as_ref().map_or(0, Bytes::len);
    let chunks =
        snapshot_export::chunks(db, READ_BYTES).inspect(move |it| progress.add(length(it)));
    let head = stream::once(std::future::ready(Ok(envelope.freeze())));
    let ended = sent.clone();
    let end = stream::poll_fn(move |_| {
        ended.is_whole.store(true, Ordering::Relaxed);
        Poll::Ready(None)
    });
    head.chain(chunks).chain(end).inspect(move |chunk| {
        sent.bytes.fetch_add(length(chunk), Ordering::Relaxed);
    })
}

/// Returns an error once the receiver has read nothing for too long, or does not respond after
/// reading everything.
async fn watch(sent: &Sent) -> SendError {
    let (mut before, mut since) = (0, Instant::now());
    let mut look = tokio::time::interval(STALL_TIMEOUT / 10);
    loop {
        look.tick().await;
        let now = sent.bytes.load(Ordering::Relaxed);
        let is_whole = sent.is_whole.load(Ordering::Relaxed);
        if now != before {
            (before, since) = (now, Instant::now());
        } else if is_whole && since.elapsed() > ANSWER_WITHIN {
            return SendError::Unanswered;
        } else if !is_whole && since.elapsed() > STALL_TIMEOUT {
            return SendError::Stalled;
        }
    }
}

/// Adds the headers from which the receiver estimates the space that it needs.
fn with_sizes(net: &PeerContext, request: Builder, live: u64) -> Builder {
    let request = request.header(LIVE_BYTES, live);
    match net.snapshots.shared.as_ref().and_then(|shared| shared.stored_bytes()) {
        Some(stored) => request.header(STORED_BYTES, stored),
        None => request,
    }
}

/// Asks the receiver which form it takes. Fails if it has no room.
async fn form_for(net: &PeerContext, url: &Url) -> Result<Form, PostError> {
    let live = net.snapshots.shared.as_ref().map_or(0, |shared| shared.sizes().live);
    let question = with_sizes(net, Request::get(HEAD_LAST_PATH), live);
    match Connection::open(net, url).await?.get_with(net, url, question).await? {
        (StatusCode::OK, _) => Ok(Form::HeadLast),
        (status @ StatusCode::INSUFFICIENT_STORAGE, text) => {
            let text = String::from_utf8_lossy(&text).trim().to_owned();
            Err(PostError::Refused { status: status.as_u16(), text })
        }
        _ => Ok(Form::File),
    }
}

async fn send(
    net: Arc<PeerContext>,
    to: MemberId,
    url: Url,
    mut message: RaftMessage,
) -> Result<usize, SendError> {
    let form = tokio::time::timeout(STALL_TIMEOUT, form_for(&net, &url)).await;
    let form = form.map_err(|_| SendError::Stalled)??;
    let ExportedSnapshot { snapshot, db, has_v2_keys } = net.snapshots.export.export(form).await?;
    tracing::info!(
        "snapshot-index" = snapshot.metadata.as_ref().map_or(0, |metadata| metadata.index),
        "remote-peer-id" = %to,
        bytes = db.size,
        "start to send database snapshot"
    );
    message.snapshot = Some(snapshot);
    let bytes = message.encoded_len();
    if bytes > MESSAGE_BYTES_MAX {
        return Err(SendError::TooLarge(bytes));
    }
    // The receiver's process may have been replaced since the question. Then it lacks the path.
    let (request, checks_v2) = match db.form {
        Form::HeadLast => (with_sizes(&net, Request::post(HEAD_LAST_PATH), db.size), false),
        Form::File => (Request::post(FILE_PATH), has_v2_keys),
    };
    let (progress, sent) =
        (Progress::new(net.metrics, Direction::Send, to, db.size), Arc::default());
    let body = Body::from_stream(body(&message, db, progress, Arc::clone(&sent)));
    let posting = async {
        let mut connection = Connection::open(&net, &url).await?;
        if checks_v2 {
            v2_api_support::check(&mut connection, &net, &url).await?;
        }
        connection.post(&net, to, &url, request, "application/octet-stream", body).await
    };
    tokio::select! {
        posted = posting => posted?,
        error = watch(&sent) => return Err(error),
    }
    Ok(sent.bytes.load(Ordering::Relaxed))
}

impl Peer {
    /// Sends the snapshot that raft requests in `message`, with a freshly exported database.
    pub(in crate::peer) fn send_snapshot(&mut self, message: RaftMessage, ctx: &mut Context<Self>) {
        let sending = &self.net.snapshots.sending;
        if self.sending_snapshot {
            // Raft is informed when the current transfer ends, and then requests another snapshot
            // if it still needs one.
            tracing::warn!(
                "remote-peer-id" = %self.id,
                "ignored a snapshot for a peer that is being sent one"
            );
            return;
        }
        if self.snapshot_backoff.is_some_and(|backoff| backoff.since.elapsed() < backoff.pause) {
            // Raft retries after the next heartbeat.
            return undelivered(&self.net, self.id, &[message]);
        }
        if sending.load(Ordering::Relaxed) >= SENDING_MAX {
            return self.lost(&[message], &"too many snapshots are being sent");
        }
        sending.fetch_add(1, Ordering::Relaxed);
        self.sending_snapshot = true;
        let (net, to, url) = (self.net.clone(), self.id, self.urls.pick());
        let label = to.to_string();
        net.metrics.snapshot_send_inflights.with(&[&label]).increment(1.0);
        let started = Instant::now();
        let address = url.clone();
        let sending = self.net.snapshots.thread.run(move || send(net, to, address, message));
        ctx.spawn(sending.into_actor(self).map(move |result, this, _| {
            let result = result.unwrap_or(Err(ExportError::Stopped.into()));
            this.snapshot_sent(&label, &url, started.elapsed(), result);
        }));
    }

    fn snapshot_sent(
        &mut self,
        label: &str,
        url: &Url,
        took: Duration,
        result: Result<usize, SendError>,
    ) {
        self.end_sending();
        let metrics = self.net.metrics;
        match result {
            Ok(bytes) => {
                self.snapshot_backoff = None;
                metrics.snapshot_send_success.with(&[label]).increment(1);
                metrics.snapshot_send_seconds.with(&[label]).record(took);
                self.metrics.sent_bytes.increment(bytes as u64);
                self.net.raft.snapshot_done.do_send(SnapshotDone { to: self.id, ok: true });
                tracing::info!(
                    "remote-peer-id" = %self.id,
                    bytes,
                    took = %GoDuration::from(took),
                    "sent database snapshot"
                );
            }
            Err(error) => {
                metrics.snapshot_send_failures.with(&[label]).increment(1);
                self.metrics.sent_failures.increment(1);
                self.urls.failed(url);
                if error.was_costly() {
                    self.snapshot_backoff = Some(Backoff::after(self.snapshot_backoff));
                }
                if let SendError::Post(PostError::Removed { .. }) = &error {
                    self.handle_removal(&error);
                }
                tracing::warn!(
                    "remote-peer-id" = %self.id,
                    error = %with_causes(&error),
                    "failed to send database snapshot"
                );
                let lost = RaftMessage { r#type: MSG_SNAP, ..RaftMessage::default() };
                undelivered(&self.net, self.id, &[lost]);
            }
        }
    }

    /// Releases this peer's snapshot slot, whether or not the snapshot arrived.
    pub(in crate::peer) fn end_sending(&mut self) {
        if std::mem::take(&mut self.sending_snapshot) {
            self.net.snapshots.sending.fetch_sub(1, Ordering::Relaxed);
            let label = self.id.to_string();
            self.net.metrics.snapshot_send_inflights.with(&[&label]).decrement(1.0);
        }
    }
}
