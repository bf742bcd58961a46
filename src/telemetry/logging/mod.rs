//! Log lines as etcd writes them: a JSON object for each line (or a line for people), over `tracing`.
//!
//! Any code in the process logs with tracing's macros. Names of fields are etcd's, quoted if they are not valid in
//! Rust: `info!("remote-addr" = %peer, "took" = %GoDuration::from(took), "message")`. Numbers and booleans keep their
//! types, all other values become texts; [`list`] makes an array. A line of a level beyond error has the target
//! [`FATAL`] (see [`fatal!`](crate::fatal)) or [`PANIC`]. A line of a named logger has the target `logger/<name>`.
//!
//! An event of tracing goes to the [`Logger`]. It drops the event by its level, or because the event repeats
//! (`sample`). Otherwise it writes the event as a line (`line`, `timestamp`) and passes the line to each [`Sink`]: a
//! standard stream, a file, a file that is rotated (`rotate`), systemd's journal (`journal`). At a terminal, the lines
//! can be rewritten for people ([`terminal`]).

mod error_chain;
mod journal;
mod line;
mod logger;
pub mod rate_limit;
mod relay;
mod rotate;
mod sample;
mod sink;
pub mod terminal;
mod timestamp;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use journal::SOCKET as JOURNAL_SOCKET;
use quorate_config::{Log, LogLevel, LogOutput};

/// The name of this module in release 0.2.
pub use self::rate_limit as seldom;
pub use error_chain::with_causes;
pub use line::{List, list};
pub use logger::Logger;
#[doc(hidden)]
pub use relay::never_block_here;
#[doc(hidden)]
pub use rotate::RotatingFile;
pub use sink::{Line, Sink};
pub use timestamp::rfc3339_nanos;

/// The target of lines after which the process ends.
pub const FATAL: &str = "quorate::fatal";
/// The target of lines about a broken invariant.
pub const PANIC: &str = "quorate::panic";

/// Logs a line of level fatal, with tracing's syntax. The process goes on. The macro sets a target, and with a target
/// tracing wants fields with quoted names in braces: `fatal!({ "a-b" = 1 }, "message")`.
#[macro_export]
macro_rules! fatal {
    ($($line:tt)+) => {
        ::tracing::error!(target: $crate::logging::FATAL, $($line)+)
    };
}

/// Why there is no log.
#[derive(thiserror::Error, Debug)]
pub enum LogError {
    #[error("cannot open log file {}: {source}", path.display())]
    Open { path: PathBuf, source: io::Error },
    #[error("cannot reach the systemd journal at {JOURNAL_SOCKET}: {0}")]
    Journal(io::Error),
    #[error("the process has a log already")]
    Installed,
}

/// The process's log, while it runs.
#[derive(Clone, Debug)]
pub struct Logging {
    level: Arc<AtomicU8>,
}

impl Logging {
    /// Sends every later line of the process to the places that `config` names. Called once, by main.
    ///
    /// # Errors
    /// [`LogError`], with the place that could not be opened.
    pub fn install(config: &Log) -> Result<Self, LogError> {
        Self::install_to(config, sink::open(config, sink::Terminals::AsAnyStream)?)
    }

    /// Does the same as [`install`](Self::install), but lines that go to a terminal are written for people. `greeting`
    /// stands above them.
    pub fn install_for_people(config: &Log, greeting: &str) -> Result<Self, LogError> {
        Self::install_to(config, sink::open(config, sink::Terminals::ForPeople { greeting })?)
    }

    fn install_to(config: &Log, sinks: Vec<Box<dyn Sink>>) -> Result<Self, LogError> {
        // The journal has a limit of its own for lines that repeat.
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

    /// Changes the level from now on.
    pub fn set_level(&self, level: LogLevel) {
        self.level.store(level as u8, Ordering::Relaxed);
        tracing::callsite::rebuild_interest_cache();
    }
}

/// Writes a line for each panic, then lets the process end as it would have.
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
        tracing::error!(target: PANIC, place, thread = name, panic = message, "panic");
        if !seen_on_stderr {
            default(info);
        }
    }));
}
