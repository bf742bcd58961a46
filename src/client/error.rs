//! The errors of a call, and their gRPC status codes.

use std::time::Duration;

use h2::Reason;
use http::{HeaderMap, HeaderName, Response, StatusCode};
use quorate_proto::CODES;

use super::ServerError;
use super::frame::Malformed;

/// The gRPC status codes for errors that the client detects itself.
const UNKNOWN: u32 = 2;
pub(super) const DEADLINE_EXCEEDED: u32 = 4;
const INTERNAL: u32 = 13;
const UNAVAILABLE: u32 = 14;

/// The trailers that end a call.
static STATUS: HeaderName = HeaderName::from_static("grpc-status");
static MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// Returns whether `message` means that the server refused the request without processing it. Even
/// a write can then be retried on another server.
pub fn is_unread(message: &str) -> bool {
    use ServerError::{Learner, NoConnection, NoLeader, NotCapable};
    matches!(ServerError::exactly(message), Some(NoConnection | NoLeader | Learner | NotCapable))
}

/// A failure to connect or to log in to a server.
#[derive(thiserror::Error, Debug, Clone)]
#[error("cannot connect to {endpoint}: {reason}")]
pub struct ConnectError {
    pub endpoint: String,
    pub reason: String,
    /// The server's error message, if it refused the login.
    pub login: Option<String>,
}

/// Why a call failed.
#[derive(thiserror::Error, Debug)]
pub enum CallError {
    /// The server returned an error status.
    #[error("{}: {message}", code_name(*.code))]
    Status { code: u32, message: String },
    /// The connection broke, or the stream was reset; the request may or may not have been
    /// executed.
    #[error("connection: {0}")]
    Transport(h2::Error),
    /// The connection broke before the request was sent, or the server reports that it has not
    /// processed the stream.
    #[error("the server has not taken the request: {0}")]
    NotTaken(h2::Error),
    #[error("answered with HTTP status {0}, not by a gRPC server")]
    Http(StatusCode),
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("no answer within {0:?}")]
    Late(Duration),
    #[error("the server ended the stream")]
    Ended,
    #[error(transparent)]
    Connect(#[from] ConnectError),
}

impl From<h2::Error> for CallError {
    fn from(error: h2::Error) -> Self {
        // A GOAWAY names the last stream that the server accepts. Only later streams fail with this
        // error, so they were not processed.
        let is_refused = error.is_go_away() || error.reason() == Some(Reason::REFUSED_STREAM);
        match error.is_remote() && is_refused {
            true => CallError::NotTaken(error),
            false => CallError::Transport(error),
        }
    }
}

impl CallError {
    /// Returns the server's status code, or the code that gRPC clients use for this kind of
    /// failure.
    pub fn code(&self) -> u32 {
        match self {
            CallError::Status { code, .. } => *code,
            CallError::Transport(_) | CallError::NotTaken(_) | CallError::Connect(_) => UNAVAILABLE,
            CallError::Http(status) if status.is_server_error() => UNAVAILABLE,
            CallError::Http(_) => UNKNOWN,
            CallError::Malformed(_) | CallError::Ended => INTERNAL,
            CallError::Late(_) => DEADLINE_EXCEEDED,
        }
    }

    /// Returns the server's error message, or else a description of the failure.
    pub fn message(&self) -> String {
        match self {
            CallError::Status { message, .. } => message.clone(),
            other => other.to_string(),
        }
    }

    /// Returns whether the connection was lost, rather than just this stream.
    pub fn connection_lost(&self) -> bool {
        matches!(self, CallError::Transport(error) | CallError::NotTaken(error) if !error.is_reset())
    }

    /// Returns the error that a response's HTTP status or headers already report, if any.
    pub fn of_head<B>(response: &Response<B>) -> Option<Self> {
        let headers = response.headers();
        match response.status() {
            StatusCode::OK if headers.contains_key(&STATUS) => check_status(headers).err(),
            StatusCode::OK => None,
            status => Some(CallError::Http(status)),
        }
    }

    /// Returns whether the endpoint is at fault, so that another server is likely to succeed.
    pub fn is_of_endpoint(&self) -> bool {
        matches!(self, CallError::Late(_)) || self.code() == UNAVAILABLE || self.is_unread()
    }

    /// Whether the server has certainly not executed the request.
    pub fn is_before_execution(&self) -> bool {
        self.is_unsent() || self.is_unread()
    }

    /// Returns whether a connection failure kept the request from reaching the server.
    pub(super) fn is_unsent(&self) -> bool {
        matches!(self, CallError::NotTaken(_) | CallError::Connect(_))
    }

    /// Returns whether the server cannot serve, and refused the call so that the client fails over.
    pub fn is_early_refusal(&self) -> bool {
        self.code() == UNAVAILABLE && self.is_exactly(ServerError::NoConnection)
    }

    fn is_unread(&self) -> bool {
        // Locks and elections return the code `Unknown` when one step of the call has failed.
        // Earlier steps may have been executed.
        matches!(self, CallError::Status { code, message } if *code != UNKNOWN && is_unread(message))
    }

