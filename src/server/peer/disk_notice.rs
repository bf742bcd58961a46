//! Notifies the peers while this member's disk is nearly full, is stalled or is being defragmented,
//! and receives their notices.
//!
//! A member with nothing to report sends nothing. The response has the receiver's own notice.
//! etcd responds with 404.

use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, State};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use bytes::Bytes;
use futures_util::future::join_all;
use http::{HeaderMap, Request, StatusCode};
use http_body_util::Full;
use quorate_core::cluster::membership::MemberRecord;
use quorate_core::space::disk_space::{NOTICE_INTERVAL, Notice};
use quorate_core::types::MemberId;
use tokio::time::sleep;

use super::client::{self, Dialer};
use super::raft_routes::{member_id, text_of};
use super::{cluster_info, headers};
use crate::api::http::response::text_error;
use crate::member::Member;
use crate::state::shared::Shared;

const PATH: &str = "/quorate/disk";
const BODY_MAX: usize = 1024;

pub(super) fn router(member: Arc<Member>) -> Router {
    Router::new().route(PATH, post(take).layer(DefaultBodyLimit::max(BODY_MAX))).with_state(member)
}

async fn take(State(member): State<Arc<Member>>, fields: HeaderMap, body: Bytes) -> Response {
    // The restore ID is compared too, because a member from before a restore has the same cluster
    // and member IDs.
    let is_ours = text_of(&fields, "X-Etcd-Cluster-ID") == Some(&member.cluster_id().to_string())
        && headers::claim(&fields).lineage.restore == member.claim().lineage.restore;
    let Some(from) = text_of(&fields, "X-Server-From").and_then(member_id).filter(|_| is_ours)
    else {
        return text_error(StatusCode::PRECONDITION_FAILED, "unknown cluster or sender");
    };
    match serde_json::from_slice(&body) {
        Ok(notice) => {
            member.heard_notice(from, notice);
            headers::text(&member.own_notice()).into_response()
        }
        Err(error) => text_error(StatusCode::BAD_REQUEST, &error.to_string()),
    }
}

/// Sends each change of this member's notice at once, and repeats a notice that is not empty.
pub async fn announce(shared: Arc<Shared>, dialer: Dialer) {
    let mut notices = shared.disk.follow_notice();
    let mut announced = Notice::default();
    loop {
        let state = notices.borrow_and_update().state();
        if state == announced && state == Notice::default() {
            notices.changed().await.expect("`shared` has the sender");
            continue;
        }
        announced = state;
        let notice = shared.own_notice();
        let members = shared.published.load().members.clone();
        let peers = members.members().filter(|peer| peer.id != shared.member_id.0);
        let round = join_all(peers.map(|peer| tell(&shared, &dialer, peer, notice)));
        // A peer that does not answer must not delay the next change.
        tokio::select! {
            biased;
            _ = notices.changed() => {}
            _ = async { tokio::join!(round, sleep(NOTICE_INTERVAL)) } => {}
        }
    }
}

/// Sends `notice` to `peer`. Failures are not logged, because the raft streams already log why a
/// peer is unreachable.
async fn tell(shared: &Shared, dialer: &Dialer, peer: &MemberRecord, notice: Notice) {
    for url in cluster_info::peer_urls(peer) {
        let request = Request::post(PATH)
            .header("X-Etcd-Cluster-ID", shared.cluster_id.to_string())
            .header("X-Server-From", shared.member_id.to_string())
            .header(headers::LINEAGE, headers::text(&shared.claim()))
            .body(Full::from(headers::text(&notice)))
            .expect("hex and JSON are header values");
        if let Ok(response) = client::call(dialer, &url, request, NOTICE_INTERVAL).await {
            // A response can be older than the peer's last own notice, so it is used only if
            // needed.
            if notice.is_stuck
                && response.status().is_success()
                && let Ok(theirs) = serde_json::from_slice(response.body())
            {
                shared.heard_notice(MemberId(peer.id), theirs);
            }
            return;
        }
    }
}
