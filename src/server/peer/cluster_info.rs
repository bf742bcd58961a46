//! The requests that a starting member sends to the peer URLs of other members.

use std::fmt;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use quorate_config::Url;
use quorate_core::cluster::membership::MemberRecord;
use quorate_core::repair::lineage::{Claim, Lineage, RestoreId};
use quorate_core::types::{ClusterId, MemberId};
use quorate_telemetry::logging::with_causes;
use serde::Deserialize;

use crate::peer::client::{self, CallError, Dialer};
use crate::peer::headers;
use crate::peer::v2_api_support::{self, Count};

/// The header with the cluster ID of the member that answers.
const CLUSTER_ID: &str = "X-Etcd-Cluster-ID";

/// The header of `/members` with [`RemoteCluster::founding_revision`].
pub const FOUNDING_REVISION: &str = "X-Quorate-Founding-Revision";

/// A cluster as one of its members describes it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RemoteCluster {
    pub id: ClusterId,
    /// The members, sorted by ID. Never empty.
    pub members: Vec<MemberRecord>,
    /// The revision at which the member founded the cluster: 1, or the revision of a backup. Only a
    /// Quorate member reports it, and only until it restarts.
    pub founding_revision: Option<i64>,
    /// `None` from etcd and from older releases.
    pub lineage: Option<Lineage>,
}

impl RemoteCluster {
    pub fn restore(&self) -> Option<RestoreId> {
        self.lineage?.restore
    }
}

/// Why no member returned a description of the cluster.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum RemoteError {
    #[error("could not retrieve cluster information from the given URLs")]
    NoAnswer,
    #[error("failed to get raft cluster member(s) from the given URLs")]
    NoMembers,
}

/// Why a response is unusable.
#[derive(thiserror::Error, Debug)]
pub enum AnswerError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("status {0}")]
    Status(StatusCode),
    #[error("the body is not what was asked for: {0}")]
    Body(String),
    #[error("header {CLUSTER_ID} has {0:?}, which is no cluster ID")]
    ClusterId(String),
    #[error("it lists member {0} twice")]
    Twice(MemberId),
    #[error("it lists a member with ID 0")]
    ZeroId,
}

/// Fetches the member list from `urls` in turn, and returns the first valid response. The timeout
/// of `dialer` applies to each connection and each response. Failures are logged only if
/// `logs_failures` is set.
pub async fn cluster(
    dialer: &Dialer,
    urls: &[Url],
    logs_failures: bool,
) -> Result<RemoteCluster, RemoteError> {
    for url in urls {
        match get(dialer, url, "/members").await.and_then(|answer| read_cluster(&answer)) {
            Ok(cluster) if cluster.members.is_empty() => return Err(RemoteError::NoMembers),
            Ok(cluster) => return Ok(cluster),
            Err(error) if logs_failures => tracing::warn!(
                address = %format_args!("{url}/members"),
                error = %with_causes(&error),
                "failed to get cluster response"
            ),
            Err(_) => {}
        }
    }
    Err(RemoteError::NoAnswer)
}

/// The member's peer URLs, without those that do not parse.
pub fn peer_urls(peer: &MemberRecord) -> Vec<Url> {
    peer.peer_urls.iter().filter_map(|url| Url::parse(url).ok()).collect()
}

/// Sends a GET for `path` to the member at `url`. Any status other than 200 is an error, including
/// a redirect.
async fn get(dialer: &Dialer, url: &Url, path: &str) -> Result<Response<Bytes>, AnswerError> {
    let request = Request::get(path).body(Full::default()).expect("a path makes a request");
    let answer = client::call(dialer, url, request, dialer.timeout).await?;
    match answer.status() {
        StatusCode::OK => Ok(answer),
        other => Err(AnswerError::Status(other)),
    }
}

/// Parses a `/members` response.
fn read_cluster(answer: &Response<Bytes>) -> Result<RemoteCluster, AnswerError> {
    let mut members: Vec<MemberRecord> = serde_json::from_slice::<Option<_>>(answer.body())
        .map_err(|error| AnswerError::Body(error.to_string()))?
        .unwrap_or_default();
    let header = answer.headers().get(CLUSTER_ID).map_or(&[][..], |value| value.as_bytes());
    let id = std::str::from_utf8(header).ok().and_then(|text| u64::from_str_radix(text, 16).ok());
    let id =
        id.ok_or_else(|| AnswerError::ClusterId(String::from_utf8_lossy(header).into_owned()))?;
    members.sort_by_key(|member| member.id);
    if members.first().is_some_and(|first| first.id == 0) {
        return Err(AnswerError::ZeroId);
    }
    if let Some(pair) = members.windows(2).find(|pair| pair[0].id == pair[1].id) {
        return Err(AnswerError::Twice(MemberId(pair[0].id)));
    }
    let founding_revision =
        answer.headers().get(FOUNDING_REVISION).and_then(|value| value.to_str().ok()?.parse().ok());
    let lineage =
        headers::get::<Claim>(answer.headers(), headers::LINEAGE).map(|claim| claim.lineage);
    Ok(RemoteCluster { id: ClusterId(id), members, founding_revision, lineage })
}

/// The versions that a member reports.
#[derive(Clone, PartialEq, Eq, Default, Debug, Deserialize)]
pub struct Versions {
    #[serde(default, rename = "etcdserver")]
    pub server: String,
    /// The cluster version, or `not_decided` until the cluster has one.
    #[serde(default, rename = "etcdcluster")]
    pub cluster: String,
}

