//! Runs the child processes of commands.

pub mod group;
pub mod single;

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus, Stdio};

use crate::failure::{Exit, Failure};

/// The environment variables that a child gets in addition to those it inherits.
type Variables = Vec<(&'static str, OsString)>;

fn prepared(command: &[OsString], variables: Variables) -> Result<Command, Failure> {
    let [program, args @ ..] = command else {
        return Err(Failure::arguments("there is no command to run"));
    };
    let mut child = Command::new(program);
    child.args(args).envs(variables).stdin(Stdio::null());
    Ok(child)
}

/// Spawns the child. Returns its process ID and a future for its exit status.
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

/// Runs a program until it exits. The wait does not block the runtime, so connections stay alive.
pub async fn run(command: &[OsString], variables: Variables) -> Result<ExitStatus, Failure> {
    started(&mut prepared(command, variables)?)?.1.await
}

fn unstarted(program: &OsStr, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => format!("exec: {program:?}: executable file not found in $PATH"),
        _ => format!("exec: {program:?}: {error}"),
    }
}

/// Describes an unsuccessful exit status in etcdctl's wording.
pub fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit status {code}"),
        (None, signal) => format!("signal: {}", signal.unwrap_or_default()),
    }
}
