//! Raft's paths on the peer port: `/raft`, and the streams and snapshots below it.

use std::sync::Arc;

use actix::prelude::*;
use axum::Router;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use http_body_util::{BodyExt, Limited};
use quorate_core::cluster::membership::{ETCD_VERSION, Version, server_version};
use quorate_core::raft::MSG_SNAP;
use quorate_core::repair::lineage::Claim;
use quorate_core::repair::trust::Distrust;
use quorate_core::types::MemberId;

use super::codec::{self, MESSAGE_BYTES_MAX, StreamKind};
use super::context::{Dial, MIN_CLUSTER_VERSION, PeerContext};
use super::network::{AddRemote, Attach, AttachResult, Network};
use super::processes::{self, ProcessId};
use super::stream::stream_writer;
use super::{announcement, headers, ledger, snapshot, v2_api_support};
use crate::api::http::response::{method_not_allowed, text_error};

/// The network behind these paths.
pub struct PeerHandler {
    pub net: Arc<PeerContext>,
    pub network: Addr<Network>,
}

/// Serves raft's paths.
pub fn router(peer_handler: Arc<PeerHandler>) -> Router {
    let reports = peer_handler.net.ledger_keeper.clone().map(ledger::router);
    let announced = headers::text(&peer_handler.net.announcement);
    Router::new()
        .route(announcement::PATH, get(announced))
        .route("/raft", any(message))
        .route(snapshot::FILE_PATH, any(snapshot::receive))
        .route(snapshot::HEAD_LAST_PATH, get(snapshot::offer).post(snapshot::receive))
        .route("/raft/stream/{kind}/{from}", any(stream))
        .with_state(peer_handler)
        .merge(reports.unwrap_or_default())
}

/// Whether this release works with a server of `version`. The patch version is ignored.
pub fn is_compatible(version: Version) -> bool {
    let least = Version::parse(MIN_CLUSTER_VERSION).expect("a constant version parses");
    (version.major, version.minor) >= (least.major, least.minor)
}

/// The version in a header. Releases that sent no version count as 2.0.0.
fn version(headers: &HeaderMap, name: &str) -> Option<Version> {
    parse_version(headers.get(name).map_or(Ok("2.0.0"), HeaderValue::to_str).ok()?)
}

/// Parses the version string that a member sends.
pub fn parse_version(text: &str) -> Option<Version> {
    // A suffix, as in 3.7.0-rc.1, is ignored, because it only orders releases with the same
    // numbers.
    Version::parse(text.split(['-', '+']).next().unwrap_or_default())
}

/// Returns an error response that carries this cluster's ID.
pub(super) fn refuse(net: &PeerContext, status: StatusCode, text: &str) -> Response {
    with_cluster(net, text_error(status, text))
}

pub(super) fn with_cluster(net: &PeerContext, mut response: Response) -> Response {
    let id = HeaderValue::from_str(&net.cluster_id.to_string()).expect("hex is a header value");
    response.headers_mut().insert("X-Etcd-Cluster-ID", id);
    response
}

