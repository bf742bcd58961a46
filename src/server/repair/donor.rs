//! The donor's side of a repair: a healthy member reports its state to a damaged peer, and sends it
//! a copy of its data.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use futures_util::{TryStreamExt, stream};
use http::{Method, StatusCode, header};
use http_body_util::Full;
use parking_lot::Mutex;
use prost::Message;
use quorate_config::Url;
use quorate_core::command::Command;
use quorate_core::raft::MSG_SNAP;
use quorate_core::repair::DamageKind;
use quorate_core::repair::policy::{Health, Offer};
use quorate_core::types::MemberId;
use quorate_proto::{etcdserverpb as pb, raftpb};
use quorate_storage::export::{ExportError, ExportedSnapshot};
use quorate_storage::outgoing::{Database, Form, STALL_TIMEOUT};
use quorate_telemetry::logging::with_causes;
use tokio::sync::mpsc;

use super::wire::{self, CHUNK_BYTES, CopyRequest, PeerState, STALLED};
use crate::actors::applier::snapshot_export;
use crate::actors::raft::HoldLog;
use crate::actors::request::RequestError;
use crate::api::http::response::text_error;
use crate::member::{Actors, Member};
use crate::peer::client::{self, Dialer};
use crate::peer::cluster_info::peer_urls;
use crate::peer::snapshot::{Direction, LIVE_BYTES, Progress};
use crate::runtime::spawn::{Aside, task};
use crate::state::shared::Shared;

/// The parts of a member that are needed to send a copy.
pub struct Donor {
    pub member: Arc<Member>,
    pub shared: Arc<Shared>,
    pub actors: Actors,
    pub dialer: Dialer,
    /// The directory for a temporary copy, if the receiver is slow.
    pub dir: PathBuf,
    /// The thread that sends the copies.
    pub thread: Aside,
}

