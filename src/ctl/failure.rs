//! The errors of commands, and their exit codes.

use std::fmt;
use std::io;

use quorate_client::{CallError, ClientError, ServerError};
use quorate_proto::CODES;

/// etcdctl's exit codes, and Quorate's own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Exit {
    /// The server returned an error, or the command line has an unknown flag or command.
    Error = 1,
    /// There is no connection, or the login was refused.
    Connection = 2,
    /// The input is invalid.
    Input = 3,
    /// A known flag has an unsupported value.
    Unsupported = 4,
    /// The server cancelled a watch, or a snapshot was not saved.
    Interrupted = 5,
    /// Some of the requested keys were not restored or exported, or some steps not made. etcdctl's
    /// codes end at 6.
    Incomplete = 7,
    /// The store differs from a file.
    Differs = 8,
    /// A child process has lost its lock. This is `EX_TEMPFAIL`, which programs
    /// rarely use.
    LockLost = 75,
    /// Invalid arguments.
    Arguments = 128,
}

/// The exit code by which a shell reports a program that wrote to a closed pipe.
const BROKEN_PIPE: u8 = 141;

/// gRPC's code for an unknown method.
const UNIMPLEMENTED: u32 = 12;

/// etcdctl's message for a timeout. Scripts match on it.
pub const DEADLINE: &str = "context deadline exceeded";

/// The error that a command exits with.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    pub code: u8,
    /// The message, in etcdctl's wording. Empty if the error has already been reported.
    pub message: String,
    /// Advice that etcdctl does not give: where the failure occurred, or what to do next.
    pub hint: Option<String>,
    pub cause: Cause,
}

/// Why a command has failed. Only the causes that callers handle specially are distinguished.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cause {
    Server(ServerError),
    /// The server does not have the method.
    Unimplemented,
    Timeout,
    /// Two arguments exclude each other.
    Conflict,
    Other,
}

impl Failure {
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Failure { code: exit as u8, message: message.into(), hint: None, cause: Cause::Other }
    }

    pub fn timeout() -> Self {
        Failure::new(Exit::Error, DEADLINE).cause(Cause::Timeout)
    }

    pub fn cause(self, cause: Cause) -> Self {
        Failure { cause, ..self }
    }

    pub fn is(&self, error: ServerError) -> bool {
        self.cause == Cause::Server(error)
    }

    /// Returns the failure for invalid arguments.
    pub fn arguments(message: impl Into<String>) -> Self {
        Failure::new(Exit::Arguments, message)
    }

    /// Returns the failure for a response that cannot be decoded.
    pub fn malformed(error: prost::DecodeError) -> Self {
        Failure::new(Exit::Error, format!("malformed reply: {error}"))
    }

    /// Returns a failure that sets the exit code and prints nothing.
    pub fn silent(code: u8) -> Self {
        Failure { code, message: String::new(), hint: None, cause: Cause::Other }
    }

    pub fn hint(self, hint: impl Into<String>) -> Self {
        Failure { hint: Some(hint.into()), ..self }
    }

    /// Replaces the exit code.
    pub fn exit(self, exit: Exit) -> Self {
        Failure { code: exit as u8, ..self }
    }

    /// Rewrites the message with `reword`, for example to add context.
    pub fn reworded(self, reword: impl FnOnce(&str) -> String) -> Self {
        Failure { message: reword(&self.message), ..self }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// Converts an error from writing to standard output.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Failure::silent(BROKEN_PIPE),
            _ => Failure::new(Exit::Error, format!("cannot write the result: {error}")),
        }
    }
}

/// Formats a gRPC status as etcdctl does.
fn status(code: u32, message: &str) -> String {
    // etcd's client recognises the server's own errors, and shows all others with their gRPC code.
    if message.starts_with("etcdserver: ") {
        return message.to_owned();
    }
    let code = CODES.get(code as usize).copied().unwrap_or("Unknown");
    format!("rpc error: code = {code} desc = {message}")
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        let cause = match error.server_error() {
            _ if error.code() == UNIMPLEMENTED => Cause::Unimplemented,
            Some(error) => Cause::Server(error),
            None => Cause::Other,
        };
        match &error {
            CallError::Status { code: 4, .. } | CallError::Late(_) => {
                Failure::timeout().hint(error.to_string())
            }
            CallError::Status { code, message } => {
                Failure::new(Exit::Error, status(*code, message)).cause(cause)
            }
            CallError::Connect(refused) => match &refused.login {
                Some(answer) => Failure::new(Exit::Connection, answer).cause(cause),
                None => Failure::new(Exit::Error, error.to_string()),
            },
            // etcdctl would keep trying to connect, and then report a timeout.
            _ if error.is_certificate_refused() => Failure::timeout().hint(error.message()),
            _ => Failure::new(Exit::Error, status(error.code(), &error.message())),
        }
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let endpoint = error.endpoint.to_string();
        let failure = Failure::from(error.error);
        match failure.hint {
            Some(hint) => Failure { hint: Some(format!("{endpoint}: {hint}")), ..failure },
            None => failure,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_texts_of_etcd_are_shown_as_they_are_and_others_with_their_code() {
        let failure = |code, message: &str| {
            Failure::from(CallError::Status { code, message: message.into() }).message
        };
        assert_eq!(failure(7, "etcdserver: permission denied"), "etcdserver: permission denied");
        assert_eq!(failure(12, "unknown"), "rpc error: code = Unimplemented desc = unknown");
        assert_eq!(failure(4, "late"), "context deadline exceeded");
    }

    #[test]
    fn a_closed_pipe_is_no_news() {
        let failure = Failure::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert_eq!(failure, Failure::silent(141));
    }
}