/// Refuses a sender that cannot be a member of this cluster: it has another cluster ID or an
/// incompatible release.
pub(super) fn refuse_cluster(net: &PeerContext, headers: &HeaderMap) -> Option<Response> {
    let ours = Version::parse(ETCD_VERSION).expect("a constant version parses");
    let sender = version(headers, "X-Server-Version");
    let demanded = version(headers, "X-Min-Cluster-Version");
    let compatible = sender.is_some_and(is_compatible)
        && demanded.is_some_and(|least| (least.major, least.minor) <= (ours.major, ours.minor));
    let from = headers.get("X-Server-From").and_then(|from| from.to_str().ok()).unwrap_or("");
    if !compatible {
        if net.strangers.is_due() {
            tracing::warn!(
                "local-member-id" = %net.local,
                "remote-peer-id" = from,
                "remote-peer-server-version" = ?headers.get("X-Server-Version"),
                "remote-peer-server-minimum-cluster-version" = ?headers.get("X-Min-Cluster-Version"),
                "failed to check version compatibility"
            );
        }
        return Some(refuse(net, StatusCode::PRECONDITION_FAILED, "incompatible version"));
    }
    let cluster = headers.get("X-Etcd-Cluster-ID").map(HeaderValue::as_bytes).unwrap_or_default();
    if cluster != net.cluster_id.to_string().as_bytes() {
        if net.strangers.is_due() {
            tracing::warn!(
                "local-member-id" = %net.local,
                "local-member-cluster-id" = %net.cluster_id,
                "remote-peer-id" = from,
                "remote-peer-cluster-id" = %String::from_utf8_lossy(cluster),
                "request cluster ID mismatch; one of the two has founded a cluster of its own: a member \
                 that joins is started with --initial-cluster-state=existing, and after `backup restore` the other \
                 members are restored by the commands that the first restore has printed"
            );
        }
        return Some(refuse(net, StatusCode::PRECONDITION_FAILED, "cluster ID mismatch"));
    }
    None
}

/// Parses a member ID in hex.
pub(super) fn member_id(text: &str) -> Option<MemberId> {
    // from_str_radix alone would accept a sign.
    let plain = text.bytes().all(|b| b.is_ascii_hexdigit());
    plain.then(|| u64::from_str_radix(text, 16).ok().map(MemberId)).flatten()
}

pub(crate) fn text_of<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).and_then(|value| value.to_str().ok()).filter(|text| !text.is_empty())
}

/// Remembers where the sender of a request can be reached.
fn learn(peer_handler: &PeerHandler, headers: &HeaderMap) {
    let from = text_of(headers, "X-Server-From").and_then(member_id);
    if let (Some(from), Some(urls)) = (from, text_of(headers, "X-PeerURLs")) {
        peer_handler.network.do_send(AddRemote { from, urls: urls.to_string() });
    }
}

/// Checks a POST to a raft path, and returns the ID that the sender claims. If the header is not a
/// valid ID, it returns an empty string, because the result becomes a metric label.
pub(super) fn check_post(
    peer_handler: &PeerHandler,
    request: &Request<Body>,
) -> Result<String, Box<Response>> {
    let net = &peer_handler.net;
    if request.method() != Method::POST {
        return Err(Box::new(with_cluster(net, method_not_allowed("POST"))));
    }
    if let Some(response) = refuse_cluster(net, request.headers()) {
        return Err(Box::new(response));
    }
    learn(peer_handler, request.headers());
    let from = text_of(request.headers(), "X-Server-From").and_then(member_id);
    // The sender may still associate this address with another member.
    let for_us = text_of(request.headers(), "X-Raft-To").and_then(member_id) == Some(net.local);
    let report = text_of(request.headers(), ledger::HEADER).filter(|_| for_us);
    let report = report.and_then(|text| text.parse().ok());
    let claim = headers::claim(request.headers());
    let admitted = match from {
        // Let a removed member pass this check, so that a later check can send the 403 that makes
        // it stop.
        Some(from) if net.is_removed(from) => check_removed(net, from, claim),
        Some(from) => net.check_sender(from, claim, report),
        None => Ok(()),
    };
    if let Err(distrust) = admitted {
        return Err(Box::new(refuse(net, StatusCode::SERVICE_UNAVAILABLE, &distrust.to_string())));
    }
    Ok(from.map(|from| from.to_string()).unwrap_or_default())
}

/// Refuses a sender from a different restore, so that it is not stopped by the removal of its ID
/// from this cluster.
fn check_removed(net: &PeerContext, from: MemberId, claim: Claim) -> Result<(), Distrust> {
    claim.lineage.restore.map_or(Ok(()), |_| net.check_restore(from, claim))
}

