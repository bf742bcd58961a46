//! The peer port, and the network between members (docs/internals/etcd/peers.md, "Paths").
//!
//! [`network`] has a [`peer`] for every other member, and all of them share a [`context`].
//! [`stream`], [`pipeline`] and [`snapshot`] carry messages to a peer, and [`codec`] encodes them.
//! [`raft_routes`] receives messages from other members.
//!
//! # The path of a message
//!
//! 1. The raft actor hands all messages of a `drive` to the network as one `Send`.
//! 2. The network groups the messages by recipient, and passes each group to its peer.
//! 3. The peer writes them into the response body of an HTTP stream. As in etcd, the receiver
//!    dials. Without a stream, the messages are posted.
//! 4. The receiver passes all messages of a socket read to its raft actor as one `Step`.
//! 5. `src/core/raft/validate.rs` checks each message before the `raft` crate sees it.
//!
//! A full queue or a broken connection drops messages, and raft is informed. A follower's
//! *responses* wait for its WAL to be synced. Its requests and proposals to the leader do not.

mod announcement;
pub mod auto_promote;
pub mod client;
pub mod cluster_info;
pub mod codec;
pub mod compare;
pub mod context;
mod dial;
pub mod disk_notice;
pub mod etcd_members;
pub mod hashkv;
mod headers;
pub mod leader_client;
pub mod leader_routes;
pub mod ledger;
pub mod network;
#[allow(clippy::module_inception, reason = "one peer, among those who make the network")]
pub mod peer;
pub mod pipeline;
pub mod prober;
pub mod processes;
pub mod raft_routes;
mod renewals;
pub mod snapshot;
pub mod stream;
mod urls;
pub mod v2_api_support;

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderValue, Method, Request, StatusCode, header};
use axum::middleware;
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};

use self::raft_routes::PeerHandler;
use crate::access::Access;
use crate::api::http::page_source::HttpMember;
use crate::api::http::pages::version_page;
use crate::api::http::response::{method_not_allowed, not_found, text_error};
use crate::member::Member;

/// Returns the router for all paths of the peer port. Unknown paths get 404.
pub fn router(access: Arc<Access>, peer_handler: Arc<PeerHandler>) -> Router {
    let needs_v2 = middleware::from_fn_with_state(access.member.clone(), v2_api_support::require);
    questions(access).merge(raft_routes::router(peer_handler).route_layer(needs_v2))
}

/// Returns the router for the paths that do not carry raft messages.
pub fn questions(access: Arc<Access>) -> Router {
    let member = access.member.clone();
    Router::new()
        .route("/version", any(version))
        .route("/members", any(members))
        .route("/downgrade/enabled", any(downgrading))
        .route("/raft/probing", any(probing))
        .route(v2_api_support::PATH, any(v2_api_support::page))
        .route(auto_promote::PATH, get(auto_promote::promotable))
        .fallback(not_found)
        .with_state(member.clone())
        .merge(compare::router(member.clone()))
        .merge(disk_notice::router(member.clone()))
        .merge(hashkv::router(member))
        .merge(leader_routes::router(access))
}

async fn version(State(member): State<Arc<Member>>, method: Method) -> Response {
    let server = member.reported_version().to_string();
    version_page(&HttpMember(member), &server, &method)
}

async fn members(
    State(member): State<Arc<Member>>,
    request: Request<axum::body::Body>,
) -> Response {
    if request.method() != Method::GET {
        return method_not_allowed("GET");
    }
    // A stale member list could hide from a wiped member that it has run before.
    member.wait_replayed().await;
    let now = member.now();
    let list: Vec<_> = now.members.members().collect();
    let mut json = serde_json::to_string(&list).expect("members are always JSON");
    json.push('\n');
    let json_type = (header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    let founded =
        member.founding_revision().map(|revision| [(cluster_info::FOUNDING_REVISION, revision)]);
    let claim = [(headers::LINEAGE, headers::text(&member.claim()))];
    of_cluster(&member, ([json_type], founded, claim, json).into_response())
}

/// Returns whether only the release before the cluster version may join. A member queries this
/// before it joins. The result is true from the start of a downgrade until the cluster version is
/// lowered. In etcd it stays true until the downgrade ends, so no member can join once the version
/// is lowered.
async fn downgrading(State(member): State<Arc<Member>>, method: Method) -> Response {
    if method != Method::GET {
        return method_not_allowed("GET");
    }
    let response = match member.read_index().await {
        Ok(()) => {
            let members = &member.published().members;
            let is_next =
                members.downgrade.is_some() && members.downgrade != members.cluster_version;
            if is_next { "true" } else { "false" }.into_response()
        }
        Err(error) => {
            let text = format!("failed linearized read: {error}");
            text_error(StatusCode::INTERNAL_SERVER_ERROR, &text)
        }
    };
    of_cluster(&member, response)
}

fn of_cluster(member: &Member, mut response: Response) -> Response {
    let id = member.cluster_id().to_string();
    let id = HeaderValue::from_str(&id).expect("hex is a header value");
    response.headers_mut().insert("X-Etcd-Cluster-ID", id);
    response
}

async fn probing() -> Response {
    let now = quorate_telemetry::logging::rfc3339_nanos(std::time::SystemTime::now());
    format!("{{\"OK\":true,\"Now\":\"{now}\"}}\n").into_response()
}
