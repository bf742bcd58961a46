//! The receiver of a snapshot: checks its room, stores the database, and passes the message to
//! raft.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Request, StatusCode};
use axum::response::{IntoResponse, Response};
use failpoint::failpoint;
use prost::Message as _;
use quorate_config::duration::GoDuration;
use quorate_core::raft::MSG_SNAP;
use quorate_core::space::copy_size::snapshot_bytes;
use quorate_core::space::space_account::Writer;
use quorate_core::types::MemberId;
use quorate_proto::raftpb;
use quorate_storage::install::InstallError;
use quorate_storage::outgoing::Form;
use quorate_telemetry::metrics::InFlight;

use super::{
    Direction, HEAD_LAST_PATH, Incoming, LIVE_BYTES, Progress, ReceiveError, SENDER_IS_SHORT,
    STORED_BYTES, Snapshots,
};
use crate::actors::raft::StepSnapshot;
use crate::peer::context::PeerContext;
use crate::peer::raft_routes::{
    PeerHandler, check_post, refuse, refuse_cluster, refuse_message, text_of, with_cluster,
};
use crate::runtime::spawn::blocking;
use crate::state::shared::{ROOM_POLL, SpaceReservation};

/// The metric label of a sender whose request did not name it.
const UNKNOWN_SENDER: &str = "UNKNOWN_SNAPSHOT_SENDER";
/// A refusal for lack of space is repeated for this long, or for thrice as long as the attempt
/// took. etcd sends again at once, and would read its whole database all the time.
const REFUSE_FOR: Duration = Duration::from_secs(5);

/// The sizes of a snapshot whose head comes last.
#[derive(Clone, Copy)]
struct StreamSizes {
    /// The sender's live bytes.
    live: u64,
    /// The disk space that this member needs for them.
    needed: u64,
}

impl Snapshots {
    fn stream_sizes(&self, headers: &HeaderMap) -> StreamSizes {
        let number = |name| text_of(headers, name).and_then(|text| text.parse().ok());
        let live = number(LIVE_BYTES).unwrap_or(0);
        StreamSizes { live, needed: self.installer.stream_bytes(live, number(STORED_BYTES)) }
    }

    fn standing_refusal(&self) -> Option<String> {
        let refusal = self.refusal.lock().clone();
        refusal.filter(|(until, _)| Instant::now() < *until).map(|(_, text)| text)
    }

    fn refuse_for_space(&self, text: &str, took: Duration) {
        *self.refusal.lock() = Some((Instant::now() + REFUSE_FOR.max(3 * took), text.to_owned()));
    }

    async fn reserve(&self, needed: u64) -> Result<SpaceReservation, InstallError> {
        let Some(shared) = &self.shared else { return Ok(SpaceReservation::default()) };
        let reserved = shared.reserve_space(Writer::ReceivedSnapshot, needed).await;
        reserved.map_err(|room| InstallError::NoRoom { needed, room })
    }

    /// Ends when a transfer has to be given up.
    async fn abort(&self, reservation: &SpaceReservation) -> ReceiveError {
        while !self.is_closed.load(Ordering::Relaxed) {
            if reservation.is_revoked() {
                return ReceiveError::Revoked;
            }
            tokio::time::sleep(ROOM_POLL).await;
        }
        ReceiveError::Stopped
    }
}

/// Tells a sender whether a snapshot would fit, before it reads its engine.
pub(in crate::peer) async fn offer(
    State(peer_handler): State<Arc<PeerHandler>>,
    headers: HeaderMap,
) -> Response {
    let net = &peer_handler.net;
    if let Some(response) = refuse_cluster(net, &headers) {
        return response;
    }
    let (snapshots, needed) = (&net.snapshots, net.snapshots.stream_sizes(&headers).needed);
    let room = snapshots.shared.as_ref().and_then(|shared| shared.disk.snapshot_room());
    let refusal = snapshots.standing_refusal().or_else(|| {
        let text =
            InstallError::NoRoom { needed, room: room.filter(|it| *it < needed)? }.to_string();
        log_failure(net, text_of(&headers, "X-Server-From").unwrap_or_default(), &text);
        snapshots.refuse_for_space(&text, Duration::ZERO);
        Some(text)
    });
    match refusal {
        Some(text) => refuse(net, StatusCode::INSUFFICIENT_STORAGE, &text),
        None => with_cluster(net, StatusCode::OK.into_response()),
    }
}