/// Returns 403 with etcd's text. The recipient concludes that it was removed, and stops, so this
/// response must go only to removed members.
fn forbidden(net: &PeerContext) -> Response {
    let json = "{\"message\":\"cannot process message from removed member\"}";
    let json_type = (header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    with_cluster(net, (StatusCode::FORBIDDEN, [json_type], json).into_response())
}

/// Refuses a message from a removed member, or a message for another member. `sender` is the ID
/// that the HTTP request's sender claims.
pub fn refuse_message(net: &PeerContext, sender: &str, from: u64, to: u64) -> Option<Response> {
    if net.is_removed(MemberId(from)) {
        tracing::warn!(
            "local-member-id" = %net.local,
            "removed-member-id" = %MemberId(from),
            "rejected Raft message from removed member"
        );
        // A follower forwards proposals and requests from other members, and these keep their
        // original sender. etcd returns 403 here as well, which stops the follower.
        let is_removed = member_id(sender).is_none_or(|sender| net.is_removed(sender));
        return Some(match is_removed {
            true => forbidden(net),
            false => refuse(net, StatusCode::PRECONDITION_FAILED, "removed member"),
        });
    }
    if to != net.local.0 {
        tracing::warn!(
            "local-member-id" = %net.local,
            "mismatch-member-id" = %MemberId(to),
            "rejected Raft message to mismatch member"
        );
        // etcd returns 403 here as well, which stops a healthy member that still associates this
        // address with another member. 412 makes the sender retry, and is what etcd returns for the
        // same mismatch on a stream.
        return Some(refuse(net, StatusCode::PRECONDITION_FAILED, "to field mismatch"));
    }
    None
}

async fn message(State(peer_handler): State<Arc<PeerHandler>>, request: Request<Body>) -> Response {
    let net = &peer_handler.net;
    let remote = match check_post(&peer_handler, &request) {
        Ok(remote) => remote,
        Err(response) => return *response,
    };
    let failed = |text: &str, error: &dyn std::fmt::Display| {
        net.metrics.peer_received_failures.with(&[&remote]).increment(1);
        tracing::warn!(
            "local-member-id" = %net.local,
            "remote-peer-id" = remote,
            %error,
            "failed to receive Raft message"
        );
        refuse(net, StatusCode::BAD_REQUEST, text)
    };
    let body = match Limited::new(request.into_body(), MESSAGE_BYTES_MAX).collect().await {
        Ok(body) => body.to_bytes(),
        Err(error) => return failed("error reading raft message", &error),
    };
    let bytes = body.len();
    let message = match codec::decode_message(body) {
        Ok(message) => message,
        Err(error) => return failed("error unmarshalling raft message", &error),
    };
    if message.r#type == MSG_SNAP {
        return failed("wrong raft message type", &"a snapshot without its database");
    }
    if let Some(response) = refuse_message(net, &remote, message.from, message.to) {
        return response;
    }
    let from = MemberId(message.from).to_string();
    net.metrics.peer_received_bytes.with(&[&from]).increment(bytes as u64);
    net.raft.step(vec![message]).await;
    with_cluster(net, StatusCode::NO_CONTENT.into_response())
}

