//! Transfers snapshots between members: the raft message and then the database, in one POST
//! (docs/internals/etcd/peers.md, "Snapshots").
//!
//! A database is never held in memory in full. The sender streams it from a file, or directly from
//! the engine if its disk has no space. The receiver writes it to a file as it arrives. Both use
//! threads that may block.
//!
//! # The path of a snapshot
//!
//! A follower gets a snapshot when it needs entries that the leader no longer holds in memory.
//!
//! 1. The leader's peer receives a `MsgSnap` from raft.
//! 2. The applier commits all applied entries to the engine (`actors/applier/snapshot_export.rs`).
//!    A single view of the engine is written as a bbolt file. The view may be newer than raft's
//!    offer.
//! 3. The receiver stores the file as `INDEX.snap.db`, and passes the message to raft.
//! 4. If raft accepts it, the WAL writer writes the `.snap` file, the WAL record and the hard
//!    state, and syncs each in this order.
//! 5. The applier fills a new engine beside the old one (`actors/applier/install.rs`). It informs
//!    the lease manager, publishes store and engine together, and informs the watch hub and the
//!    compactor. Readers get both as a pair, so they never mix old and new.
//!
//! After a crash at any step, `assembly/directory/` repairs the data directory at the next start.
//! The WAL record determines which `.snap.db` the engine has to hold.

use std::collections::HashSet;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use actix::prelude::*;
use axum::body::Body;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use prost::Message as _;
use quorate_config::Url;
use quorate_config::duration::GoDuration;
use quorate_core::raft::MSG_SNAP;
use quorate_core::types::MemberId;
use quorate_proto::raftpb::Message as RaftMessage;
use quorate_storage::export::{ExportError, ExportedSnapshot};
use quorate_storage::outgoing::{Database, STALL_TIMEOUT};
use quorate_storage::snap_dir::{SnapDir, SnapError};
use quorate_telemetry::logging::with_causes;
use tokio::sync::mpsc;

use super::codec::{CodecError, MESSAGE_BYTES_MAX, decode_message};
use super::context::PeerContext;
use super::peer::{Peer, undelivered};
use super::pipeline::{Connection, PostError};
use super::v2_api_support;
use crate::actors::applier::{Applier, snapshot_export};
use crate::actors::raft::SnapshotDone;
use crate::state::shared::Shared;

/// The maximum number of snapshots being sent at once, across all peers. Each is a file as large as
/// the database.
const SENDING_MAX: usize = 16;
/// Bytes read from the file at a time.
const READ_BYTES: usize = 256 << 10;
/// The maximum number of received chunks that wait to be written to disk.
const UNWRITTEN_CHUNKS: usize = 16;
/// The backoff after a failed snapshot doubles from the minimum to the maximum, because each
/// attempt reads all the data.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(16);
/// How long a receiver may take to persist the database and respond.
const ANSWER_WITHIN: Duration = Duration::from_secs(300);

/// Makes snapshots for other members.
pub trait Export: Send + Sync {
    /// Exports a database that contains at least everything applied at the time of the call.
    fn export(&self)
    -> Pin<Box<dyn Future<Output = Result<ExportedSnapshot, ExportError>> + Send>>;
}

/// Makes the database from the engine of a running member.
pub struct FromEngine {
    pub shared: Arc<Shared>,
    pub applier: Addr<Applier>,
    pub snapshots: SnapDir,
}

impl Export for FromEngine {
    fn export(
        &self,
    ) -> Pin<Box<dyn Future<Output = Result<ExportedSnapshot, ExportError>> + Send>> {
        let (shared, applier) = (self.shared.clone(), self.applier.clone());
        let dir = self.snapshots.dir().to_path_buf();
        Box::pin(async move { snapshot_export::export(&shared, &applier, &dir).await })
    }
}

/// The snapshot exporter, the directory for received snapshots, and the transfers in progress.
pub struct Snapshots {
    export: Box<dyn Export>,
    dir: SnapDir,
    sending: AtomicUsize,
    /// Indexes of the snapshots that are being received. Each index has a file.
    receiving: Mutex<HashSet<u64>>,
}

impl Snapshots {
    /// Fills in the data of a received snapshot message that has none, from its database on disk.
    pub(super) async fn complete(
        &self,
        message: &mut RaftMessage,
        index: u64,
    ) -> std::io::Result<()> {
        if let Some(snapshot) = message.snapshot.as_mut().filter(|it| it.data.is_empty()) {
            let dir = self.dir.clone();
            let data = tokio::task::spawn_blocking(move || dir.data_of_db(index)).await?;
            snapshot.data = data.map_err(std::io::Error::other)?.into();
        }
        Ok(())
    }

