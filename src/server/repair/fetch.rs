//! Requests a copy from a donor, and stores it.

use std::time::Duration;

use http::{Request, StatusCode};
use http_body_util::Full;
use prost::Message;
use quorate_config::Url;
use quorate_core::repair::lineage::Lineage;
use quorate_core::repair::policy::{Health, Need};
use quorate_core::types::{ClusterId, MemberId, Term};
use quorate_proto::raftpb;
use quorate_storage::install::InstallError;
use quorate_storage::outgoing::Form;
use quorate_storage::repair::ReceivedCopy;
use quorate_telemetry::metrics::Metrics;
use tokio::sync::oneshot;

use super::port::Delivery;
use super::wire::{self, CopyRequest, PeerState, STALLED, hex_header};
use super::{Repair, on_disk};
use crate::peer::client::{self, CallError};
use crate::peer::raft_routes::text_of;
use crate::peer::snapshot::{Direction, Incoming, LIVE_BYTES, Progress, ReceiveError};

/// The interval for checking that the donor is still preparing the copy, which takes time in
/// proportion to its data.
const DONOR_POLL: Duration = Duration::from_secs(1);

/// Why a copy did not arrive. A retry may succeed, unless this member's disk has failed.
#[derive(thiserror::Error, Debug)]
pub(super) enum FetchError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("{0}")]
    Declined(String),
    #[error("the donor has given up or hangs; its log says why")]
    Abandoned,
    #[error("the copy did not arrive")]
    Receive(#[source] ReceiveError),
    #[error("the copy {0}")]
    Invalid(&'static str),
    #[error(transparent)]
    Disk(InstallError),
}

impl From<InstallError> for FetchError {
    fn from(error: InstallError) -> Self {
        ReceiveError::Store(error).into()
    }
}

impl From<ReceiveError> for FetchError {
    fn from(error: ReceiveError) -> Self {
        match error {
            ReceiveError::Store(error) if error.is_of_the_disk() => FetchError::Disk(error),
            error => FetchError::Receive(error),
        }
    }
}

impl Repair {
    pub(super) async fn fetch(
        &self,
        url: &Url,
        request: CopyRequest,
        need: Need,
        live_bytes: u64,
        lineage: Lineage,
    ) -> Result<ReceivedCopy, FetchError> {
        let (deliver, delivery) = oneshot::channel();
        self.port.lock().awaited = Some((request.token, deliver));

        let dialer = &self.deps.dialer;
        let post = Request::post(wire::PATH).body(Full::new(wire::json(&request)));
        let timeout = self.deps.config.raft.request_timeout() + 2 * dialer.timeout;
        let answer =
            client::call(dialer, url, post.expect("a path makes a request"), timeout).await?;
        if answer.status() != StatusCode::ACCEPTED {
            let text = String::from_utf8_lossy(answer.body());
            return Err(FetchError::Declined(text.trim().chars().take(500).collect()));
        }
        // This member is about to be repaired, so other damaged members must not count it as
        // damaged and give up.
        self.port.lock().health = Health::Unknown;
        tracing::info!(%url, "fetching a copy from a peer");

        let abandoned = async {
            tokio::time::sleep(DONOR_POLL).await;
            while PeerState::of(&dialer.within(STALLED), url)
                .await
                .sending_to
                .contains(&request.member_id)
            {
                tokio::time::sleep(DONOR_POLL).await;
            }
        };
        // The donor's disk may hang. The timeout assumes that a working disk reads more than 1 MiB
        // a second.
        let patience = Duration::from_secs(60 + (live_bytes >> 20));
        tokio::select! {
            biased;
            Ok(delivery) = delivery => self.receive(delivery, request, need, lineage).await,
            _ = tokio::time::timeout(patience, abandoned) => Err(FetchError::Abandoned),
        }
    }

    async fn receive(
        &self,
        delivery: Delivery,
        request: CopyRequest,
        need: Need,
        lineage: Lineage,
    ) -> Result<ReceivedCopy, FetchError> {
        let checksum = hex_header(delivery.request.headers(), wire::CHECKSUM);
        let live = text_of(delivery.request.headers(), LIVE_BYTES).and_then(|it| it.parse().ok());
        let mut incoming = Incoming::new(delivery.request.into_body(), STALLED);
        let message = incoming.message().await?;
        check(&message, request.member_id, need).map_err(FetchError::Invalid)?;

        let size = live.ok_or(FetchError::Invalid("does not state its size"))?;
        let snapshot = message.snapshot.clone().expect("it was checked");
        let (installer, expected) = (self.deps.installer.clone(), snapshot.clone());
        let transfer = on_disk(move || installer.receive(&expected, Form::HeadLast)).await?;
        let from = MemberId(message.from);
        let mut progress = Progress::new(Metrics::global(), Direction::Receive, from, size);
        let transfer = incoming.store(transfer, &mut progress, std::future::pending()).await?;
        transfer.check_end()?;
        if checksum != Some(crc32c::crc32c(&message.encode_to_vec()).into()) {
            return Err(FetchError::Invalid("does not match its checksum"));
        }
        delivery.arrived.send(()).ok();
        let installer = self.deps.installer.clone();
        on_disk(move || installer.forget_received().and_then(|()| transfer.finish())).await?;
        Ok(ReceivedCopy {
            lineage,
            cluster_id: ClusterId(request.cluster_id),
            member_id: MemberId(request.member_id),
            term: Term(message.term),
            snapshot,
        })
    }
}

/// Checks that member `own` can start from the copy.
fn check(message: &raftpb::Message, own: u64, need: Need) -> Result<(), &'static str> {
    let metadata = message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
    let metadata = metadata.filter(|it| it.index > 0 && (1..=message.term).contains(&it.term));
    let metadata = metadata.ok_or("has no valid position")?;
    let lists_own = |it: &raftpb::ConfState| it.voters.contains(&own) || it.learners.contains(&own);
    if !metadata.conf_state.as_ref().is_some_and(lists_own) {
        return Err("does not list this member");
    }
    match need {
        Need::AtLeast(index) if metadata.index < index => {
            Err("is older than this member's snapshot")
        }
        Need::Accepted(term) if metadata.term != term.0 => Err("is not the one that was accepted"),
        _ => Ok(()),
    }
}
