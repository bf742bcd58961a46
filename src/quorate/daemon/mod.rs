//! The member as a process.
//!
//! [`run`] starts the member (`start`: the directory, the actors, the ports), lets it serve until a signal or a failure
//! ends it (`serve`), and returns the exit code. Damage leads from `serve` or `crash` through `restart` to a new start,
//! which repairs the member while `standby` answers its clients.

mod available_memory;
mod crash;
mod directory;
mod dry_run;
mod election_ticks;
mod error;
mod launch;
mod listeners;
mod memory;
mod open;
mod ports;
mod proxy;
mod reexec;
mod report;
mod restart;
mod serve;
mod space;
mod standby;
mod start;
mod systemd;

use std::mem::ManuallyDrop;
use std::process::ExitCode;

use nix::sys::signal::{SigHandler, Signal};
use quorate_config::Config;
use quorate_telemetry::logging::Logging;

use crate::signals;
use error::StartError;

pub(crate) use dry_run::DRY_RUN;
pub use reexec::enable_reexec;
pub use systemd::notify_ready;

/// The last line of a member that does not start. etcd begins it with these words whatever the cause, and scripts look
/// for them. The part in brackets is for people, who may never have heard of discovery.
pub const NOT_STARTED: &str =
    "discovery failed (in etcd's words; that is: the member cannot start)";

/// How the member ended.
enum ExitReason {
    Failed,
    /// This member was removed from the cluster.
    Removed,
    Signal(Signal),
}

/// Runs a member until it is told to stop or cannot go on.
///
/// Ends by the signal that stopped it, as etcd does; exit code 1 if it could not start or go on. That includes
/// damage in a running member, unless the program has called [`enable_reexec`].
pub fn run(mut config: Config, _logging: Logging) -> ExitCode {
    crash::end_on_panic();
    if let Err(error) = signals::end_first_process() {
        tracing::warn!(%error, "signals do not end this process before it serves");
    }
    if let Err(error) = failpoint::start() {
        quorate_telemetry::fatal!(error, "cannot set failpoints");
        return ExitCode::FAILURE;
    }
    memory::use_small_pages();
    config.extra_mut().memory_limit = available_memory::limit();
    let ended = run_to_end(async {
        match proxy::is_wanted(&config) {
            Ok(false) => {}
            Ok(true) => {
                return match proxy::peer_urls(&config).await {
                    Ok(peer_urls) => serve_as_proxy(&config, peer_urls).await,
                    Err(error) => not_started(&error),
                };
            }
            Err(error) => return not_started(&error),
        }
        match start::start(&config).await {
            Ok(member) => {
                let audit = member.process.audit.clone().map(|log| (log, member.member.clone()));
                let ended = member.serve().await;
                if let Some((log, member)) = audit {
                    let has_failed = matches!(ended, ExitReason::Failed);
                    log.stop(member.published().store.revision(), has_failed);
                }
                ended
            }
            Err(StartError::Removed) => {
                report::removed(&config);
                ExitReason::Removed
            }
            Err(StartError::BecomeProxy(peer_urls)) => serve_as_proxy(&config, peer_urls).await,
            Err(error) => not_started(&error),
        }
    });
    match ended {
        ExitReason::Failed => ExitCode::FAILURE,
        ExitReason::Removed => ExitCode::SUCCESS,
        ExitReason::Signal(signal) => {
            end_by(signal);
            ExitCode::SUCCESS
        }
    }
}

/// Runs `work` in a new system.
///
/// The system is never dropped. That would wait for all blocking work, such as the hash of all data or the lookup of a
/// name that no server answers, and the process is about to end.
fn run_to_end<T>(work: impl Future<Output = T>) -> T {
    ManuallyDrop::new(actix::System::new()).block_on(work)
}

/// Forwards requests to the cluster with these peer URLs.
async fn serve_as_proxy(config: &Config, peer_urls: Vec<String>) -> ExitReason {
    match proxy::serve(config, peer_urls).await {
        Ok(never) => match never {},
        Err(error) => not_started(&error),
    }
}

fn not_started(error: &StartError) -> ExitReason {
    quorate_telemetry::fatal!(error = %error.with_remedy(), "{NOT_STARTED}");
    ExitReason::Failed
}

/// Ends the process by `signal`, so that its parent sees the cause. The first process of a container returns
/// instead: the system would ignore the signal. So does a member that counts for `scripts/optimise`: LLVM writes the
/// counts only at a normal exit.
fn end_by(signal: Signal) {
    if std::process::id() == 1 || std::env::var_os("LLVM_PROFILE_FILE").is_some() {
        return;
    }
    // SAFETY: the default action is restored, no handler of ours is installed.
    unsafe {
        if nix::sys::signal::signal(signal, SigHandler::SigDfl).is_ok() {
            nix::sys::signal::raise(signal).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_end_waits_for_no_blocking_work() {
        let (begun, has_begun) = tokio::sync::oneshot::channel();
        let (release, released) = mpsc::channel();
        run_to_end(async move {
            tokio::task::spawn_blocking(move || {
                begun.send(()).expect("the test waits");
                released.recv_timeout(Duration::from_secs(60)).ok();
            });
            has_begun.await.expect("it begins");
        });
        release.send(()).expect("it is still under way");
    }
}
