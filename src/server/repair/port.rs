//! The peer port of a damaged member. It accepts no raft messages.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::get;
use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;
use quorate_core::cluster::membership::MemberRecord;
use quorate_core::repair::policy::Health;
use tokio::sync::oneshot;

use super::wire::{self, PeerState, hex_header};
use crate::api::http::response::text_error;

/// Diallers report their own IDs and URLs, so the number of both must be bounded.
const DIALERS_MAX: usize = 16;
const URLS_MAX: usize = 4;

/// A copy whose body is still unread. The receiver signals `arrived` once it has received the copy
/// intact.
pub(super) struct Delivery {
    pub(super) request: Request,
    pub(super) arrived: oneshot::Sender<()>,
}

pub(super) struct Port {
    pub(super) health: Health,
    /// The token of the copy that is awaited.
    pub(super) awaited: Option<(u64, oneshot::Sender<Delivery>)>,
    /// The members that have dialled this one, by cluster ID and member ID. A wiped member may know
    /// no others.
    pub(super) dialers: BTreeMap<(u64, u64), MemberRecord>,
}

pub(super) type SharedPort = Arc<Mutex<Port>>;

pub(super) fn router(port: SharedPort) -> Router {
    Router::new()
        .route(wire::PATH, get(state))
        .route(wire::COPY_PATH, get(confirm).put(deliver))
        .fallback(unavailable)
        .with_state(port)
}

async fn state(State(port): State<SharedPort>) -> PeerState {
    PeerState::only(port.lock().health)
}

async fn confirm(State(port): State<SharedPort>, headers: HeaderMap) -> StatusCode {
    match &port.lock().awaited {
        Some((token, _)) if hex_header(&headers, wire::TOKEN) == Some(*token) => {
            StatusCode::NO_CONTENT
        }
        _ => StatusCode::FORBIDDEN,
    }
}

async fn deliver(State(port): State<SharedPort>, request: Request) -> StatusCode {
    let given = hex_header(request.headers(), wire::TOKEN);
    let awaited = port.lock().awaited.take_if(|(token, _)| given == Some(*token));
    let Some((_, receiver)) = awaited else { return StatusCode::FORBIDDEN };
    let (arrived, is_whole) = oneshot::channel();
    drop(receiver.send(Delivery { request, arrived }));
    is_whole.await.map_or(StatusCode::UNPROCESSABLE_ENTITY, |()| StatusCode::NO_CONTENT)
}

async fn unavailable(State(port): State<SharedPort>, headers: HeaderMap) -> Response {
    let dialers = &mut port.lock().dialers;
    if dialers.len() < DIALERS_MAX
        && let Some(cluster) = hex_header(&headers, "X-Etcd-Cluster-ID")
        && let Some(id) = hex_header(&headers, "X-Server-From")
        && let Some(urls) = headers.get("X-PeerURLs").and_then(|urls| urls.to_str().ok())
    {
        let peer_urls = urls.split(',').take(URLS_MAX).map(str::to_owned).collect();
        dialers.insert((cluster, id), MemberRecord { id, peer_urls, ..MemberRecord::default() });
    }
    text_error(StatusCode::SERVICE_UNAVAILABLE, "member is repairing its data")
}
