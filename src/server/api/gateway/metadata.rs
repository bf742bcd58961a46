//! Converts the headers of a request to gRPC metadata.
//!
//! Services get only the headers that they read: credentials, headers that begin with
//! `Grpc-Metadata-`, the deadline, the client's program, and a marker that the call came through
//! the gateway. etcd's gateway also forwards the other headers under prefixed names, but no service
//! reads them.

use http::header::{AUTHORIZATION, USER_AGENT};
use http::{HeaderMap, HeaderName};
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::api::grpc::deadline;
use crate::auth::identity::FROM_GATEWAY;

const PREFIX: &str = "grpc-metadata-";
const TIMEOUT: &str = "grpc-timeout";
const GATEWAY_AUTHORIZATION: HeaderName = HeaderName::from_static("grpcgateway-authorization");

/// Whether `name` is reserved for gRPC, so that a client may not set it.
fn is_reserved(name: &str) -> bool {
    name.starts_with("grpc-") || matches!(name, "content-type" | "te" | "user-agent")
}

/// Returns the metadata for a call with these headers.
///
/// # Errors
/// If the `grpc-timeout` header is malformed.
pub fn of(headers: &HeaderMap) -> Result<MetadataMap, Status> {
    let mut metadata = HeaderMap::with_capacity(6);
    let accepted = headers.get(http::header::ACCEPT).cloned();
    metadata
        .insert(&FROM_GATEWAY, accepted.unwrap_or_else(|| http::HeaderValue::from_static("*/*")));
    // A call without this header would count as one of Quorate's own tools.
    let agent = headers.get(USER_AGENT).cloned();
    metadata.insert(USER_AGENT, agent.unwrap_or_else(|| http::HeaderValue::from_static("")));
    for (name, value) in headers {
        if name == AUTHORIZATION {
            metadata.append(AUTHORIZATION, value.clone());
            metadata.append(GATEWAY_AUTHORIZATION, value.clone());
        } else if let Some(name) = name.as_str().strip_prefix(PREFIX) {
            // The text after the prefix may be empty, or otherwise not a valid header name.
            if let Ok(name) = HeaderName::try_from(name)
                && !is_reserved(name.as_str())
            {
                metadata.append(name, value.clone());
            }
        }
    }
    if let Some(timeout) = headers.get(TIMEOUT) {
        if deadline::malformed(headers).is_some() {
            let shown = timeout.as_bytes().escape_ascii();
            return Err(Status::invalid_argument(format!("invalid grpc-timeout: {shown}")));
        }
        metadata.insert(TIMEOUT, timeout.clone());
    }
    let mut metadata = MetadataMap::from_headers(metadata);
    // Unlike gRPC, etcd's gateway treats a zero timeout as no deadline.
    if deadline::timeout(&metadata).is_some_and(|timeout| timeout.is_zero()) {
        metadata.remove(TIMEOUT);
    }
    Ok(metadata)
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn services_learn_what_concerns_them() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("authorization", "Bearer token"),
            ("grpc-metadata-hasleader", "true"),
            ("grpc-metadata-grpc-timeout", "1n"),
            ("grpc-metadata-content-type", "x"),
            ("grpc-metadata-", "x"),
            ("grpc-timeout", "5S"),
            ("accept", "application/json"),
            ("user-agent", "curl"),
            ("token", "not this one"),
            ("cookie", "token=nor this"),
        ] {
            headers.insert(HeaderName::from_static(name), HeaderValue::from_str(value).unwrap());
        }
        let metadata = of(&headers).unwrap().into_headers();
        let mut seen: Vec<_> =
            metadata.iter().map(|(name, value)| (name.as_str(), value.to_str().unwrap())).collect();
        seen.sort_unstable();
        assert_eq!(
            seen,
            [
                ("authorization", "Bearer token"),
                ("grpc-timeout", "5S"),
                ("grpcgateway-accept", "application/json"),
                ("grpcgateway-authorization", "Bearer token"),
                ("hasleader", "true"),
                ("user-agent", "curl"),
            ]
        );
        headers.insert(TIMEOUT, HeaderValue::from_static("soon"));
        let refused = of(&headers).unwrap_err();
        assert_eq!(refused.code(), tonic::Code::InvalidArgument);
        assert_eq!(refused.message(), "invalid grpc-timeout: soon");
        assert!(of(&HeaderMap::new()).unwrap().contains_key("grpcgateway-accept"));
    }
}
