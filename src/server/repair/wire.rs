//! The messages between a damaged member and its peers.

use std::time::Duration;

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::{HeaderMap, Method, Request, StatusCode, header};
use http_body_util::Full;
use quorate_config::Url;
use quorate_core::cluster::membership::MemberRecord;
use quorate_core::repair::accepted::Answer;
use quorate_core::repair::lineage::Claim;
use quorate_core::repair::mounts::Mounts;
use quorate_core::repair::policy::Health;
use quorate_core::repair::progress::Report;
use quorate_core::types::MemberId;
use quorate_telemetry::logging::with_causes;
use serde::{Deserialize, Serialize};

use crate::peer::client::{self, Dialer};

/// GET returns a [`PeerState`]. POST takes a [`CopyRequest`].
pub const PATH: &str = "/quorate/repair";
/// Served by the damaged member. GET confirms a token. PUT delivers a copy, in the format of a raft
/// snapshot transfer.
pub const COPY_PATH: &str = "/quorate/repair/copy";
/// The header with [`CopyRequest::token`], in hex.
pub const TOKEN: &str = "X-Quorate-Repair-Token";
/// The header with the CRC-32C of the database and then the message, in hex. A database whose head
/// comes last has its own, and counts as empty here.
pub const CHECKSUM: &str = "X-Quorate-Checksum";

/// A transfer that makes no progress for this long has failed.
pub const STALLED: Duration = Duration::from_secs(10);
/// The bytes of a copy in each write to its connection.
pub const CHUNK_BYTES: usize = 256 << 10;

/// A member's state. A damaged member leaves the lists empty.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PeerState {
    pub health: Health,
    pub cluster_id: Option<u64>,
    pub members: Vec<MemberRecord>,
    pub removed: Vec<u64>,
    /// The members for which this member is preparing or sending a copy.
    pub sending_to: Vec<u64>,
    /// The progress reports that this member has recorded, by member ID. The JSON name is the one
    /// that released versions use.
    #[serde(default, rename = "witnessed")]
    pub reports: Vec<(u64, String)>,
    /// The mounts that the members in `reports` have reported.
    #[serde(default)]
    pub mounts: Vec<(MemberId, Mounts)>,
    #[serde(default)]
    pub claim: Claim,
    /// The members that have reported the same restore ID as this member.
    #[serde(default)]
    pub restored: Vec<MemberId>,
    /// Without this, release 0.7.0 demands the room for two copies.
    #[serde(default)]
    pub sends_head_last: bool,
    /// Whether this member is short of disk space.
    #[serde(default)]
    pub is_short: bool,
}

impl PeerState {
    pub fn only(health: Health) -> Self {
        PeerState {
            health,
            cluster_id: None,
            members: Vec::new(),
            removed: Vec::new(),
            sending_to: Vec::new(),
            reports: Vec::new(),
            mounts: Vec::new(),
            claim: Claim::default(),
            restored: Vec::new(),
            sends_head_last: false,
            is_short: false,
        }
    }

    /// What this state shows about an accepted rollback.
    pub fn answer(&self) -> Answer {
        let reports = self.reports.iter().filter_map(|(_, report)| report.parse::<Report>().ok());
        Answer {
            claim: self.claim,
            has_leader: matches!(self.health, Health::Sound(offer) if offer.has_leader),
            reported: reports.map(|report| report.applied.term).max().unwrap_or_default(),
        }
    }

    /// Fetches the state of the member at `url`.
    pub async fn of(dialer: &Dialer, url: &Url) -> Self {
        let request = Request::get(PATH).body(Full::default()).expect("a path makes a request");
        let state = match client::call(dialer, url, request, dialer.timeout).await {
            Ok(answer) if answer.status() == StatusCode::NOT_FOUND => {
                Some(Self::only(Health::Unsupported))
            }
            Ok(answer) => serde_json::from_slice(answer.body()).ok(),
            Err(error) => {
                tracing::debug!(error = with_causes(&error), "a peer did not tell its state");
                None
            }
        };
        state.unwrap_or_else(|| Self::only(Health::Unknown))
    }
}

impl IntoResponse for PeerState {
    fn into_response(self) -> Response {
        ([(header::CONTENT_TYPE, "application/json")], json(&self)).into_response()
    }
}

/// A request for a copy. It contains no address, because the donor takes that from its own member
/// list.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct CopyRequest {
    pub cluster_id: u64,
    pub member_id: u64,
    /// A random token that is new for each request, so that a copy made before the request is never
    /// accepted.
    pub token: u64,
    pub barrier: bool,
    /// Always true. Without it, release 0.7.0 sends a plain file.
    #[serde(default)]
    pub head_last: bool,
}

pub fn json(message: &impl Serialize) -> Bytes {
    serde_json::to_vec(message).expect("a message is always JSON").into()
}

pub fn hex_header(headers: &HeaderMap, name: &str) -> Option<u64> {
    u64::from_str_radix(headers.get(name)?.to_str().ok()?, 16).ok()
}

/// Starts building a request to [`COPY_PATH`].
pub fn about_copy(method: Method, token: u64) -> http::request::Builder {
    Request::builder().method(method).uri(COPY_PATH).header(TOKEN, format!("{token:x}"))
}
