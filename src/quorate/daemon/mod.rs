//! Runs a member as a process.
//!
//! [`run`] starts the member (`start`: data directory, actors, ports), serves until a signal or a
//! failure (`serve`), and returns the exit code. If `serve` or `crash` detects damage, `restart`
//! executes the program again. The new start repairs the member, while `standby` responds to its
//! clients. `preflight` makes the start's checks alone, for `config check` and for `reload`.

mod available_memory;
mod console;
mod crash;
mod directory;
mod dry_run;
mod election_ticks;
mod error;
mod forcing;
mod founding_record;
mod launch;
mod listeners;
mod memory;
mod open;
mod ports;
pub(crate) mod preflight;
mod proxy;
mod reexec;
mod reload;
mod report;
mod restart;
mod serve;
mod space;
mod standby;
mod start;
mod top_metrics;

use std::mem::ManuallyDrop;
use std::process::ExitCode;

use nix::sys::signal::{SigHandler, Signal};
use quorate_config::Config;
use quorate_telemetry::logging::Logging;

use crate::signals;
use error::StartError;

pub(crate) use dry_run::DRY_RUN;
pub use quorate_telemetry::systemd::notify_ready;
pub use reexec::enable_reexec;

/// The last log message of a member that fails to start. etcd's message begins with these words
/// whatever the cause, and scripts match on them. The part in brackets is for readers who have
/// never heard of discovery.
pub const NOT_STARTED: &str =
    "discovery failed (in etcd's words; that is: the member cannot start)";

/// How the member ended.
enum ExitReason {
    Failed,
    /// This member was removed from the cluster.
    Removed,
    Signal(Signal),
}

/// Runs a member until it receives a stop signal or fails.
///
/// Like etcd, the process terminates by the signal that stopped it. The exit code is 1 if the
/// member fails at startup or later. That includes damage in a running member, unless the program
/// has called [`enable_reexec`].
pub fn run(mut config: Config, logging: Logging) -> ExitCode {
    crash::end_on_panic();
    if let Err(error) = signals::end_first_process() {
        tracing::warn!(%error, "signals do not end this process before it serves");
    }
    if let Err(error) = failpoint::start() {
        quorate_telemetry::fatal!(error, "cannot set failpoints");
        return ExitCode::FAILURE;
    }
    memory::use_small_pages();
    config.memory_limit = available_memory::limit();
    let ended = run_to_end(async {
        let running = reload::follow(&config, logging);
        match proxy::is_wanted(&config) {
            Ok(false) => {}
            Ok(true) => {
                return match proxy::peer_urls(&config).await {
                    Ok(peer_urls) => serve_as_proxy(&config, peer_urls).await,
                    Err(error) => not_started(&config, &error),
                };
            }
            Err(error) => return not_started(&config, &error),
        }
        match start::start(&config).await {
            Ok(member) => {
                if let Ok(keeper) = member.member.rule_keeper() {
                    running.get_or_init(|| (keeper.clone(), member.process.config.clone()));
                }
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
            Err(error) => not_started(&config, &error),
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

/// Runs `work` in a new actix system.
///
/// The system is never dropped, because the process is about to exit. Dropping it would wait for
/// all blocking tasks, such as a hash of all data or a DNS lookup that gets no response.
fn run_to_end<T>(work: impl Future<Output = T>) -> T {
    ManuallyDrop::new(actix::System::new()).block_on(work)
}

/// Forwards requests to the cluster with these peer URLs.
async fn serve_as_proxy(config: &Config, peer_urls: Vec<String>) -> ExitReason {
    match proxy::serve(config, peer_urls).await {
        Ok(never) => match never {},
        Err(error) => not_started(config, &error),
    }
}

fn not_started(config: &Config, error: &StartError) -> ExitReason {
    let is_damaged = matches!(error, StartError::Unrepaired(_));
    let error = error.located(config.reload.as_ref().map(|it| &it.loaded));
    if config.under_deployer && !is_damaged {
        // Bitnami's script deletes the data directory after a fatal line, and Quorate also refuses
        // starts on sound data, which etcd would make.
        tracing::error!(%error, "{NOT_STARTED}");
    } else {
        quorate_telemetry::fatal!(%error, "{NOT_STARTED}");
    }
    ExitReason::Failed
}

/// Terminates the process by `signal`, so that its parent sees the cause. Returns instead in PID 1,
/// where the kernel would ignore the signal, and in a profiling run for `scripts/optimise`, because
/// LLVM writes the profile only on a normal exit.
fn end_by(signal: Signal) {
    if std::process::id() == 1 || std::env::var_os("LLVM_PROFILE_FILE").is_some() {
        return;
    }
    // SAFETY: this restores the default action, and installs no handler of ours.
    unsafe {
        if nix::sys::signal::signal(signal, SigHandler::SigDfl).is_ok() {
            nix::sys::signal::raise(signal).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn the_end_waits_for_no_blocking_work() {
        let (begun, has_begun) = tokio::sync::oneshot::channel();
        let (release, released) = mpsc::channel();
        run_to_end(async move {
            tokio::task::spawn_blocking(move || {
                begun.send(()).expect("the test waits");
                released.recv_timeout(launcher::TIMEOUT).ok();
            });
            has_begun.await.expect("it begins");
        });
        release.send(()).expect("it is still under way");
    }
}
