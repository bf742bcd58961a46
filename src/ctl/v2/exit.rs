//! The errors of the v2 commands, with the exit codes of the v2 etcdctl.

use quorate_client::v2::{Error, Failure};

pub const BAD_ARGS: u8 = 1;
pub const BAD_CONNECTION: u8 = 2;
pub const NO_TOPIC: u8 = 3;
pub const SERVER_ERROR: u8 = 4;
pub const UNHEALTHY: u8 = 5;
/// The code by which a shell reports SIGINT.
pub const INTERRUPTED: u8 = 130;

/// A failed command's exit code, and its message for standard error.
#[derive(Debug)]
pub struct CommandExit {
    pub code: u8,
    pub message: String,
}

impl CommandExit {
    /// Creates a failure that prints `text` as a line.
    pub fn with(code: u8, text: impl std::fmt::Display) -> Self {
        CommandExit { code, message: format!("{text}\n") }
    }

    /// Creates a failure that prints `error` with the prefix `Error:`.
    pub fn error(code: u8, error: impl std::fmt::Display) -> Self {
        CommandExit::with(code, format_args!("Error:  {error}"))
    }

    /// Creates the failure for a failed call. If no server was available, each server's error is
    /// repeated on its own line.
    pub fn call(code: u8, error: &Error) -> Self {
        let mut ended = CommandExit::error(code, error);
        if let Error::Unavailable(failures) = error {
            let numbered = failures.iter().enumerate();
            let lines = numbered.map(|(n, failure)| format!("error #{n}: {failure}\n"));
            ended.message.extend(lines.chain(["\n".to_owned()]));
        }
        ended
    }
}

/// Converts an error from writing to standard output or from reading a password.
impl From<crate::failure::Failure> for CommandExit {
    fn from(failure: crate::failure::Failure) -> Self {
        let message =
            if failure.message.is_empty() { String::new() } else { format!("{failure}\n") };
        CommandExit { code: failure.code, message }
    }
}

/// Whether no server could be reached at all.
pub fn is_of_connection(error: &Error) -> bool {
    let unreached = |failure: &Failure| failure.is_of_connection();
    matches!(error, Error::Unavailable(failures) if failures.iter().all(unreached))
}
