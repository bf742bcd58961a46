//! The client and the server of `POST /quorate/digest` (docs/formats.md, "Digests").

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{DefaultBodyLimit, State};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use bytes::Bytes;
use http::{Request, StatusCode, header};
use http_body_util::Full;
use hyper::client::conn::http1::SendRequest;
use quorate_config::Url;
use quorate_core::cluster::membership::MemberRecord;
use quorate_core::compare::{Digests, Slice};
use quorate_core::types::{ClusterId, Index, MemberId};
use serde::{Deserialize, Serialize};

use crate::api::http::response::text_error;
use crate::member::{Member, NoDigest};
use crate::peer::client::{self, Dialer};
use crate::peer::cluster_info;

const PATH: &str = "/quorate/digest";
/// Marks the response of a member that may differ from an etcd.
const IN_DOUBT: &str = "X-Quorate-In-Doubt";
const QUESTION_MAX: usize = 1 << 10;
const TIMEOUT: Duration = Duration::from_secs(10);
/// The bytes that the requesting member reads for a slice.
pub(super) const SLICE_BYTES: usize = 1 << 20;
/// The most bytes that a peer reads for a slice. A peer may still hold rows that the requesting
/// member has compacted, so its limit is higher.
const PEER_SLICE_BYTES: usize = 4 * SLICE_BYTES;

#[derive(Serialize, Deserialize)]
struct Question {
    cluster: u64,
    /// The member that the request is for. Another member may have taken over its URL, and must not
    /// vote in its place.
    member: u64,
    index: u64,
    /// The slice of keys to hash, or `None` for everything except the keys.
    keys: Option<Slice>,
}

pub(super) type Answer = Result<Digests, NoDigest>;

/// Returns the router that serves digest requests from other members.
pub fn router(member: Arc<Member>) -> Router {
    Router::new()
        .route(PATH, post(digest).layer(DefaultBodyLimit::max(QUESTION_MAX)))
        .with_state(member)
}

async fn digest(State(member): State<Arc<Member>>, body: Bytes) -> Response {
    let Ok(question) = serde_json::from_slice::<Question>(&body) else {
        return text_error(StatusCode::BAD_REQUEST, "error unmarshalling request");
    };
    if (question.cluster, question.member) != (member.cluster_id().0, member.id().0) {
        return text_error(StatusCode::PRECONDITION_FAILED, "cluster or member ID mismatch");
    }
    let index = Index(question.index);
    let answer: Answer = match question.keys {
        _ if member.is_stopping() => Err(NoDigest::Unavailable),
        None => member.state_digests(index).await,
        Some(slice) if !(0..=slice.to).contains(&slice.from) => {
            return text_error(StatusCode::BAD_REQUEST, "invalid range of revisions");
        }
        Some(slice) => match member.slice_digest(index, slice, PEER_SLICE_BYTES).await {
            Ok((_, to)) if to < slice.to => Err(NoDigest::TooLong { to }),
            hashed => hashed.map(|(digests, _)| digests),
        },
    };
    let json = serde_json::to_vec(&answer).expect("numbers are always JSON");
    let doubt = member.published().is_in_doubt().then_some([(IN_DOUBT, "true")]);
    (doubt, [(header::CONTENT_TYPE, "application/json")], json).into_response()
}

/// A peer during one comparison. Its connection is kept, or each slice would cost a TLS handshake.
pub(super) struct Remote {
    pub id: MemberId,
    pub urls: Vec<Url>,
    /// Whether it is etcd, or a release of Quorate without digests.
    pub lacks_digests: bool,
    /// Whether its last response had digests, and showed no doubt about them.
    pub serves: bool,
    cluster: ClusterId,
    connection: Option<(Url, SendRequest<Full<Bytes>>)>,
}

impl Remote {
    pub async fn connect(dialer: &Dialer, cluster: ClusterId, peer: &MemberRecord) -> Remote {
        let urls = cluster_info::peer_urls(peer);
        let mut connection = None;
        for url in &urls {
            if let Ok((sender, _)) = client::open(dialer, url).await {
                connection = Some((url.clone(), sender));
                break;
            }
        }
        let id = MemberId(peer.id);
        Remote { id, urls, lacks_digests: false, serves: false, cluster, connection }
    }

    /// Requests digests from the peer. Returns `None` if the request fails, and for all later
    /// calls.
    pub async fn ask(&mut self, index: Index, keys: Option<Slice>) -> Option<Answer> {
        let (url, mut sender) = self.connection.take()?;
        let question =
            Question { cluster: self.cluster.0, member: self.id.0, index: index.0, keys };
        let json = serde_json::to_vec(&question).expect("numbers are always JSON");
        let request = Request::post(PATH).body(Full::from(json)).expect("a path makes a request");
        let asking = async {
            sender.ready().await.ok()?;
            client::send(&mut sender, &url, request).await.ok()
        };
        let response = tokio::time::timeout(TIMEOUT, asking).await.ok()??;
        if response.status() != StatusCode::OK {
            self.lacks_digests = response.status() == StatusCode::NOT_FOUND;
            return None;
        }
        let answer: Answer = serde_json::from_slice(response.body()).ok()?;
        self.serves = answer.is_ok() && !response.headers().contains_key(IN_DOUBT);
        self.connection = Some((url, sender));
        Some(answer)
    }
}