    /// Sends the databases that `export` makes, and receives databases into `dir`.
    pub fn new(export: Box<dyn Export>, dir: SnapDir) -> Self {
        Snapshots { export, dir, sending: AtomicUsize::new(0), receiving: Mutex::default() }
    }
}

/// The pause before the next snapshot for a peer.
#[derive(Clone, Copy)]
pub(super) struct Backoff {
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

/// The body of the POST: the envelope, then the file. `sent` counts bytes as the socket takes them.
///
/// If the database is damaged or its export is aborted, the body ends with an error, so the
/// receiver discards it.
fn body(
    message: &RaftMessage,
    db: Database,
    sent: Arc<AtomicUsize>,
) -> impl Stream<Item = std::io::Result<Bytes>> + Send + 'static {
    let bytes = message.encoded_len();
    let mut envelope = BytesMut::with_capacity(8 + bytes);
    envelope.put_u64(bytes as u64);
    message.encode_raw(&mut envelope);
    let chunks = snapshot_export::chunks(db, READ_BYTES);
    let head = stream::once(std::future::ready(Ok(envelope.freeze())));
    head.chain(chunks).inspect(move |chunk| {
        if let Ok(chunk) = chunk {
            sent.fetch_add(chunk.len(), Ordering::Relaxed);
        }
    })
}

/// Returns an error once the receiver has read nothing for too long, or does not respond after
/// reading everything.
async fn watch(sent: &AtomicUsize, whole: usize) -> SendError {
    let (mut before, mut since) = (0, Instant::now());
    let mut look = tokio::time::interval(STALL_TIMEOUT / 10);
    loop {
        look.tick().await;
        let now = sent.load(Ordering::Relaxed);
        if now != before {
            (before, since) = (now, Instant::now());
        } else if now >= whole && since.elapsed() > ANSWER_WITHIN {
            return SendError::Unanswered;
        } else if now < whole && since.elapsed() > STALL_TIMEOUT {
            return SendError::Stalled;
        }
    }
}

async fn send(
    net: Arc<PeerContext>,
    to: MemberId,
    url: Url,
    mut message: RaftMessage,
) -> Result<usize, SendError> {
    let ExportedSnapshot { snapshot, db, has_v2_keys } = net.snapshots.export.export().await?;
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
    let whole = 8 + bytes + db.size as usize;
    let sent = Arc::<AtomicUsize>::default();
    let body = Body::from_stream(body(&message, db, sent.clone()));
    let posting = async {
        let mut connection = Connection::open(&net, &url).await?;
        if has_v2_keys {
            v2_api_support::check(&mut connection, &net, &url).await?;
        }
        let kind = "application/octet-stream";
        connection.post(&net, to, &url, "/raft/snapshot", kind, body).await
    };
    tokio::select! {
        posted = posting => posted?,
        error = watch(&sent, whole) => return Err(error),
    }
    Ok(whole)
}

