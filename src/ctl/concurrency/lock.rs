//! `lock`

use std::ffi::OsString;
use std::process::ExitStatus;

use bytes::Bytes;
use clap::{ArgAction, Args};
use quorate_flags::value::boolean;

use super::{LeaseSession, queue};
use crate::child;
use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{Printer, tell};
use crate::signal::interrupted;
use crate::values::{argument, bytes};

/// The error if the lease expires while the command waits for the lock.
const EXPIRED: &str = "mutex: session is expired";

#[derive(Args, Debug)]
pub struct LockArgs {
    words: Vec<OsString>,
    /// Session TTL in seconds, after which the lock is released if this process dies
    #[arg(long, value_name = "int", default_value_t = 10)]
    ttl: i64,
    /// By default, the command is ended when the lock is lost. With false it goes on, and may use
    /// the terminal. With true, the processes that it leaves behind are ended too
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(value_name = "BOOL", default_missing_value = "true", value_parser = boolean)]
    kill_on_loss: Option<bool>,
}

pub async fn run(args: LockArgs, globals: &Globals) -> Result<(), Failure> {
    let [name, command @ ..] = &args.words[..] else {
        return Err(Failure::arguments(
            "lock takes a lock name argument and an optional command to execute",
        ));
    };
    let (session, printer) = globals.open_forever()?;
    let mut owner = LeaseSession::new(session, args.ttl).await?;
    let done = hold(&mut owner, &bytes(name), command, args.kill_on_loss, printer).await;
    // The lock is released before this process exits, even after a failure.
    let left = owner.leave().await;
    done.and(left)
}

async fn hold(
    owner: &mut LeaseSession,
    name: &[u8],
    command: &[OsString],
    kills: Option<bool>,
    printer: Printer,
) -> Result<(), Failure> {
    let mut signals = std::pin::pin!(interrupted());
    let (key, revision) = tokio::select! {
        entered = queue::enter(owner, name, Bytes::new(), EXPIRED) => entered?,
        signal = &mut signals => {
            signal?;
            return Err(Failure::new(Exit::Error, "context canceled"));
        }
    };
    if !command.is_empty() {
        return guard(owner, key, revision, command, kills).await;
    }
    owner.hold((key, revision), signals, printer, "session expired").await
}

/// Runs `command` while `owner` holds the lock `key`, which was acquired at `revision`.
async fn guard(
    owner: &mut LeaseSession,
    key: Bytes,
    revision: i64,
    command: &[OsString],
    kills: Option<bool>,
) -> Result<(), Failure> {
    let variables = vec![
        ("ETCD_LOCK_KEY", argument(key.clone().into())),
        ("ETCD_LOCK_REV", revision.to_string().into()),
    ];
    let lost = |how| Failure::new(Exit::LockLost, format!("the lock is lost, {how}"));
    let (loss, unguarded) = (owner.lost(&key, revision), "and the command has run without it");
    let status = if kills == Some(false) {
        // Ctrl-C also reaches the child, and the lock is held until the child exits.
        let mut running = std::pin::pin!(child::run(command, variables));
        tokio::select! {
            status = &mut running => status?,
            () = loss => {
                tell("Warning: the lock is lost, and the command goes on without it.");
                return ended(running.await?).and(Err(lost(unguarded)));
            }
        }
    } else {
        let status = child::group::run_until(command, variables, loss, kills.is_some()).await?;
        status.ok_or_else(|| lost("so the command was ended"))?
    };
    ended(status)?;
    owner.confirm(key, lost(unguarded)).await
}

fn ended(status: ExitStatus) -> Result<(), Failure> {
    if status.success() {
        return Ok(());
    }
    // A child that was killed by a signal has no exit code.
    let code = status.code().map_or(u8::MAX, |code| code as u8);
    Err(Failure { code, ..Failure::new(Exit::Error, child::describe_exit(status)) })
}
