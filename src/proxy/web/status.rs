//! gRPC error statuses.

use http::{HeaderMap, HeaderName, HeaderValue, Response, header};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use quorate_client::{CallError, ClientError, ServerError};

use super::body::Body;

/// The gRPC status codes that a proxy returns or checks for.
pub(crate) mod code {
    pub const CANCELLED: u32 = 1;
    pub const UNKNOWN: u32 = 2;
    pub const INVALID_ARGUMENT: u32 = 3;
    pub const DEADLINE_EXCEEDED: u32 = 4;
    pub const PERMISSION_DENIED: u32 = 7;
    pub const RESOURCE_EXHAUSTED: u32 = 8;
    pub const UNIMPLEMENTED: u32 = 12;
    pub const INTERNAL: u32 = 13;
    pub const UNAVAILABLE: u32 = 14;
}

pub(crate) const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
const STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// The status of a failed call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Status {
    pub(crate) code: u32,
    pub(crate) message: String,
}

impl Status {
    pub(crate) fn new(code: u32, message: impl Into<String>) -> Self {
        Status { code, message: message.into() }
    }

    /// Encodes the status as trailers.
    pub(crate) fn trailers(&self) -> HeaderMap {
        let mut trailers = HeaderMap::with_capacity(2);
        trailers.insert(STATUS, self.code.into());
        if let Ok(message) = HeaderValue::try_from(percent_encoded(&self.message)) {
            trailers.insert("grpc-message", message);
        }
        trailers
    }

    /// Builds a trailers-only response.
    pub(crate) fn response(&self) -> Response<Body> {
        let mut response = Response::new(Body::empty());
        *response.headers_mut() = self.trailers();
        response.headers_mut().insert(header::CONTENT_TYPE, GRPC);
        response
    }
}

/// A member's errors for a caller whose credentials are missing, expired or insufficient. etcd 3.4
/// refuses a watch with the last of these errors in all three cases.
pub(crate) const AUTH_REFUSALS: [&str; 4] = [
    "etcdserver: user name is empty",
    "etcdserver: invalid auth token",
    "etcdserver: revision of auth store is old",
    "etcdserver: permission denied",
];

/// Returns whether the same request may succeed later or at another member. `Cancelled` counts,
/// because a stopping member cancels its calls.
pub(crate) fn is_transient(error: &CallError) -> bool {
    error.is_of_endpoint()
        || matches!(error.code(), code::CANCELLED | code::DEADLINE_EXCEEDED)
        || error.is(ServerError::TooManyRequests)
}

/// Returns the trailers of a successful call.
pub(crate) fn ok() -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(STATUS, HeaderValue::from_static("0"));
    trailers
}

impl From<&CallError> for Status {
    fn from(error: &CallError) -> Self {
        Status::new(error.code(), error.message())
    }
}

impl From<&ClientError> for Status {
    fn from(error: &ClientError) -> Self {
        match &error.error {
            // Pass the member's status to the client unchanged.
            CallError::Status { code, message } => Status::new(*code, message),
            other => Status::new(other.code(), error.to_string()),
        }
    }
}

/// Encodes a status message, in which gRPC percent-encodes everything but printable ASCII.
fn percent_encoded(text: &str) -> String {
    const ENCODED: &AsciiSet = &CONTROLS.add(b'%');
    utf8_percent_encode(text, ENCODED).to_string()
}