#[derive(thiserror::Error, Debug)]
enum DonorError {
    #[error("member {0} is not in the donor's cluster")]
    NotListed(MemberId),
    #[error(
        "the donor finds no member that waits for this copy at the registered peer URLs {0:?}; if the member has moved, run `etcdctl member update`"
    )]
    Unconfirmed(Vec<String>),
    #[error("the donor's own data is in doubt, or it is stopping")]
    NotSound,
    #[error("the donor is still sending an earlier copy")]
    Busy,
    #[error("no quorum has committed the barrier")]
    Barrier(#[from] RequestError),
    #[error(transparent)]
    Export(#[from] ExportError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error("the receiver stopped reading")]
    Stalled,
    #[error("the receiver answered {0}")]
    Rejected(StatusCode),
}

struct Service {
    donor: Donor,
    sending_to: Mutex<BTreeSet<u64>>,
}

/// The donor's paths on the peer port.
pub fn router(donor: Donor) -> Router {
    for result in ["done", "failed"] {
        donor.member.metrics().repair_copies.with(&[result]).increment(0);
    }
    let service = Arc::new(Service { donor, sending_to: Mutex::default() });
    Router::new().route(wire::PATH, get(state).post(begin_copy)).with_state(service)
}

async fn state(State(service): State<Arc<Service>>) -> PeerState {
    let members = service.donor.member.now().members.clone();
    let ledger = service.donor.shared.progress_ledger.lock().clone();
    PeerState {
        health: service.donor.health(),
        cluster_id: Some(service.donor.shared.cluster_id.0),
        members: members.members().cloned().collect(),
        removed: members.removed().map(|id| id.0).collect(),
        sending_to: service.sending_to.lock().iter().copied().collect(),
        mounts: ledger.mounts.into_iter().collect(),
        claim: service.donor.shared.claim(),
        restored: service.donor.shared.same_restore.lock().keys().copied().collect(),
        sends_head_last: true,
        is_short: service.donor.shared.disk.notice().is_short,
        reports: ledger.reports.iter().map(|(id, report)| (id.0, report.to_string())).collect(),
    }
}

async fn begin_copy(State(service): State<Arc<Service>>, body: Bytes) -> Response {
    let request: CopyRequest = match serde_json::from_slice(&body) {
        Ok(request) => request,
        Err(error) => return text_error(StatusCode::BAD_REQUEST, &error.to_string()),
    };
    let error = match service.donor.prepare(request).await {
        Ok(url) if service.sending_to.lock().insert(request.member_id) => {
            task(service.send(request, url));
            return StatusCode::ACCEPTED.into_response();
        }
        Ok(_) => DonorError::Busy,
        Err(error) => error,
    };
    let status = match error {
        DonorError::NotListed(_) | DonorError::Unconfirmed(_) => StatusCode::FORBIDDEN,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    text_error(status, &with_causes(&error))
}

impl Service {
    async fn send(self: Arc<Self>, request: CopyRequest, url: Url) {
        let (member, raft) = (MemberId(request.member_id), &self.donor.actors.raft);
        raft.do_send(HoldLog { member, transfer_ended: false });
        let (service, to) = (self.clone(), url.clone());
        let sending = move || async move { service.donor.send(request, &to).await };
        let sent = self.donor.thread.run(sending).await.unwrap_or(Err(DonorError::NotSound));
        raft.do_send(HoldLog { member, transfer_ended: true });
        self.sending_to.lock().remove(&member.0);

        let result = if sent.is_ok() { "done" } else { "failed" };
        self.donor.member.metrics().repair_copies.with(&[result]).increment(1);
        match sent {
            Ok(bytes) => {
                tracing::info!("remote-peer-id" = %member, %url, bytes, "sent a copy to a damaged peer")
            }
            Err(error) => {
                let error = with_causes(&error);
                tracing::warn!("remote-peer-id" = %member, %url, error, "failed to send a copy to a damaged peer");
            }
        }
    }
}

impl Donor {
    fn health(&self) -> Health {
        let now = self.member.now();
        if self.member.is_stopping() {
            return Health::Unknown;
        }
        if now.is_diverged() || now.alarms.has(self.member.id(), pb::AlarmType::Corrupt) {
            return Health::Damaged(DamageKind::Diverged);
        }
        Health::Sound(Offer {
            applied: self.shared.settled().index.0,
            has_leader: self.member.leader().is_some(),
            is_leader: self.member.is_leading(),
            live_bytes: self.shared.sizes().live,
            stored_bytes: self.shared.stored_bytes(),
        })
    }

    /// Checks a request, and commits its barrier. Returns the URL that the copy goes to.
    async fn prepare(&self, request: CopyRequest) -> Result<Url, DonorError> {
        let url = self.confirm(request).await?;
        let Health::Sound(_) = self.health() else { return Err(DonorError::NotSound) };
        // A barrier that is forwarded to the damaged member would only time out.
        if request.barrier && self.member.leader() == Some(MemberId(request.member_id)) {
            return Err(RequestError::NoLeader.into());
        }
        if request.barrier {
            let list_alarms = Command::Alarm(pb::AlarmRequest::default());
            self.member.propose_own(list_alarms).await?;
        }
        Ok(url)
    }

    /// Returns the registered peer URL at which the member confirms that it has sent the request.
    async fn confirm(&self, request: CopyRequest) -> Result<Url, DonorError> {
        let id = MemberId(request.member_id);
        let listed = self.member.now().members.get(id).cloned();
        let listed = listed.filter(|_| request.cluster_id == self.shared.cluster_id.0);
        let listed = listed.ok_or(DonorError::NotListed(id))?;
        for url in peer_urls(&listed) {
            let question = wire::about_copy(Method::GET, request.token).body(Full::default());
            let question = question.expect("a token makes a request");
            let answer = client::call(&self.dialer, &url, question, self.dialer.timeout).await;
            if answer.is_ok_and(|answer| answer.status() == StatusCode::NO_CONTENT) {
                return Ok(url);
            }
        }
        Err(DonorError::Unconfirmed(listed.peer_urls))
    }

    /// Sends a copy of everything applied so far. Returns the size of the database.
    async fn send(&self, request: CopyRequest, url: &Url) -> Result<u64, DonorError> {
        let ExportedSnapshot { snapshot, db, .. } =
            snapshot_export::export(&self.shared, &self.actors.applier, &self.dir, Form::HeadLast)
                .await?;
        let size = db.size;
        let message = raftpb::Message {
            r#type: MSG_SNAP,
            from: self.member.id().0,
            to: request.member_id,
            // Read after the export, so that it is at least the term in which the last entry was
            // committed.
            term: self.member.raft_status().await.map_err(|_| DonorError::NotSound)?.term.0,
            snapshot: Some(snapshot),
            ..Default::default()
        }
        .encode_to_vec();

        let (chunks, mut unsent) = mpsc::channel::<io::Result<Bytes>>(2);
        let put = wire::about_copy(Method::PUT, request.token)
            .header(LIVE_BYTES, size)
            .header(header::HOST, client::host_header(url))
            .header(wire::CHECKSUM, format!("{:x}", crc32c::crc32c(&message)))
            .body(Body::from_stream(stream::poll_fn(move |cx| unsent.poll_recv(cx))))
            .expect("numbers make a request");
        let (mut sender, connection) = self.dialer.http1(url).await?;
        let connection = task(async move { drop(connection.await) });
        let answer = sender.send_request(put);
        let sent = async {
            let to = MemberId(request.member_id);
            let mut progress = Progress::new(self.member.metrics(), Direction::Send, to, size);
            feed(chunks, message, db, &mut progress).await?;
            let answer = tokio::time::timeout(STALLED, answer).await;
            match answer.map_err(|_| DonorError::Stalled)??.status() {
                StatusCode::NO_CONTENT => Ok(progress.get().0),
                status => Err(DonorError::Rejected(status)),
            }
        }
        .await;
        connection.abort();
        sent
    }
}

/// Writes the body of a copy: the length of the message, the message, and `db`.
async fn feed(
    body: mpsc::Sender<io::Result<Bytes>>,
    message: Vec<u8>,
    db: Database,
    progress: &mut Progress,
) -> Result<(), DonorError> {
    let send = async |chunk: Bytes| {
        body.send_timeout(Ok(chunk), STALL_TIMEOUT).await.map_err(|_| DonorError::Stalled)
    };
    send((message.len() as u64).to_be_bytes().to_vec().into()).await?;
    for chunk in message.chunks(CHUNK_BYTES) {
        send(Bytes::copy_from_slice(chunk)).await?;
    }
    let mut chunks = pin!(snapshot_export::chunks(db, CHUNK_BYTES));
    while let Some(chunk) = chunks.try_next().await? {
        progress.add(chunk.len());
        send(chunk).await?;
    }
    Ok(())
}
