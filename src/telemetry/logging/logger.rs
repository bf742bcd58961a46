//! The `tracing` subscriber that writes the log.
//!
//! A disabled level costs a load and a branch at the call site. Each call site caches whether it is
//! enabled, and [`Logging::set_level`] refreshes that cache. A line is built in a thread-local
//! buffer and written with a single write.
//!
//! Other crates' lines need a higher severity than Quorate's: at `info` they are written from
//! `warn` up, and at `debug` from `info` up. Spans are not recorded.

use std::cell::RefCell;
use std::io::{self, Write as _};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use tracing::level_filters::LevelFilter;
use tracing::span;
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, Subscriber};

use super::line::{Buffers, Head};
use super::relay::{self, Relay};
use super::sample::Sampler;
use super::{FATAL, Line, Logging, PANIC, Sink};
use super::{LogFormat, LogLevel};

/// The prefix of a named logger's target.
const NAMED: &str = "logger/";

/// Turns tracing's events into log lines. [`Logging::install`] creates the global logger.
pub struct Logger {
    level: Arc<AtomicU8>,
    format: LogFormat,
    sampler: Option<Sampler>,
    outputs: Arc<Outputs>,
    /// Started by the first line that needs it.
    relay: OnceLock<Option<Relay>>,
}

struct Outputs {
    sinks: Vec<Box<dyn Sink>>,
    /// Whether the last line went to stderr because a sink failed.
    failing: AtomicBool,
}

impl Logger {
    /// Creates a logger that writes to `sinks`. If `sampled` is true, most frequently repeated
    /// lines are dropped.
    pub fn new(
        level: LogLevel,
        format: LogFormat,
        sampled: bool,
        sinks: Vec<Box<dyn Sink>>,
    ) -> Self {
        Logger {
            level: Arc::new(AtomicU8::new(level as u8)),
            format,
            sampler: sampled.then(Sampler::new),
            outputs: Arc::new(Outputs { sinks, failing: AtomicBool::new(false) }),
            relay: OnceLock::new(),
        }
    }

    /// A handle that changes the level while the logger is in use.
    pub fn handle(&self) -> Logging {
        Logging { level: Arc::clone(&self.level) }
    }

    /// Whether events with this metadata are logged.
    fn writes(&self, metadata: &Metadata<'_>) -> bool {
        if !metadata.is_event() || self.outputs.sinks.is_empty() {
            return false;
        }
        let Some(level) = level_of(metadata) else { return false };
        let least = self.level.load(Ordering::Relaxed);
        let target = metadata.target();
        // The names of this project's crates that log start with `quorate`, such as `quorate_net`.
        let ours = target.starts_with("quorate") || target.starts_with(NAMED);
        let least = match ours {
            true => least,
            false if least < LogLevel::Warn as u8 => least + 1,
            false => least,
        };
        level as u8 >= least
    }

    fn write(&self, event: &Event<'_>, buffers: &mut Buffers) {
        let metadata = event.metadata();
        let Some(level) = level_of(metadata) else { return };
        buffers.clear();
        event.record(buffers);
        let now = SystemTime::now();
        if let Some(sampler) = &self.sampler
            && !sampler.passes(level, &buffers.message, now)
        {
            return;
        }
        let file = short_path(metadata.file().unwrap_or_default());
        let head = Head {
            time: now,
            level,
            logger: metadata.target().strip_prefix(NAMED),
            caller: (file, metadata.line().unwrap_or_default()),
        };
        let text = buffers.compose(self.format, &head);
        let line = Line { text, level, file };
        match relay::is_relayed(level).then(|| self.relay()).flatten() {
            Some(relay) => relay.write(&line),
            None => self.outputs.hand_over(&line),
        }
    }

    fn relay(&self) -> Option<&Relay> {
        let start = || {
            let outputs = self.outputs.clone();
            Relay::start(move |line| outputs.hand_over(line))
        };
        self.relay.get_or_init(start).as_ref()
    }
}

impl Outputs {
    /// Writes a line to each sink, falling back to stderr if a sink fails.
    fn hand_over(&self, line: &Line<'_>) {
        for sink in &self.sinks {
            match sink.write(line) {
                Ok(()) => self.failing.store(false, Ordering::Relaxed),
                Err(error) => {
                    // If stderr fails as well, there is no place left to report it.
                    let mut stderr = io::stderr().lock();
                    if !self.failing.swap(true, Ordering::Relaxed) {
                        let _ = writeln!(stderr, "cannot write to the log: {error}");
                    }
                    let _ = stderr.write_all(line.text.as_bytes());
                }
            }
        }
    }
}

impl Subscriber for Logger {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if self.writes(metadata) { Interest::always() } else { Interest::never() }
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        self.writes(metadata)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(match LogLevel::ALL[usize::from(self.level.load(Ordering::Relaxed))] {
            LogLevel::Debug => LevelFilter::DEBUG,
            LogLevel::Info => LevelFilter::INFO,
            LogLevel::Warn => LevelFilter::WARN,
            _ => LevelFilter::ERROR,
        })
    }

    fn event(&self, event: &Event<'_>) {
        thread_local! {
            static BUFFERS: RefCell<Buffers> = RefCell::default();
        }
        let kept = BUFFERS.try_with(|buffers| match buffers.try_borrow_mut() {
            Ok(mut buffers) => {
                self.write(event, &mut buffers);
                true
            }
            Err(_) => false,
        });
        // The buffers are unavailable if formatting a field logs in turn, or if the thread is
        // exiting.
        if !kept.unwrap_or(false) {
            self.write(event, &mut Buffers::default());
        }
    }

    // Spans are never enabled, so tracing calls none of the following methods.
    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

