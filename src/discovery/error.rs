//! The errors of discovery through a registry.

use quorate_client::{CallError, TlsError, v2};

/// Why discovery through a registry failed. Each message starts with etcd's message.
#[derive(thiserror::Error, Debug)]
pub enum DiscoveryError {
    /// Enough other members have already registered. `cluster` lists them in the format of
    /// `--initial-cluster`.
    #[error("discovery: cluster is full")]
    Full { cluster: String },
    #[error("discovery: size key not found: {key} has to hold the number of members")]
    NoSize { key: String },
    #[error(
        "discovery: size key is bad: {key} holds {value:?}, and has to hold the number of members"
    )]
    BadSize { key: String, value: String },
    #[error(
        "discovery: found duplicate id: {key} exists, so a member with the same peer URLs has used this token before"
    )]
    DuplicateId { key: String },
    #[error("discovery: found duplicate name: {cluster} has fewer than {size} names")]
    DuplicateName { cluster: String, size: usize },
    #[error("discovery: bad discovery endpoint: {url} is not answered by a v2 API")]
    BadEndpoint { url: String },
    #[error("discovery: {url:?} is no URL of a token: want http://host:port/v2/keys/DIRECTORY")]
    BadUrl { url: String },
    #[error("{0}")]
    Proxy(#[from] v2::ProxyError),
    #[error("{0}")]
    Endpoint(#[from] quorate_client::EndpointError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// An error from the registry's v2 API.
    #[error(transparent)]
    V2(v2::Error),
    /// An error from the registry's v3 API.
    #[error("{endpoints}: {error}")]
    V3 { endpoints: String, error: CallError },
    #[error("message of {bytes} bytes is larger than discovery-config.client.{key}={limit}")]
    TooLarge { key: &'static str, bytes: usize, limit: usize },
    /// The records do not form a valid cluster. `why` gives the reason.
    #[error("discovery: invalid URL in {cluster}: {why}")]
    BadCluster { cluster: String, why: String },
}