async fn stream(
    State(peer_handler): State<Arc<PeerHandler>>,
    Path((kind, from)): Path<(String, String)>,
    method: Method,
    headers: HeaderMap,
) -> Response {
    let net = &peer_handler.net;
    let introduced = |mut response: Response| {
        let version = HeaderValue::from_static(ETCD_VERSION);
        response.headers_mut().insert("X-Server-Version", version);
        response
    };
    let refuse = |status, text: &str| introduced(refuse(net, status, text));
    if method != Method::GET {
        return introduced(with_cluster(net, method_not_allowed("GET")));
    }
    if let Some(dial) = Dial::of(&headers) {
        net.last_dial.send_replace(Some(dial));
    }
    if let Some(response) = refuse_cluster(net, &headers) {
        return introduced(response);
    }
    let Some(kind) = StreamKind::ALL.into_iter().find(|known| known.path() == kind) else {
        return refuse(StatusCode::NOT_FOUND, "invalid path");
    };
    let Some(from) = member_id(&from) else {
        return refuse(StatusCode::NOT_FOUND, "invalid from");
    };
    let check = if net.is_removed(from) { check_removed } else { PeerContext::check_restore };
    if let Err(distrust) = check(net, from, headers::claim(&headers)) {
        return refuse(StatusCode::SERVICE_UNAVAILABLE, &distrust.to_string());
    }
    if net.is_removed(from) {
        tracing::warn!(
            "local-member-id" = %net.local,
            "remote-peer-id-stream-handler" = %net.local,
            "remote-peer-id-from" = %from,
            "rejected stream from remote peer because it was removed"
        );
        return refuse(StatusCode::GONE, "removed member");
    }
    let to = text_of(&headers, "X-Raft-To").unwrap_or_default();
    let for_us = to == net.local.to_string();
    let (mut stream_writer, stream_body) = stream_writer(kind);
    stream_writer.applies_v2 = v2_api_support::applies(&headers);
    stream_writer.announced = headers::get(&headers, announcement::HEADER).unwrap_or_default();
    stream_writer.process = ProcessId::parse(text_of(&headers, processes::HEADER).unwrap_or(""));
    let holds_version = stream_writer.announced.holds_version;
    let applies_v2 = stream_writer.applies_v2;
    match peer_handler.network.send(Attach { from, for_us, stream_writer }).await {
        Ok(AttachResult::NotUs) => {
            tracing::warn!(
                "local-member-id" = %net.local,
                "remote-peer-id-from" = %from,
                "remote-peer-id-to" = to,
                "ignored streaming request; ID mismatch"
            );
            refuse(StatusCode::PRECONDITION_FAILED, "to field mismatch")
        }
        Ok(AttachResult::Yes) => {
            net.liveness.heard_hold(from, holds_version);
            net.liveness.heard_v2(from, applies_v2);
            // Only Quorate sends this header, and it always does.
            let is_etcd = !headers.contains_key(v2_api_support::HEADER);
            net.liveness.heard_server(from, is_etcd.then(|| release_of(&headers)));
            if let Some(Ok(revision)) = text_of(&headers, ledger::NEW_HEADER).map(str::parse) {
                net.founder_dials.lock().insert(from, revision);
            }
            let mut response = Response::new(Body::new(stream_body));
            net.add_ledger_headers(from, response.headers_mut());
            headers::insert(response.headers_mut(), announcement::HEADER, &net.announcement);
            let process = HeaderValue::try_from(net.process.to_string());
            response.headers_mut().insert(processes::HEADER, process.expect("hex is a value"));
            introduced(with_cluster(net, response))
        }
        Ok(AttachResult::Unknown) => {
            if for_us {
                net.unknown_peer.get_or_init(|| from);
            }
            tracing::warn!(
                "local-member-id" = %net.local,
                "remote-peer-id-from" = %from,
                "cluster-id" = %net.cluster_id,
                "failed to find remote peer in cluster"
            );
            if let Some(urls) = text_of(&headers, "X-PeerURLs") {
                peer_handler.network.do_send(AddRemote { from, urls: urls.to_string() });
            }
            refuse(StatusCode::NOT_FOUND, "error sender not found")
        }
        Err(_) => refuse(StatusCode::SERVICE_UNAVAILABLE, "member is stopping"),
    }
}

/// The release that an etcd names, without a suffix such as `-rc.1`. Each etcd names one, so any
/// other sender counts as the release that Quorate follows.
fn release_of(headers: &HeaderMap) -> Version {
    let named = text_of(headers, "X-Server-Version").and_then(|text| text.split(['-', '+']).next());
    named.and_then(Version::parse).unwrap_or_else(server_version)
}