/// Fetches a member's versions. Returns `None` if no URL gives a valid response, and logs each
/// failure.
pub async fn versions(dialer: &Dialer, id: MemberId, urls: &[Url]) -> Option<Versions> {
    ask(dialer, id, urls, "/version", "failed to get version", None, |body| {
        serde_json::from_slice(body).map_err(|error| AnswerError::Body(error.to_string()))
    })
    .await
}

/// Returns whether a member knows of a downgrade in progress, or `None` if no URL gives a valid
/// response. Each failure is logged. A release without this endpoint has no downgrades.
pub async fn downgrading(dialer: &Dialer, id: MemberId, urls: &[Url]) -> Option<bool> {
    let failed = "failed to get downgrade enabled status";
    ask(dialer, id, urls, "/downgrade/enabled", failed, Some(false), |body| match body {
        b"true" => Ok(true),
        b"false" => Ok(false),
        other => Err(AnswerError::Body(format!(
            "{:?} is neither true nor false",
            String::from_utf8_lossy(&other[..other.len().min(64)])
        ))),
    })
    .await
}

/// Fetches a member's v2 index and its status. Returns `None` without a valid response, and
/// `Some(None)` if the member lacks the endpoint.
pub async fn v2_count(dialer: &Dialer, id: MemberId, urls: &[Url]) -> Option<Option<Count>> {
    let failed = "failed to get the index of the v2 API";
    ask(dialer, id, urls, v2_api_support::PATH, failed, Some(None), |body| {
        serde_json::from_slice(body).map(Some).map_err(|error| AnswerError::Body(error.to_string()))
    })
    .await
}

/// Tries a member's URLs in turn, and returns the first valid response. A 404 returns `absent`, or
/// counts as a failure if `absent` is `None`.
async fn ask<T>(
    dialer: &Dialer,
    id: MemberId,
    urls: &[Url],
    path: &str,
    failed: &str,
    absent: Option<T>,
    read: impl Fn(&[u8]) -> Result<T, AnswerError>,
) -> Option<T> {
    for url in urls {
        match get(dialer, url, path).await.and_then(|answer| read(answer.body())) {
            Ok(answer) => return Some(answer),
            Err(AnswerError::Status(StatusCode::NOT_FOUND)) if absent.is_some() => return absent,
            Err(error) => tracing::warn!(
                address = %format_args!("{url}{path}"),
                "remote-member-id" = %id,
                error = %with_causes(&error),
                "{failed}"
            ),
        }
    }
    None
}

/// Formats the cluster as etcd does in error messages.
impl fmt::Display for RemoteCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{{ClusterID:{} Members:[", self.id)?;
        for (n, member) in self.members.iter().enumerate() {
            write!(
                f,
                "{}&{{ID:{:x} RaftAttributes:{{PeerURLs:[{}] IsLearner:{}}} \
                 Attributes:{{Name:{} ClientURLs:[{}]}}}}",
                if n == 0 { "" } else { " " },
                member.id,
                member.peer_urls.join(" "),
                member.is_learner,
                member.name,
                member.client_urls.join(" "),
            )?;
        }
        write!(f, "] RemovedMemberIDs:[]}}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(id: Option<&str>, body: &'static str) -> Response<Bytes> {
        let mut response = Response::builder();
        if let Some(id) = id {
            response = response.header(CLUSTER_ID, id);
        }
        response.body(Bytes::from_static(body.as_bytes())).unwrap()
    }

    #[test]
    fn a_cluster_is_read_and_printed_as_etcd_does() {
        let two = r#"[{"id":11,"peerURLs":["http://b:1"],"isLearner":true},
            {"id":10,"peerURLs":["http://a:1","http://a:2"],"name":"a","clientURLs":["http://a:3"]}]"#;
        let read = read_cluster(&answer(Some("ef37ad9dc622a7c4"), two)).unwrap();
        assert_eq!(read.members.iter().map(|m| m.id).collect::<Vec<_>>(), [10, 11]);
        assert_eq!(
            read.to_string(),
            "{ClusterID:ef37ad9dc622a7c4 Members:[\
             &{ID:a RaftAttributes:{PeerURLs:[http://a:1 http://a:2] IsLearner:false} \
             Attributes:{Name:a ClientURLs:[http://a:3]}} \
             &{ID:b RaftAttributes:{PeerURLs:[http://b:1] IsLearner:true} \
             Attributes:{Name: ClientURLs:[]}}] RemovedMemberIDs:[]}"
        );
    }

    #[test]
    fn a_bad_answer_says_what_is_bad() {
        for (id, body, text) in [
            (None, "[]", r#"header X-Etcd-Cluster-ID has "", which is no cluster ID"#),
            (Some("xyz"), "[]", r#"header X-Etcd-Cluster-ID has "xyz", which is no cluster ID"#),
            (Some("1"), r#"[{"id":3},{"id":3}]"#, "it lists member 3 twice"),
            (Some("1"), r#"[{"id":0}]"#, "it lists a member with ID 0"),
        ] {
            assert_eq!(read_cluster(&answer(id, body)).unwrap_err().to_string(), text);
        }
        let error = read_cluster(&answer(Some("1"), "404 page not found")).unwrap_err();
        assert!(error.to_string().starts_with("the body is not what was asked for: "), "{error}");
        assert_eq!(read_cluster(&answer(Some("1"), "null")).unwrap().members, []);
    }
}
