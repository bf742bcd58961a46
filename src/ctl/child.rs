//! Programs that a command runs.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus, Stdio};

use crate::failure::{Exit, Failure};

/// Runs a program to its end, with `variables` in its environment. Meanwhile, the connections stay alive.
pub async fn run(
    command: &[OsString],
    variables: Vec<(&'static str, OsString)>,
) -> Result<ExitStatus, Failure> {
    let [program, args @ ..] = command else {
        return Err(Failure::arguments("there is no command to run"));
    };
    let mut child = Command::new(program);
    child.args(args).envs(variables).stdin(Stdio::null());
    let done = tokio::task::spawn_blocking(move || child.status()).await;
    done.unwrap_or_else(|error| Err(io::Error::other(error)))
        .map_err(|error| Failure::new(Exit::Error, unstarted(program, &error)))
}

fn unstarted(program: &OsStr, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => format!("exec: {program:?}: executable file not found in $PATH"),
        _ => format!("exec: {program:?}: {error}"),
    }
}

/// How a program ended without success, in the words of etcdctl.
pub fn told(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit status {code}"),
        (None, signal) => format!("signal: {}", signal.unwrap_or_default()),
    }
}