    pub(super) fn is_token_refused(&self) -> bool {
        let CallError::Status { message, .. } = self else { return false };
        ServerError::exactly(message).is_some_and(ServerError::is_of_token)
    }

    pub(super) fn is_of_older_users(&self) -> bool {
        self.is_exactly(ServerError::AuthOldRevision)
    }

    /// Returns whether the server rejected the client's certificate. With TLS 1.3, the client only
    /// finds out on its first call.
    pub fn is_certificate_refused(&self) -> bool {
        let (CallError::Transport(error) | CallError::NotTaken(error)) = self else { return false };
        error.get_io().is_some_and(|error| error.kind() == std::io::ErrorKind::InvalidData)
    }

    pub(super) fn is_auth_off(&self) -> bool {
        self.is_exactly(ServerError::AuthNotEnabled)
    }

    /// Returns the server's error, if it is one on which clients branch.
    pub fn server_error(&self) -> Option<ServerError> {
        match self {
            CallError::Status { message, .. }
            | CallError::Connect(ConnectError { login: Some(message), .. }) => {
                ServerError::of(message)
            }
            _ => None,
        }
    }

    pub fn is(&self, error: ServerError) -> bool {
        self.server_error() == Some(error)
    }

    /// Whether a limit has refused the request, which then has changed nothing.
    pub fn is_of_limit(&self) -> bool {
        matches!(self, CallError::Status { message, .. } if message.starts_with(crate::server_error::LIMIT_REFUSAL))
    }

    fn is_exactly(&self, error: ServerError) -> bool {
        matches!(self, CallError::Status { message, .. } if ServerError::exactly(message) == Some(error))
    }
}

/// Returns gRPC's name for a status code.
fn code_name(code: u32) -> &'static str {
    CODES.get(code as usize).copied().unwrap_or("Unknown")
}

/// Checks the status in a call's trailers.
pub(super) fn check_status(trailers: &HeaderMap) -> Result<(), CallError> {
    let Some(status) = trailers.get(&STATUS) else {
        return Err(Malformed("no grpc-status").into());
    };
    if status.as_bytes() == b"0" {
        return Ok(());
    }
    let code = status.to_str().ok().and_then(|code| code.parse().ok());
    let message = trailers.get(&MESSAGE).map_or(&b""[..], |message| message.as_bytes());
    Err(CallError::Status {
        code: code.ok_or(Malformed("grpc-status is not a number"))?,
        message: percent_decoded(message),
    })
}

/// Decodes a status message, in which gRPC percent-encodes everything but printable ASCII.
fn percent_decoded(text: &[u8]) -> String {
    percent_encoding::percent_decode(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_is_read_with_its_message() {
        let mut trailers = HeaderMap::new();
        let error = |trailers: &HeaderMap| check_status(trailers).unwrap_err().to_string();
        assert_eq!(error(&trailers), "malformed reply: no grpc-status");
        trailers.insert("grpc-status", "x".parse().unwrap());
        assert_eq!(error(&trailers), "malformed reply: grpc-status is not a number");
        trailers.insert("grpc-status", "14".parse().unwrap());
        trailers.insert("grpc-message", "etcdserver: 100%25 %C3%a9 %".parse().unwrap());
        assert_eq!(error(&trailers), "Unavailable: etcdserver: 100% é %");
        trailers.insert("grpc-status", "0".parse().unwrap());
        assert!(check_status(&trailers).is_ok());
    }

    #[test]
    fn every_failure_has_a_code() {
        let status = CallError::Status { code: 9, message: "etcdserver: no".into() };
        assert_eq!((status.code(), &*status.message()), (9, "etcdserver: no"));
        assert_eq!(CallError::Late(Duration::from_secs(2)).code(), DEADLINE_EXCEEDED);
        assert_eq!(CallError::Http(StatusCode::NOT_FOUND).code(), UNKNOWN);
        assert!(CallError::Http(StatusCode::BAD_GATEWAY).is_of_endpoint());
        assert!(!status.is_of_endpoint() && !status.is_token_refused());
        let learner = "etcdserver: rpc not supported for learner".into();
        let learner = CallError::Status { code: 9, message: learner };
        assert!(learner.is_of_endpoint() && learner.is_before_execution());
        let lock = CallError::Status { code: UNKNOWN, message: "etcdserver: no leader".into() };
        assert!(!lock.is_before_execution(), "its first step is done");
    }

    #[test]
    fn a_head_tells_only_failures() {
        let mut response = Response::new(());
        assert!(CallError::of_head(&response).is_none(), "the status follows the messages");
        response.headers_mut().insert("grpc-status", "14".parse().unwrap());
        assert_eq!(CallError::of_head(&response).unwrap().code(), UNAVAILABLE);
        *response.status_mut() = StatusCode::NOT_FOUND;
        assert!(matches!(CallError::of_head(&response), Some(CallError::Http(_))));
    }
}