fn log_failure(net: &PeerContext, sender: &str, text: &str) {
    tracing::warn!(
        "local-member-id" = %net.local,
        "remote-snapshot-sender-id" = sender,
        error = text,
        "failed to receive database snapshot"
    );
}

pub(in crate::peer) async fn receive(
    State(peer_handler): State<Arc<PeerHandler>>,
    request: Request<Body>,
) -> Response {
    let remote = match check_post(&peer_handler, &request) {
        Ok(remote) => remote,
        Err(response) => return *response,
    };
    // The work goes on if the sender disconnects, so that stored data always reaches raft.
    let net = peer_handler.net.clone();
    let received = tokio::spawn(async move { answer(&net, &remote, request).await }).await;
    received.unwrap_or_else(|_| StatusCode::SERVICE_UNAVAILABLE.into_response())
}

async fn answer(net: &Arc<PeerContext>, remote: &str, request: Request<Body>) -> Response {
    let started = Instant::now();
    let failed = |from: &str, status: StatusCode, text: String| {
        net.metrics.snapshot_receive_failures.with(&[from]).increment(1);
        log_failure(net, remote, &text);
        refuse(net, status, &text)
    };
    let is_stream = request.uri().path() == HEAD_LAST_PATH;
    let stream = is_stream.then(|| net.snapshots.stream_sizes(request.headers()));
    let mut incoming = Incoming::new(request.into_body(), net.options.read_timeout);
    let mut message = match incoming.message().await {
        Ok(message) => message,
        Err(error) => {
            let text = format!("failed to decode raft message ({error})");
            return failed(UNKNOWN_SENDER, StatusCode::BAD_REQUEST, text);
        }
    };
    let from = MemberId(message.from).to_string();
    net.metrics.peer_received_bytes.with(&[&from]).increment(message.encoded_len() as u64);
    if message.r#type != MSG_SNAP {
        return failed(&from, StatusCode::BAD_REQUEST, "wrong raft message type".to_string());
    }
    if let Some(response) = refuse_message(net, remote, message.from, message.to) {
        return response;
    }
    let snapshot = message.snapshot.clone().unwrap_or_default();
    let Some(index) = snapshot.metadata.as_ref().map(|it| it.index).filter(|index| *index > 0)
    else {
        let text = "failed to process raft message (the snapshot has no index)".to_string();
        return failed(&from, StatusCode::INTERNAL_SERVER_ERROR, text);
    };
    if let Some(text) = net.snapshots.standing_refusal() {
        net.metrics.snapshot_receive_failures.with(&[&from]).increment(1);
        return refuse(net, StatusCode::INSUFFICIENT_STORAGE, &text);
    }
    tracing::info!(
        "local-member-id" = %net.local,
        "remote-snapshot-sender-id" = from,
        "incoming-snapshot-index" = index,
        "receiving database snapshot"
    );
    let in_flight = InFlight::new(net.metrics.snapshot_receive_inflights.with(&[&from]));
    let saved = async {
        let held = ReceiveGuard::new(net, index)?;
        Ok((store(net, &mut incoming, MemberId(message.from), snapshot, stream).await?, held))
    };
    let saved: Result<_, ReceiveError> = saved.await;
    drop(in_flight);
    let ((bytes, snapshot), _held) = match saved {
        Ok(saved) => saved,
        Err(ReceiveError::Store(error)) if error.is_full() => {
            net.snapshots.refuse_for_space(&error.to_string(), started.elapsed());
            return failed(&from, StatusCode::INSUFFICIENT_STORAGE, error.to_string());
        }
        Err(error) => {
            let mut text = format!("failed to save KV snapshot ({error})");
            if let Some(shared) = &net.snapshots.shared
                && shared.disk_of(MemberId(message.from)).current(shared.now()).is_short
            {
                text += &format!("; {SENDER_IS_SHORT}");
            }
            return failed(&from, StatusCode::INTERNAL_SERVER_ERROR, text);
        }
    };
    message.snapshot = Some(snapshot);
    net.metrics.peer_received_bytes.with(&[&from]).increment(bytes);
    tracing::info!(
        "local-member-id" = %net.local,
        "remote-snapshot-sender-id" = from,
        "incoming-snapshot-index" = index,
        "download-took" = %GoDuration::from(started.elapsed()),
        bytes,
        "received and saved database snapshot"
    );
    failpoint!("snapshotBeforeStep");
    // The data is durable before raft knows of it.
    if let Ok(false) = net.raft.step_snapshot.send(StepSnapshot(message)).await {
        discard(net, index).await;
    }
    net.metrics.snapshot_receive_success.with(&[&from]).increment(1);
    net.metrics.snapshot_receive_seconds.with(&[&from]).record(started.elapsed());
    with_cluster(net, StatusCode::NO_CONTENT.into_response())
}

