//! Exchanges progress reports. A POST carries the sender's report, and the response carries the
//! receiver's. Either body may be empty.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::Router;
use axum::extract::{DefaultBodyLimit, State};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use bytes::Bytes;
use futures_util::future::join_all;
use http::{HeaderMap, Request, StatusCode};
use http_body_util::Full;
use hyper::client::conn::http1::SendRequest;
use quorate_config::Url;
use quorate_core::repair::progress::{Position, Report};
use quorate_core::types::MemberId;
use tokio::time::{Instant, sleep, timeout};

use super::LedgerKeeper;
use crate::api::http::response::text_error;
use crate::peer::client::{self, Dialer};
use crate::peer::raft_routes::{member_id, text_of};
use crate::peer::{cluster_info, headers};
use crate::runtime::spawn::task;

const PATH: &str = "/quorate/witness";
const BODY_MAX: usize = 256;
/// The pause between two rounds.
const EVERY: Duration = Duration::from_secs(1);
/// The longest time by which a round delays a start or a stop.
const DELAY_MAX: Duration = Duration::from_millis(500);
/// The backoff for a peer that lacks this endpoint. Once upgraded, the peer starts the exchange
/// itself.
const UNSUPPORTED_PAUSE: Duration = Duration::from_secs(600);

/// Handles the exchanges that other members begin.
pub fn router(keeper: Arc<LedgerKeeper>) -> Router {
    Router::new()
        .route(PATH, post(answer).layer(DefaultBodyLimit::max(BODY_MAX)))
        .with_state(keeper)
}

async fn answer(
    State(keeper): State<Arc<LedgerKeeper>>,
    headers: HeaderMap,
    body: String,
) -> Response {
    let shared = &keeper.shared;
    let id = |name: &str| text_of(&headers, name).and_then(member_id);
    let for_us = id("X-Raft-To") == Some(shared.member_id)
        && text_of(&headers, "X-Etcd-Cluster-ID") == Some(shared.cluster_id.to_string().as_str());
    let from = id("X-Server-From").filter(|id| shared.published.load().members.get(*id).is_some());
    // In quarantine, the sender may belong to an earlier cluster with the same IDs.
    let Some(from) = from.filter(|_| for_us && !keeper.is_quarantined()) else {
        return text_error(StatusCode::PRECONDITION_FAILED, "unknown cluster, sender or receiver");
    };
    if let Err(distrust) = keeper.check_restore(from, headers::claim(&headers)) {
        return text_error(StatusCode::PRECONDITION_FAILED, &distrust.to_string());
    }
    if !body.is_empty() {
        match body.parse::<Report>() {
            Ok(report) => {
                keeper.record(from, report, headers::get(&headers, headers::MOUNTS)).await
            }
            Err(error) => return text_error(StatusCode::BAD_REQUEST, &error.to_string()),
        }
    }
    (keeper.headers(), keeper.body()).into_response()
}

/// The state of the exchange with a peer.
#[derive(Default)]
struct Link {
    urls: Vec<Url>,
    /// The number of failed exchanges, which selects the URL to try next.
    failures: usize,
    /// The connection is reused, so that an exchange needs no TLS handshake.
    connection: Option<SendRequest<Full<Bytes>>>,
    /// This member's position at the last exchange.
    reported: Position,
    paused_until: Option<Instant>,
}

impl LedgerKeeper {
    /// Exchanges reports once, and then periodically in a task on this thread. The member must have
    /// published itself.
    pub async fn start(self: &Arc<Self>, dialer: Dialer) {
        self.published.store(true, Ordering::Release);
        let mut links = BTreeMap::new();
        timeout(DELAY_MAX, self.round(&dialer, &mut links)).await.ok();
        let keeper = self.clone();
        task(async move {
            loop {
                sleep(EVERY).await;
                keeper.round(&dialer, &mut links).await;
            }
        });
    }

    /// Exchanges reports before a stop.
    pub async fn finish(&self, dialer: &Dialer) {
        timeout(DELAY_MAX, self.round(dialer, &mut BTreeMap::new())).await.ok();
    }

    /// Exchanges reports with each connected peer that does not know this member's position.
    async fn round(&self, dialer: &Dialer, links: &mut BTreeMap<MemberId, Link>) {
        let (members, applied) =
            (self.shared.published.load().members.clone(), self.shared.settled());
        links.retain(|id, _| members.get(*id).is_some());
        for peer in members.members().filter(|peer| peer.id != self.shared.member_id.0) {
            links.entry(MemberId(peer.id)).or_default().urls = cluster_info::peer_urls(peer);
        }
        let mut exchanges = Vec::new();
        for (&id, link) in links {
            let paused = link.paused_until.is_some_and(|until| Instant::now() < until);
            if link.reported == applied || paused || self.shared.reachable.since(id).is_none() {
                continue;
            }
            exchanges.push(async move {
                match timeout(dialer.timeout, self.exchange(dialer, id, link)).await {
                    Ok(Some(())) => link.reported = applied,
                    // The failure is not logged, because the raft streams already log why a peer is
                    // unreachable.
                    _ => link.failures += 1,
                }
            });
        }
        join_all(exchanges).await;
    }

    async fn exchange(&self, dialer: &Dialer, to: MemberId, link: &mut Link) -> Option<()> {
        let url = &link.urls[link.failures.checked_rem(link.urls.len())?];
        let mut connection = match link.connection.take().filter(SendRequest::is_ready) {
            Some(connection) => connection,
            // The connection's task ends when its `SendRequest` is dropped.
            None => client::open(dialer, url).await.ok()?.0,
        };
        let mut request = Request::post(PATH)
            .header("X-Etcd-Cluster-ID", self.shared.cluster_id.to_string())
            .header("X-Server-From", self.shared.member_id.to_string())
            .header("X-Raft-To", to.to_string())
            .body(Full::from(self.body()))
            .expect("hex is a header value");
        request.headers_mut().extend(self.headers());
        let response = client::send(&mut connection, url, request).await.ok()?;
        if response.status() == StatusCode::NOT_FOUND {
            link.paused_until = Some(Instant::now() + UNSUPPORTED_PAUSE);
        }
        if response.status() != StatusCode::OK {
            return None;
        }
        link.connection = Some(connection);
        self.check_restore(to, headers::claim(response.headers())).ok()?;
        if !response.body().is_empty() {
            let report = str::from_utf8(response.body()).ok()?.parse().ok()?;
            self.record(to, report, headers::get(response.headers(), headers::MOUNTS)).await;
        }
        Some(())
    }

    fn headers(&self) -> HeaderMap {
        let mut all = HeaderMap::new();
        headers::insert(&mut all, headers::LINEAGE, &self.shared.claim());
        headers::insert(&mut all, headers::MOUNTS, &self.mounts);
        all
    }

    fn body(&self) -> String {
        self.own_report().map(|report| report.to_string()).unwrap_or_default()
    }
}