/// Returns etcd's level for an event, or `None` below debug, where etcd has no level.
fn level_of(metadata: &Metadata<'_>) -> Option<LogLevel> {
    match *metadata.level() {
        Level::ERROR => Some(match metadata.target() {
            FATAL => LogLevel::Fatal,
            PANIC => LogLevel::Panic,
            _ => LogLevel::Error,
        }),
        Level::WARN => Some(LogLevel::Warn),
        Level::INFO => Some(LogLevel::Info),
        Level::DEBUG => Some(LogLevel::Debug),
        _ => None,
    }
}

/// Shortens a path to its last directory and file name.
fn short_path(path: &str) -> &str {
    let mut slashes = path.rmatch_indices('/').map(|(at, _)| at + 1);
    slashes.nth(1).map_or(path, |at| &path[at..])
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;
    use crate::logging::list;

    /// A sink that stores its lines in memory.
    #[derive(Clone, Default)]
    struct Kept(Arc<Mutex<Vec<String>>>);

    impl Sink for Kept {
        fn write(&self, line: &Line<'_>) -> io::Result<()> {
            self.0.lock().push(line.text.to_owned());
            Ok(())
        }
    }

    fn logger(level: LogLevel, format: LogFormat) -> (Logger, Kept) {
        let kept = Kept::default();
        (Logger::new(level, format, true, vec![Box::new(kept.clone())]), kept)
    }

    /// Replaces a line's timestamp, the only part that varies between runs.
    fn timeless(line: &str) -> String {
        let at = line.find("\"ts\":\"").expect("a line has a time") + 6;
        let end = at + line[at..].find('"').expect("the time ends");
        assert!(end - at >= "2006-01-02T15:04:05.000000Z".len(), "{line}");
        format!("{}T{}", &line[..at], &line[end..])
    }

    #[test]
    fn a_line_is_what_zap_writes() {
        let (logger, kept) = logger(LogLevel::Info, LogFormat::Json);
        let line = tracing::subscriber::with_default(logger, || {
            let error = io::Error::other("broken \"pipe\"\n");
            tracing::info!(
                "remote-addr" = "127.0.0.1:1",
                count = 7_u64,
                ratio = 0.5,
                secure = false,
                took = %quorate_flags::duration::GoDuration(1_500_000),
                urls = list(["a", "b\\"]).value(),
                error = &error as &dyn std::error::Error,
                "ready {}",
                1
            );
            line!() - 11
        });
        let lines = kept.0.lock();
        assert_eq!(
            timeless(&lines[0]),
            format!(
                "{{\"level\":\"info\",\"ts\":\"T\",\"caller\":\"logging/logger.rs:{line}\",\
                 \"msg\":\"ready 1\",\"remote-addr\":\"127.0.0.1:1\",\"count\":7,\"ratio\":0.5,\
                 \"secure\":false,\"took\":\"1.5ms\",\"urls\":[\"a\",\"b\\\\\"],\
                 \"error\":\"broken \\\"pipe\\\"\\n\"}}\n"
            )
        );
        serde_json::from_str::<serde_json::Value>(&lines[0]).expect("the line is JSON");
    }

    #[test]
    fn the_console_form_is_for_people() {
        let (logger, kept) = logger(LogLevel::Debug, LogFormat::Console);
        tracing::subscriber::with_default(logger, || {
            tracing::debug!(target: "logger/raft", id = "8e9e", "became leader");
            tracing::warn!("plain");
        });
        let lines = kept.0.lock();
        let parts: Vec<&str> = lines[0].trim_end().split('\t').collect();
        assert_eq!(parts[1..3], ["debug", "raft"]);
        assert!(parts[3].starts_with("logging/logger.rs:"), "{}", parts[3]);
        assert_eq!(parts[4..], ["became leader", "{\"id\":\"8e9e\"}"]);
        assert!(lines[1].ends_with("\tplain\n"));
    }

    #[test]
    fn levels_and_targets_decide_what_is_written() {
        let (logger, kept) = logger(LogLevel::Info, LogFormat::Json);
        let logging = logger.handle();
        tracing::subscriber::with_default(logger, || {
            let all = || {
                tracing::trace!("trace");
                tracing::debug!("debug");
                tracing::info!("info");
                tracing::info!(target: "h2::frame", "foreign info");
                tracing::warn!(target: "h2::frame", "foreign warning");
                tracing::error!("error");
                tracing::error!(target: PANIC, "panic");
                crate::fatal!(code = 1, "fatal");
                kept.0
                    .lock()
                    .drain(..)
                    .map(|line| {
                        let line: serde_json::Value =
                            serde_json::from_str(&line).expect("a line is JSON");
                        format!("{}:{}", line["level"], line["msg"]).replace('"', "")
                    })
                    .collect::<Vec<_>>()
            };
            let severe = ["error:error", "panic:panic", "fatal:fatal"];
            assert_eq!(all(), [&["info:info", "warn:foreign warning"], &severe[..]].concat());
            logging.set_level(LogLevel::Debug);
            let more = ["debug:debug", "info:info", "info:foreign info", "warn:foreign warning"];
            assert_eq!(all(), [&more[..], &severe].concat());
            logging.set_level(LogLevel::Fatal);
            assert_eq!(all(), ["fatal:fatal"]);
            assert_eq!(logging.level(), LogLevel::Fatal);
        });
    }

    #[test]
    fn callers_are_named_by_directory_and_file() {
        assert_eq!(short_path("src/server/actors/monitor.rs"), "actors/monitor.rs");
        assert_eq!(short_path("src/main.rs"), "src/main.rs");
        assert_eq!(short_path("main.rs"), "main.rs");
        assert_eq!(short_path("/a/b/c.rs"), "b/c.rs");
    }
}