/// Makes the database of `snapshot` durable, and returns its length and the complete snapshot.
/// `stream` is set if the head comes last. No file is left after an error.
async fn store(
    net: &PeerContext,
    incoming: &mut Incoming,
    from: MemberId,
    snapshot: raftpb::Snapshot,
    stream: Option<StreamSizes>,
) -> Result<(u64, raftpb::Snapshot), ReceiveError> {
    let (form, size) = match stream {
        Some(sizes) => (Form::HeadLast, sizes.live),
        None => (Form::File, incoming.file_size().await?),
    };
    let needed = stream.map_or(size, |sizes| sizes.needed);
    let Snapshots { installer, shared, .. } = &net.snapshots;
    let room = shared.as_ref().and_then(|shared| shared.disk.snapshot_room());
    let (installer, reservation) = (installer.clone(), net.snapshots.reserve(needed).await?);
    let mut progress = Progress::new(net.metrics, Direction::Receive, from, size);
    let stored = async {
        let transfer = on_disk(move || installer.receive(&snapshot, form)).await?;
        let transfer =
            incoming.store(transfer, &mut progress, net.snapshots.abort(&reservation)).await?;
        let old_bytes = shared.as_ref().map_or(0, |shared| shared.sizes().physical);
        on_disk(move || transfer.check_room(old_bytes).and_then(|()| transfer.finish())).await
    };
    let error = match stored.await {
        Ok(snapshot) => return Ok((progress.get().0, snapshot)),
        Err(error) => error,
    };
    let has_filled_disk = match &error {
        ReceiveError::Store(InstallError::NoRoom { .. }) => false,
        ReceiveError::Store(error) => error.is_full(),
        error => matches!(error, ReceiveError::Revoked),
    };
    let Some(room) = room.filter(|_| has_filled_disk) else { return Err(error) };
    let (received, size) = progress.get();
    Err(InstallError::NoRoom { needed: snapshot_bytes(room, received, size), room }.into())
}

async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, InstallError> + Send + 'static,
) -> Result<T, ReceiveError> {
    Ok(blocking(work).await.map_err(|_| ReceiveError::Stopped)??)
}

/// Removes the data of a snapshot that raft has refused, since the next one may need its space.
async fn discard(net: &PeerContext, index: u64) {
    let installer = net.snapshots.installer.clone();
    match on_disk(move || installer.discard(index)).await {
        Ok(()) => {
            tracing::info!("snapshot-index" = index, "discarded a snapshot that raft does not need")
        }
        Err(error) => {
            tracing::warn!(%error, "cannot remove an unneeded snapshot; the next start does")
        }
    }
}

/// The exclusive right to store or discard the data for an index.
struct ReceiveGuard {
    net: Arc<PeerContext>,
    index: u64,
}

impl ReceiveGuard {
    fn new(net: &Arc<PeerContext>, index: u64) -> Result<Self, ReceiveError> {
        let mut receiving = net.snapshots.receiving.lock();
        if net.snapshots.is_closed.load(Ordering::Relaxed) {
            return Err(ReceiveError::Stopped);
        }
        net.snapshots.has_received.store(true, Ordering::Relaxed);
        let guard = receiving.insert(index).then(|| ReceiveGuard { net: net.clone(), index });
        guard.ok_or(ReceiveError::Twice(index))
    }
}

impl Drop for ReceiveGuard {
    fn drop(&mut self) {
        self.net.snapshots.receiving.lock().remove(&self.index);
    }
}
