//! Logging in etcd's format, built on `tracing`: one JSON object per line, or a human-readable
//! line.
//!
//! All code in the process logs with tracing's macros. Field names are etcd's, quoted if they are
//! not Rust identifiers: `info!("remote-addr" = %peer, "took" = %GoDuration::from(took),
//! "message")`. Numbers and booleans keep their types, all other values become strings, and
//! [`list`] builds an array. Levels above error are expressed by the target [`FATAL`] (see
//! [`fatal!`](crate::fatal)) or [`PANIC`]. A named logger uses the target `logger/<name>`.
//!
//! Each event goes to the [`Logger`], which drops it if its level is disabled or it repeats too
//! often (`sample`). Otherwise the logger formats the event (`line`, `timestamp`) and passes the
//! line to each [`Sink`]: a standard stream, a plain file, a rotating file (`rotate`) or the
//! systemd journal (`journal`). On a terminal, lines can be reformatted to be human-readable
//! ([`terminal`]).

mod error_chain;
mod journal;
mod line;
mod logger;
pub mod rate_limit;
mod relay;
mod rotate;
mod sample;
mod settings;
mod sink;
pub mod terminal;
mod timestamp;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use journal::SOCKET as JOURNAL_SOCKET;

pub use error_chain::with_causes;
pub use line::{List, list};
pub use logger::Logger;
#[doc(hidden)]
pub use relay::never_block_here;
#[doc(hidden)]
pub use rotate::RotatingFile;
pub use settings::{Log, LogFormat, LogLevel, LogOutput, Rotation};
pub use sink::{Line, Sink};
pub use timestamp::rfc3339_nanos;

/// The target of lines after which the process ends.
pub const FATAL: &str = "quorate::fatal";
/// The target of lines about a broken invariant.
pub const PANIC: &str = "quorate::panic";

/// Logs a line at level fatal, with tracing's syntax, but does not exit. Because the macro sets a
/// target, tracing requires braces around fields with quoted names:
/// `fatal!({ "a-b" = 1 }, "message")`.
#[macro_export]
macro_rules! fatal {
    ($($line:tt)+) => {
        ::tracing::error!(target: $crate::logging::FATAL, $($line)+)
    };
}

/// Why logging cannot be set up.
#[derive(thiserror::Error, Debug)]
pub enum LogError {
    #[error("cannot open log file {}: {source}", path.display())]
    Open { path: PathBuf, source: io::Error },
    #[error("cannot reach the systemd journal at {JOURNAL_SOCKET}: {0}")]
    Journal(io::Error),
    #[error("the process has a log already")]
    Installed,
}

/// A handle to the installed logger.
#[derive(Clone, Debug)]
pub struct Logging {
    level: Arc<AtomicU8>,
}

impl Logging {
    /// Installs the global logger, which writes to the outputs in `config`. Called once, by main.
    ///
    /// # Errors
    /// [`LogError`], naming the output that could not be opened.
    pub fn install(config: &Log) -> Result<Self, LogError> {
        Self::install_to(config, sink::open(config, sink::Terminals::AsAnyStream)?)
    }

    /// Like [`install`](Self::install), but output to a terminal is human-readable and starts with
    /// `greeting`.
    pub fn install_for_people(config: &Log, greeting: &str) -> Result<Self, LogError> {
        Self::install_to(config, sink::open(config, sink::Terminals::ForPeople { greeting })?)
    }

    fn install_to(config: &Log, sinks: Vec<Box<dyn Sink>>) -> Result<Self, LogError> {
        // Sampling is off for the journal, which has its own rate limit.
        let sampled = !config.outputs.contains(&LogOutput::Journal);
        let logger = Logger::new(config.level, config.format, sampled, sinks);
        let logging = logger.handle();
        tracing::subscriber::set_global_default(logger).map_err(|_| LogError::Installed)?;
        log_panics(config.outputs.contains(&LogOutput::Stderr));
        Ok(logging)
    }

    /// The least severe level that is written.
    pub fn level(&self) -> LogLevel {
        LogLevel::ALL[usize::from(self.level.load(Ordering::Relaxed))]
    }

    /// Changes the log level.
    pub fn set_level(&self, level: LogLevel) {
        self.level.store(level as u8, Ordering::Relaxed);
        tracing::callsite::rebuild_interest_cache();
    }
}

/// Installs a panic hook that logs each panic, under `RUST_BACKTRACE=1` with its backtrace. The
/// panic then proceeds as usual.
fn log_panics(seen_on_stderr: bool) {
    let default = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        let place = info.location().map(ToString::to_string).unwrap_or_default();
        let message = match (info.payload().downcast_ref::<&str>(), info.payload().downcast_ref()) {
            (Some(text), _) => text,
            (None, Some(text)) => String::as_str(text),
            (None, None) => "no message",
        };
        let thread = std::thread::current();
        let name = thread.name().unwrap_or_default();
        let backtrace = Backtrace::capture();
        let is_wanted = backtrace.status() == BacktraceStatus::Captured;
        let stacktrace = is_wanted.then(|| backtrace.to_string());
        tracing::error!(target: PANIC, place, thread = name, panic = message, stacktrace, "panic");
        if !seen_on_stderr {
            default(info);
        }
    }));
}
