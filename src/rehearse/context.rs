//! The state that all steps share: the progress display, the runtime, and signal handling.

use std::ffi::c_int;
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use nix::sys::signal::{SigHandler, Signal};
use quorate_storage::offline::job::{Job, Progress};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};

use crate::Daemon;
use crate::report::{Stop, failed, not_made};

/// The interval of all polling loops.
pub const POLL: Duration = Duration::from_millis(20);

static SIGNAL: AtomicU8 = AtomicU8::new(0);

/// Returns the number of the termination signal that was received, if any.
pub fn signal() -> Option<u8> {
    Some(SIGNAL.load(Ordering::Relaxed)).filter(|number| *number != 0)
}

/// Fails if a termination signal was received.
pub fn check_signal() -> Result<(), Stop> {
    signal().map_or(Ok(()), |_| Err(not_made("interrupted")))
}

/// Installs handlers that only record the signal. Even a second Ctrl-C does not kill the process,
/// because the copy has to be removed first.
fn catch_signals() {
    extern "C" fn note(number: c_int) {
        SIGNAL.store(number as u8, Ordering::Relaxed);
    }
    for signal in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGQUIT, Signal::SIGHUP] {
        // SAFETY: the handler only stores to an atomic, and the previous handler is never called.
        let handle = |handler| unsafe { nix::sys::signal::signal(signal, handler) };
        let was_ignored = matches!(handle(SigHandler::Handler(note)), Ok(SigHandler::SigIgn));
        if was_ignored && signal == Signal::SIGHUP {
            // The process was started by `nohup`, so keep ignoring SIGHUP.
            handle(SigHandler::SigIgn).ok();
        }
    }
}

/// Prevents suspension from the terminal. While a snapshot or a watch is open, etcd's database
/// grows and its defragmentation blocks, and a suspended rehearsal could not detect that and abort.
fn refuse_suspension() {
    extern "C" fn explain(_: c_int) {
        const TEXT: &[u8] =
            b"\nA rehearsal cannot be suspended without harm to etcd. Ctrl-C ends it.\n";
        let errno = nix::errno::Errno::last_raw();
        // SAFETY: standard error stays open, and write(2) is safe in a signal handler.
        nix::unistd::write(unsafe { BorrowedFd::borrow_raw(2) }, TEXT).ok();
        nix::errno::Errno::set_raw(errno);
    }
    for (signal, handler) in [
        (Signal::SIGTSTP, SigHandler::Handler(explain)),
        (Signal::SIGTTIN, SigHandler::SigIgn),
        (Signal::SIGTTOU, SigHandler::SigIgn),
    ] {
        // SAFETY: the handler makes one system call, and the previous handler is never called.
        unsafe { nix::sys::signal::signal(signal, handler) }.ok();
    }
}

pub struct Context {
    pub daemon: Daemon,
    runtime: Handle,
    /// Hidden unless stderr is a terminal.
    spinner: ProgressBar,
}

impl Context {
    pub fn new(daemon: Daemon) -> Self {
        catch_signals();
        refuse_suspension();
        // If memory runs out despite our checks, the OOM killer should pick this process rather
        // than etcd.
        std::fs::write("/proc/self/oom_score_adj", "1000").ok();
        let style = ProgressStyle::with_template("{spinner} {elapsed} {wide_msg}");
        let spinner = ProgressBar::new_spinner().with_style(style.expect("a constant template"));
        spinner.enable_steady_tick(Duration::from_millis(200));
        Context { daemon, runtime: Handle::current(), spinner }
    }

    /// Shows the current activity next to the spinner.
    pub fn show(&self, doing: impl Into<String>) {
        self.spinner.set_message(doing.into());
    }

    /// Prints a line to stderr.
    pub fn tell(&self, line: impl std::fmt::Display) {
        self.spinner.suspend(|| quorate_ctl::program::tell(line));
    }

    /// Blocks until `work` completes. Fails on a signal, or after the timeout `limit`.
    pub fn wait<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Result<T, Stop> {
        self.runtime.block_on(async {
            let (mut work, started) = (std::pin::pin!(work), Instant::now());
            while started.elapsed() < limit {
                check_signal()?;
                if let Ok(done) = timeout(POLL, &mut work).await {
                    return Ok(done);
                }
            }
            Err(failed(format!("no answer within {limit:?}")))
        })
    }

    pub fn job(&self) -> Job<'_> {
        Job { progress: self, interrupted: &|| signal().is_some(), lock_timeout: POLL }
    }
}

impl Progress for Context {
    fn step(&self, name: &'static str, _: u64) {
        self.show(name);
    }

    fn add(&self, _: u64) {}

    fn warn(&self, warning: String) {
        self.tell(format_args!("warning: {warning}"));
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        self.spinner.finish_and_clear();
    }
}
