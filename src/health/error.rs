//! The error of a call, with its kind and what to do about it. The console sends it to its page.

use std::fmt::Display;

use http::StatusCode;
use quorate_client::{CallError, ClientError, ConnectError, ServerError};
use serde::Serialize;

/// The kind of error, on which callers and the console's page branch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Code {
    /// The user has to log in.
    Login,
    /// The user's roles do not permit the request.
    Denied,
    /// The request has a foreign host name or origin.
    Forbidden,
    Invalid,
    NotFound,
    /// The key has changed since the user read it.
    Changed,
    Compacted,
    Unsupported,
    Unavailable,
    Failed,
}

#[derive(Clone, Debug, Serialize)]
pub struct Error {
    pub code: Code,
    pub message: String,
    pub hint: Option<String>,
    /// Whether the request is a write that may have been applied nevertheless.
    pub uncertain: bool,
    #[serde(skip)]
    pub status: StatusCode,
    #[serde(skip)]
    server_error: Option<ServerError>,
    #[serde(skip)]
    pub(crate) is_from_proxy: bool,
}

/// Substrings of Go's TLS handshake errors, each with a hint.
const TLS_FAILURES: [(&str, &str); 4] = [
    ("x509: certificate has expired", "Renew the certificate of the server, or its CA."),
    ("signed by unknown authority", "Give the CA of the server's certificate with --cacert."),
    ("x509: certificate is valid for", "Use an address that the server's certificate names."),
    ("remote error: tls", "The server refuses this client's certificate: check --cert and --key."),
];

/// Returns the page's code for a server's error, and what the user can do about it.
fn advice(error: ServerError) -> Option<(Code, &'static str)> {
    use ServerError::*;
    Some(match error {
        UserEmpty => (Code::Login, "Log in."),
        InvalidAuthToken => {
            (Code::Login, "The session has expired, or the user or its password has changed.")
        }
        AuthOldRevision => (Code::Login, "Users or roles have changed. Log in again."),
        AuthFailed | NoPasswordUser => (Code::Login, "Check the user name and the password."),
        AuthNotEnabled => (Code::Invalid, "No login is needed. Reload the page."),
        PermissionDenied => (Code::Denied, "Ask an administrator for a role that allows this."),
        Compacted => (Code::Compacted, "Choose a later revision, or use a backup."),
        FutureRevision => (Code::Invalid, "Choose an earlier revision."),
        LeaseNotFound => (Code::NotFound, "The lease has expired or was revoked."),
        NoSpace => (Code::Failed, "Delete keys, compact, and defragment."),
        NoLeader => (Code::Unavailable, "Start members until a majority runs."),
        NoConnection => (Code::Unavailable, "Nothing was written. Use another member."),
        Learner => (Code::Unavailable, "Connect to a voting member."),
        TooManyRequests => (Code::Unavailable, "The member is overloaded. Try again."),
        _ => return None,
    })
}

impl Error {
    pub fn new(code: Code, message: impl Display) -> Self {
        let status = match code {
            Code::Login => StatusCode::UNAUTHORIZED,
            Code::Denied | Code::Forbidden => StatusCode::FORBIDDEN,
            Code::Invalid => StatusCode::BAD_REQUEST,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::Changed => StatusCode::CONFLICT,
            Code::Compacted => StatusCode::GONE,
            Code::Unsupported => StatusCode::NOT_IMPLEMENTED,
            Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Code::Failed => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let message = message.to_string();
        let (uncertain, is_from_proxy) = (false, false);
        Error { code, message, hint: None, uncertain, status, server_error: None, is_from_proxy }
    }

    /// Creates the error for an endpoint that lists proxies in place of the members.
    pub(crate) fn proxy(endpoint: impl Display) -> Self {
        let message = format!("{endpoint} is a gRPC proxy, which hides the members");
        let error = Error::new(Code::Unsupported, message);
        Error { is_from_proxy: true, ..error.hint("Give the members' own URLs in --endpoints.") }
    }

    pub fn invalid(message: impl Display) -> Self {
        Error::new(Code::Invalid, message)
    }

    /// Creates the error for a response that cannot be decoded.
    pub fn malformed(error: impl Display) -> Self {
        Error::new(Code::Failed, format!("malformed reply: {error}"))
    }

    /// Wraps a server's error message. A known message overrides `code` and adds a hint.
    pub fn of_server(code: Code, message: &str) -> Self {
        match ServerError::of(message) {
            Some(error) => Error::known(error, code, message),
            None => Error::new(code, message),
        }
    }

    /// Creates the error for a known cause, in any words. `code` applies if there is no advice.
    pub fn known(cause: ServerError, code: Code, message: impl Display) -> Self {
        let error = match advice(cause) {
            Some((code, hint)) => Error::new(code, message).hint(hint),
            None => Error::new(code, message),
        };
        Error { server_error: Some(cause), ..error }
    }

    pub fn is(&self, error: ServerError) -> bool {
        self.server_error == Some(error)
    }

    pub fn is_from_learner(&self) -> bool {
        self.is(ServerError::Learner)
    }

    pub fn hint(self, hint: impl Into<String>) -> Self {
        Error { hint: Some(hint.into()), ..self }
    }

    /// Marks the error of a write whose outcome is unknown.
    pub fn uncertain(self) -> Self {
        Error { uncertain: true, ..self }
    }

    /// Overrides the HTTP status that the code implies.
    pub fn status(self, status: StatusCode) -> Self {
        Error { status, ..self }
    }
}

impl From<&CallError> for Error {
    fn from(error: &CallError) -> Self {
        match error {
            CallError::Status { code, message } => {
                let code = match quorate_proto::CODES.get(*code as usize).copied() {
                    Some("InvalidArgument" | "OutOfRange") => Code::Invalid,
                    Some("NotFound") => Code::NotFound,
                    Some("PermissionDenied") => Code::Denied,
                    Some("Unauthenticated") => Code::Login,
                    Some("Unimplemented") => Code::Unsupported,
                    Some("Unavailable" | "DeadlineExceeded") => Code::Unavailable,
                    _ => Code::Failed,
                };
                Error::of_server(code, message)
            }
            CallError::Connect(ConnectError { login: Some(answer), .. }) => {
                Error::of_server(Code::Login, answer)
            }
            CallError::Malformed(_) => Error::new(Code::Failed, error),
            _ => {
                let error = Error::new(Code::Unavailable, error);
                let known = TLS_FAILURES.iter().find(|(part, _)| error.message.contains(part));
                let general = "Check that the members run, the endpoints, and the TLS flags.";
                error.hint(known.map_or(general, |(_, hint)| hint))
            }
        }
    }
}

impl From<ClientError> for Error {
    fn from(failed: ClientError) -> Self {
        let error = Error::from(&failed.error);
        match failed.error {
            CallError::Status { .. } => error,
            _ => Error { message: failed.to_string(), ..error },
        }
    }
}

impl From<quorate_inspect::Error> for Error {
    fn from(error: quorate_inspect::Error) -> Self {
        use quorate_inspect::Error as Inspect;
        match error {
            Inspect::Call(failed) => (*failed).into(),
            Inspect::Denied => Error::known(ServerError::PermissionDenied, Code::Denied, error),
            Inspect::Watch(_) => Error::of_server(Code::Unavailable, &error.to_string()),
            Inspect::Compacted { .. } => Error::new(Code::Compacted, error),
            Inspect::Invalid(_) | Inspect::Future { .. } | Inspect::TooLarge { .. } => {
                Error::invalid(error)
            }
            _ => Error::new(Code::Failed, error),
        }
    }
}
