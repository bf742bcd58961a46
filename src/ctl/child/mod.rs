//! Programs that a command runs.

pub mod group;

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus, Stdio};

use crate::failure::{Exit, Failure};

/// What a program has in its environment, besides that of this process.
type Variables = Vec<(&'static str, OsString)>;

fn prepared(command: &[OsString], variables: Variables) -> Result<Command, Failure> {
    let [program, args @ ..] = command else {
        return Err(Failure::arguments("there is no command to run"));
    };
    let mut child = Command::new(program);
    child.args(args).envs(variables).stdin(Stdio::null());
    Ok(child)
}

/// Returns the process ID, and the wait for its end.
fn started(
    command: &mut Command,
) -> Result<(u32, impl Future<Output = Result<ExitStatus, Failure>> + use<>), Failure> {
    let program = command.get_program().to_owned();
    let failed = move |error| Failure::new(Exit::Error, unstarted(&program, &error));
    let mut child = command.spawn().map_err(&failed)?;
    let (id, exit) = (child.id(), tokio::task::spawn_blocking(move || child.wait()));
    Ok((id, async move {
        exit.await.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(failed)
    }))
}

/// Runs a program to its end. Meanwhile, the connections stay alive.
pub async fn run(command: &[OsString], variables: Variables) -> Result<ExitStatus, Failure> {
    started(&mut prepared(command, variables)?)?.1.await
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
