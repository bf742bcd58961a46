//! `/members/hashkv`: members compare the hashes of their data at a revision.

use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderName, HeaderValue, Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use quorate_config::Url;
use quorate_core::cluster::membership::{MemberRecord, Version};
use quorate_core::hash_check::{MemberHash, NoHash};
use quorate_core::mvcc::ReadError;
use quorate_core::mvcc::hash::KvHash;
use quorate_core::types::{ClusterId, MemberId};
use quorate_telemetry::logging::with_causes;
use serde::{Deserialize, Serialize};

use super::client::{self, Dialer};
use super::cluster_info;
use crate::actors::hash_check::Peers;
use crate::api::http::response::{method_not_allowed, text_error};
use crate::member::Member;
use crate::runtime::spawn::blocking;

const PATH: &str = "/members/hashkv";
const CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
/// The size limit of a request body. A valid body takes only a few dozen bytes.
const QUESTION_MAX: usize = 64 << 10;
/// The error texts for a revision that cannot be hashed. The requesting member matches on them.
const COMPACTED: &str = "mvcc: required revision has been compacted";
const FUTURE: &str = "mvcc: required revision is a future revision";

/// The request body. As in Go, fields that are zero are omitted.
#[derive(Serialize, Deserialize)]
struct Question {
    #[serde(default, skip_serializing_if = "is_zero")]
    revision: i64,
}

#[derive(Default, Serialize, Deserialize)]
struct Header {
    #[serde(default, skip_serializing_if = "is_zero")]
    revision: i64,
}

#[derive(Serialize, Deserialize)]
struct Answer {
    #[serde(default)]
    header: Header,
    #[serde(default, skip_serializing_if = "is_zero")]
    hash: u32,
    #[serde(default, skip_serializing_if = "is_zero")]
    compact_revision: i64,
    /// Missing from members older than 3.6.
    #[serde(default, skip_serializing_if = "is_zero")]
    hash_revision: i64,
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

/// Parses a JSON object. Without the first check, serde would also accept an array of the right
/// length.
fn object<T: serde::de::DeserializeOwned>(json: &[u8]) -> Result<T, String> {
    if !json.trim_ascii_start().starts_with(b"{") {
        return Err("it is no JSON object".to_string());
    }
    serde_json::from_slice(json).map_err(|error| error.to_string())
}

/// Returns the router that serves hash requests from other members.
pub fn router(member: Arc<Member>) -> Router {
    Router::new().route(PATH, any(hash_kv)).with_state(member)
}

async fn hash_kv(State(member): State<Arc<Member>>, request: Request<Body>) -> Response {
    let own =
        HeaderValue::from_str(&member.cluster_id().to_string()).expect("hex is a header value");
    let mut response = answer(member, &own, request).await;
    response.headers_mut().insert(CLUSTER_ID, own);
    response
}

async fn answer(member: Arc<Member>, own: &HeaderValue, request: Request<Body>) -> Response {
    if request.method() != Method::GET {
        return method_not_allowed("GET");
    }
    let bad = |text: &str| text_error(StatusCode::BAD_REQUEST, text);
    if request.headers().get(CLUSTER_ID).is_some_and(|theirs| !theirs.is_empty() && theirs != own) {
        return text_error(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch");
    }
    let Ok(body) = Limited::new(request.into_body(), QUESTION_MAX).collect().await else {
        return bad("error reading body");
    };
    let Ok(Question { revision }) = object(&body.to_bytes()) else {
        return bad("error unmarshalling request");
    };
    let hashing = blocking(move || {
        let started = Instant::now();
        let hashed = member.hash_kv(revision);
        member.metrics().hash_rev_seconds.record(started.elapsed());
        hashed
    });
    let Ok(hashed) = hashing.await else {
        return text_error(StatusCode::INTERNAL_SERVER_ERROR, "member is stopping");
    };
    let error = match hashed {
        Ok((hash, header)) => {
            let answer = Answer {
                header: Header { revision: header.map_or(0, |header| header.revision) },
                hash: hash.hash,
                compact_revision: hash.compact_revision,
                hash_revision: hash.revision,
            };
            let json = serde_json::to_vec(&answer).expect("numbers are always JSON");
            let json_type = HeaderValue::from_static("application/json");
            return ([(header::CONTENT_TYPE, json_type)], json).into_response();
        }
        Err(error) => error,
    };
    tracing::warn!("requested-revision" = revision, %error, "failed to get hashKV");
    match error {
        ReadError::Compacted { .. } | ReadError::Superseded(_) => bad(COMPACTED),
        ReadError::Future { .. } => bad(FUTURE),
        ReadError::Damaged(_) | ReadError::Storage(_) | ReadError::NotInMemory => {
            text_error(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string())
        }
    }
}

/// Fetches hashes and versions from other members over their peer URLs.
pub struct HashClient {
    pub cluster_id: ClusterId,
    /// The dialler, whose timeout applies to each URL separately.
    pub dialer: Dialer,
}

impl Peers for HashClient {
    fn hash(
        &self,
        peer: &MemberRecord,
        revision: i64,
    ) -> BoxFuture<'static, Result<MemberHash, NoHash>> {
        let (cluster_id, dialer) = (self.cluster_id, self.dialer.clone());
        let (id, urls) = (MemberId(peer.id), cluster_info::peer_urls(peer));
        Box::pin(async move {
            let mut last = NoHash::Unreachable("it has no peer URL".to_string());
            for url in urls {
                match ask(&dialer, &url, cluster_id, revision).await {
                    Err(error) => {
                        tracing::warn!(
                            "requested-revision" = revision,
                            "remote-peer-id" = %id,
                            "remote-peer-endpoint" = %url,
                            %error,
                            "failed hash kv request"
                        );
                        last = error;
                    }
                    hashed => return hashed,
                }
            }
            Err(last)
        })
    }

    fn version(&self, peer: &MemberRecord) -> BoxFuture<'static, Option<Version>> {
        let (id, urls, dialer) =
            (MemberId(peer.id), cluster_info::peer_urls(peer), self.dialer.clone());
        Box::pin(async move {
            let reported = cluster_info::versions(&dialer, id, &urls).await?;
            let version = Version::parse(&reported.server);
            if version.is_none() {
                tracing::warn!(
                    "remote-member-id" = %id,
                    version = reported.server,
                    "failed to parse server version of remote member"
                );
            }
            version
        })
    }
}

