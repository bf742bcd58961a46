//! Runs a program in its own process group, so that it can be killed together with its descendants.

use std::ffi::OsString;
use std::future::poll_fn;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitStatus};
use std::task::Poll;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::Pid;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use super::{Variables, prepared, started};
use crate::failure::{Exit, Failure};

/// The signals to forward. A terminal or a supervisor sends them to our process group, which the
/// child is not in.
const FORWARDED: [Signal; 4] = [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP, Signal::SIGQUIT];
/// The time between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(1);

/// Whether this process was started with `kind` ignored, as by `nohup`. Installing a handler would
/// undo that.
fn is_ignored(kind: Signal) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask >> (kind as u32 - 1) & 1 == 1)
}

/// A SIGKILL cannot be forwarded, and would leave the program running without its lock.
#[expect(unsafe_code, reason = "only the child can ask for this signal")]
fn dying_with_us(command: &mut Command) -> &mut Command {
    // SAFETY: the closure makes one system call, and does not allocate.
    unsafe { command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?)) }
}

async fn end(group: Pid) {
    let deadline = Instant::now() + GRACE;
    // Each call fails once the group is empty.
    let mut sent = killpg(group, Signal::SIGTERM);
    while sent.is_ok() && Instant::now() < deadline {
        sleep(Duration::from_millis(10)).await;
        sent = killpg(group, None);
    }
    if sent.is_ok() {
        killpg(group, Signal::SIGKILL).ok();
    }
}

/// Completes when the group is stopped for using the terminal, which only the foreground group may.
async fn wants_terminal(leader: Pid, mut changes: tokio::signal::unix::Signal) {
    let stop = || waitid(Id::Pid(leader), WaitPidFlag::WSTOPPED | WaitPidFlag::WNOHANG);
    while !matches!(stop(), Ok(WaitStatus::Stopped(_, Signal::SIGTTIN | Signal::SIGTTOU))) {
        changes.recv().await;
    }
}

/// Runs a program until it exits. If `stop` completes first, ends its group and returns `None`.
/// Processes that outlive the program are ended only if it `ends_rest`.
pub async fn run_until(
    command: &[OsString],
    variables: Variables,
    stop: impl Future<Output = ()>,
    ends_rest: bool,
) -> Result<Option<ExitStatus>, Failure> {
    let unable = |error| Failure::new(Exit::Error, format!("cannot wait for signals: {error}"));
    let listen =
        |kind: Signal| Ok((kind, signal(SignalKind::from_raw(kind as i32)).map_err(unable)?));
    let mut signals = FORWARDED
        .into_iter()
        .filter(|kind| !is_ignored(*kind))
        .map(listen)
        .collect::<Result<Vec<_>, Failure>>()?;
    // If this process were suspended, it would lose the lock while the child keeps running.
    let _ignored = listen(Signal::SIGTSTP)?;
    let (_, changes) = listen(Signal::SIGCHLD)?;
    let (id, exit) = started(dying_with_us(&mut prepared(command, variables)?).process_group(0))?;
    let group = Pid::from_raw(id as i32);
    let forward = poll_fn(|cx| {
        for (kind, listener) in &mut signals {
            while let Poll::Ready(Some(())) = listener.poll_recv(cx) {
                killpg(group, *kind).ok();
            }
        }
        Poll::Pending
    });
    let status = tokio::select! {
        // `stop` has priority: a child that exited at about the same time may have run without the
        // lock.
        biased;
        () = stop => None,
        status = exit => match ends_rest {
            true => Some(status),
            false => return status.map(Some),
        },
        () = wants_terminal(group, changes) => {
            let failure = Failure::new(Exit::Error, "the command needs the terminal, and was ended");
            Some(Err(failure.hint("--kill-on-loss=false lets it prompt, but never stops it")))
        }
        () = forward => unreachable!("it never ends"),
    };
    end(group).await;
    status.transpose()
}
