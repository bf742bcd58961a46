//! Why a request fails.

use std::fmt;

use http::StatusCode;
use serde::{Deserialize, Serialize};

use crate::ConnectError;

/// The error of a request. The messages match etcd's.
#[derive(thiserror::Error, Debug, Clone)]
pub enum Error {
    /// All endpoints have failed. The errors are in the order of the attempts.
    #[error("client: etcd cluster is unavailable or misconfigured{}", listed(.0))]
    Unavailable(Vec<Failure>),
    /// The server returned an error for a key request.
    #[error(transparent)]
    Refused(#[from] KeyError),
    /// The server returned an error for a request for members, users, roles or statistics.
    #[error("{message}")]
    Status { status: StatusCode, message: String },
    #[error(
        "client: response is invalid json. The endpoint is probably not valid etcd cluster endpoint"
    )]
    NotJson,
    #[error("client: response body is empty")]
    Empty,
}

impl Error {
    /// Returns etcd's error code if the server sent one, such as 100 for a missing key.
    pub fn code(&self) -> Option<u32> {
        match self {
            Error::Refused(refused) => Some(refused.code),
            _ => None,
        }
    }
}

fn listed(failures: &[Failure]) -> String {
    let numbered = failures.iter().enumerate();
    numbered.map(|(n, failure)| format!("; error #{n}: {failure}\n")).collect()
}

/// An error of the v2 keys API, as the server sends it.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyError {
    #[serde(rename = "errorCode")]
    pub code: u32,
    #[serde(default)]
    pub message: String,
    /// The subject of the message, such as the missing key.
    #[serde(default)]
    pub cause: String,
    /// The store's index at the time of the error.
    #[serde(default)]
    pub index: u64,
}

impl KeyError {
    pub const KEY_NOT_FOUND: u32 = 100;
    pub const KEY_EXISTS: u32 = 105;
    /// The watch's start index is older than the event history.
    pub const INDEX_CLEARED: u32 = 401;
}

impl fmt::Display for KeyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let KeyError { code, message, cause, index } = self;
        write!(f, "{code}: {message} ({cause}) [{index}]")
    }
}

/// The failure of one endpoint.
#[derive(thiserror::Error, Debug, Clone)]
pub enum Failure {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The request may or may not have been executed.
    #[error("{url}: {reason}")]
    Broken { url: String, reason: String },
    #[error("client: endpoint {url} exceeded header timeout")]
    Late { url: String },
    #[error("client: etcd member {url} has no leader{}", in_brackets(cause))]
    NoLeader { url: String, cause: String },
    #[error("client: etcd member {url} returns server error [{}]", status.canonical_reason().unwrap_or(status.as_str()))]
    Server { url: String, status: StatusCode },
    #[error("client: too many redirects")]
    TooManyRedirects,
    #[error("location header not set")]
    NoLocation,
    #[error("location header not valid URL: {0}")]
    BadLocation(String),
}

impl Failure {
    /// Whether the request has certainly not been executed.
    pub(super) fn is_before_execution(&self) -> bool {
        match self {
            Failure::Connect(_)
            | Failure::TooManyRedirects
            | Failure::NoLocation
            | Failure::BadLocation(_) => true,
            Failure::Broken { .. }
            | Failure::Late { .. }
            | Failure::NoLeader { .. }
            | Failure::Server { .. } => false,
        }
    }

    /// Whether the server could not be reached, or has broken the connection.
    pub fn is_of_connection(&self) -> bool {
        matches!(self, Failure::Connect(_) | Failure::Broken { .. })
    }
}

fn in_brackets(cause: &str) -> String {
    if cause.is_empty() { String::new() } else { format!(" ({cause})") }
}