/// Returns the first answer from one of `urls`.
pub(super) async fn ask_any(
    dialer: &Dialer,
    urls: &[Url],
    cluster_id: ClusterId,
    revision: i64,
) -> Option<MemberHash> {
    for url in urls {
        if let Ok(hash) = ask(dialer, url, cluster_id, revision).await {
            return Some(hash);
        }
    }
    None
}

async fn ask(
    dialer: &Dialer,
    url: &Url,
    cluster_id: ClusterId,
    revision: i64,
) -> Result<MemberHash, NoHash> {
    let question = serde_json::to_vec(&Question { revision }).expect("a number is always JSON");
    let request = Request::get(PATH)
        .header(header::CONTENT_TYPE, "application/json")
        .header(CLUSTER_ID, cluster_id.to_string())
        .body(Full::new(Bytes::from(question)))
        .expect("a path makes a request");
    let answer = client::call(dialer, url, request, dialer.timeout)
        .await
        .map_err(|error| NoHash::Unreachable(with_causes(&error)))?;
    read_answer(answer.status(), answer.body(), revision)
}

fn read_answer(status: StatusCode, body: &[u8], asked: i64) -> Result<MemberHash, NoHash> {
    if status != StatusCode::OK {
        let text = String::from_utf8_lossy(body);
        return Err(match status {
            StatusCode::BAD_REQUEST if text.contains(COMPACTED) => NoHash::Compacted,
            StatusCode::BAD_REQUEST if text.contains(FUTURE) => NoHash::Future,
            _ => {
                let text: String = text.trim_end().chars().take(200).collect();
                NoHash::Unreachable(format!("status {status}: {text}"))
            }
        });
    }
    let answer: Answer = object(body)
        .map_err(|error| NoHash::Unreachable(format!("the answer cannot be read: {error}")))?;
    let revision = if answer.hash_revision == 0 { asked } else { answer.hash_revision };
    if revision != asked && asked != 0 {
        let what = format!("asked for revision {asked}, it answered for revision {revision}");
        return Err(NoHash::Unreachable(what));
    }
    if answer.header.revision < 1 {
        return Err(NoHash::Unreachable("the answer names no revision of its store".to_string()));
    }
    let Answer { hash, compact_revision, .. } = answer;
    let hash = KvHash { hash, compact_revision, revision };
    Ok(MemberHash { hash, newest: answer.header.revision })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn questions_and_answers_are_written_as_etcd_does() {
        let question = |revision| serde_json::to_string(&Question { revision }).unwrap();
        assert_eq!((question(5), question(0)), (r#"{"revision":5}"#.into(), "{}".into()));
        let answer = Answer {
            header: Header { revision: 9 },
            hash: 1,
            compact_revision: -1,
            hash_revision: 5,
        };
        assert_eq!(
            serde_json::to_string(&answer).unwrap(),
            r#"{"header":{"revision":9},"hash":1,"compact_revision":-1,"hash_revision":5}"#
        );
    }

    #[test]
    fn answers_are_understood() {
        let read = |status: u16, body: &str| {
            read_answer(StatusCode::from_u16(status).unwrap(), body.as_bytes(), 5)
        };
        let hash = KvHash { hash: 7, compact_revision: 0, revision: 5 };
        // etcd 3.4 does not report which revision it has hashed.
        for body in [
            r#"{"header":{"revision":9},"hash":7}"#,
            r#"{"header":{"revision":9},"hash":7,"compact_revision":0,"hash_revision":5}"#,
        ] {
            assert_eq!(read(200, body), Ok(MemberHash { hash, newest: 9 }));
        }
        assert_eq!(
            read(400, "mvcc: required revision has been compacted\n"),
            Err(NoHash::Compacted)
        );
        assert_eq!(
            read(400, "mvcc: required revision is a future revision\n"),
            Err(NoHash::Future)
        );
        let unreachable = |text: &str| Err(NoHash::Unreachable(text.to_string()));
        assert_eq!(
            read(412, "cluster ID mismatch\n"),
            unreachable("status 412 Precondition Failed: cluster ID mismatch")
        );
        assert_eq!(
            read(200, r#"{"header":{"revision":9},"hash_revision":6}"#),
            unreachable("asked for revision 5, it answered for revision 6")
        );
        for text in ["", "[]", "{}", "null", r#"{"header":{"revision":9},"hash":-1}"#] {
            assert!(matches!(read(200, text), Err(NoHash::Unreachable(_))), "{text}");
        }
    }
}