impl Peer {
    /// Sends the snapshot that raft requests in `message`, with a freshly exported database.
    pub(super) fn send_snapshot(&mut self, message: RaftMessage, ctx: &mut Context<Self>) {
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
        let sending = send(net, to, url.clone(), message).into_actor(self);
        ctx.spawn(sending.map(move |result, this, _| {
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
    pub(super) fn end_sending(&mut self) {
        if std::mem::take(&mut self.sending_snapshot) {
            self.net.snapshots.sending.fetch_sub(1, Ordering::Relaxed);
            let label = self.id.to_string();
            self.net.metrics.snapshot_send_inflights.with(&[&label]).decrement(1.0);
        }
    }
}

/// Why a snapshot was not received.
#[derive(thiserror::Error, Debug)]
pub enum ReceiveError {
    #[error("it was cut short after {0} bytes")]
    Short(u64),
    #[error("nothing arrived for {0:?}")]
    Silent(Duration),
    #[error("connection failed: {0}")]
    Body(#[from] axum::Error),
    #[error("the message is {0} bytes long, more than {MESSAGE_BYTES_MAX}")]
    TooLarge(u64),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error("a snapshot at index {0} is being received already")]
    Twice(u64),
    #[error(transparent)]
    Disk(#[from] SnapError),
    #[error("member is stopping")]
    Stopped,
}

/// The body of a snapshot's POST.
pub struct Incoming {
    frames: axum::body::BodyDataStream,
    patience: Duration,
    /// Bytes that were read from the body but not consumed yet.
    rest: Bytes,
    /// Bytes read so far.
    pub received: u64,
}

impl Incoming {
    /// `patience` is the idle timeout. There is no timeout for the transfer as a whole.
    pub fn new(body: Body, patience: Duration) -> Self {
        Incoming { frames: body.into_data_stream(), patience, rest: Bytes::new(), received: 0 }
    }

    /// The next bytes. `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ReceiveError> {
        if !self.rest.is_empty() {
            return Ok(Some(std::mem::take(&mut self.rest)));
        }
        match tokio::time::timeout(self.patience, self.frames.next()).await {
            Ok(None) => Ok(None),
            Ok(Some(frame)) => {
                let frame = frame?;
                self.received += frame.len() as u64;
                Ok(Some(frame))
            }
            Err(_) => Err(ReceiveError::Silent(self.patience)),
        }
    }

    /// Exactly `count` bytes.
    async fn exactly(&mut self, count: usize) -> Result<Bytes, ReceiveError> {
        // The count comes from the network and is untrusted, so the initial allocation is capped.
        let mut bytes = BytesMut::with_capacity(count.min(READ_BYTES));
        while bytes.len() < count {
            let Some(mut part) = self.next().await? else {
                return Err(ReceiveError::Short(self.received));
            };
            bytes.extend_from_slice(&part.split_to(part.len().min(count - bytes.len())));
            self.rest = part;
        }
        Ok(bytes.freeze())
    }

    /// Reads the raft message at the start of the body.
    ///
    /// # Errors
    /// Can return any error except a disk error.
    pub async fn message(&mut self) -> Result<RaftMessage, ReceiveError> {
        let bytes = self.exactly(8).await?.get_u64();
        if bytes > MESSAGE_BYTES_MAX as u64 {
            return Err(ReceiveError::TooLarge(bytes));
        }
        Ok(decode_message(self.exactly(bytes as usize).await?)?)
    }

    /// Writes the rest of the body to the database file for the snapshot at `index`, and returns
    /// its length. On return, the file is durable under its final name.
    ///
    /// # Errors
    /// Can return any error except `TooLarge` and `Codec`. No file is left behind.
    pub async fn database(
        &mut self,
        net: &Arc<PeerContext>,
        index: u64,
    ) -> Result<u64, ReceiveError> {
        let held = ReceiveGuard::new(net, index).ok_or(ReceiveError::Twice(index))?;
        let (to_disk, mut parts) = mpsc::channel::<Part>(UNWRITTEN_CHUNKS);
        let writing = tokio::task::spawn_blocking(move || {
            // The guard moves into this thread, so the index is released only after the file is
            // closed, even if the sender disconnects.
            let held = held;
            let mut file = held.net.snapshots.dir.receive_db(index)?;
            loop {
                match parts.blocking_recv() {
                    Some(Part::Bytes(bytes)) => file.write(&bytes)?,
                    Some(Part::End) => {
                        let size = file.size();
                        file.finish()?;
                        return Ok(size);
                    }
                    // The transfer was aborted. Dropping the unfinished file removes it.
                    None => return Err(ReceiveError::Stopped),
                }
            }
        });
        let read = async {
            while let Some(bytes) = self.next().await? {
                // If the writer has failed, its error is collected below.
                if to_disk.send(Part::Bytes(bytes)).await.is_err() {
                    return Ok(());
                }
            }
            to_disk.send(Part::End).await.ok();
            Ok::<_, ReceiveError>(())
        }
        .await;
        drop(to_disk);
        let written = writing.await.unwrap_or(Err(ReceiveError::Stopped));
        read.and(written)
    }
}

/// A message to the thread that writes the file.
enum Part {
    Bytes(Bytes),
    End,
}

/// The exclusive right to write the database file for an index.
struct ReceiveGuard {
    net: Arc<PeerContext>,
    index: u64,
}

impl ReceiveGuard {
    fn new(net: &Arc<PeerContext>, index: u64) -> Option<Self> {
        let free = net.snapshots.receiving.lock().insert(index);
        free.then(|| ReceiveGuard { net: net.clone(), index })
    }
}

impl Drop for ReceiveGuard {
    fn drop(&mut self) {
        self.net.snapshots.receiving.lock().remove(&self.index);
    }
}
