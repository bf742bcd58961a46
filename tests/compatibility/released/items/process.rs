//! Pins the public items of `quorate::{cli, daemon, logging}`.

use std::ffi::OsString;
use std::time::SystemTime;

use quorate::cli::Program;
use quorate::config::{Config, Log, LogFormat, LogLevel};
use quorate::logging::seldom::Seldom;
use quorate::logging::{Line, List, LogError, Logger, Logging, Sink};
use quorate::{cli, daemon, logging};
use tracing::Subscriber;

use super::pin::*;

structs! {
    Line { text: &str, level: LogLevel, file: &str }
}

enums! {
    Program { Serve(&[String]), Bench(&[String]), LocalCluster(&[String]), Engines(&[String]), Ctl(&[String]),
        Proxy(&[String]), Utl(&[String]), Linked(&str, &[String]), Other(&str) }
    LogError { Open { path: PathBuf, source: io::Error }, Journal(io::Error), Installed }
}

constants! {
    cli::ETCD_VERSION: &str;
    daemon::NOT_STARTED: &str;
    daemon::enable_reexec: unsafe fn();
    logging::FATAL: &str;
    logging::PANIC: &str;
}

functions! {
    cli::program(&[String]) -> Program<'_>;
    cli::run_ctl(&[OsString]) -> Option<ExitCode>;
    cli::called(&[String]) -> Program<'_>;
    cli::run(&[String], fn(Config, Logging) -> ExitCode) -> ExitCode;
    cli::versions() -> String;
    daemon::run(Config, Logging) -> ExitCode;
    daemon::notify_ready();
    logging::with_causes(&dyn std::error::Error) -> String;
    List::value(&List) -> &(dyn std::error::Error + 'static);
    Logger::new(LogLevel, LogFormat, bool, Vec<Box<dyn Sink>>) -> Logger;
    Logger::handle(&Logger) -> Logging;
    Logging::install(&Log) -> Result<Logging, LogError>;
    Logging::install_for_people(&Log, &str) -> Result<Logging, LogError>;
    Logging::level(&Logging) -> LogLevel;
    Logging::set_level(&Logging, LogLevel);
    Seldom::every(Duration) -> Seldom;
    Seldom::is_due(&Seldom) -> bool;
    logging::rate_limit::Seldom::is_due(&Seldom) -> bool;
    logging::rfc3339_nanos(SystemTime) -> String;
    logging::terminal::wants_colour() -> bool;
    logging::terminal::rewrite(&str, bool) -> Option<String>;
}

implements! {
    [Clone + Debug + Send + Sync]: Logging;
    [Debug + Eq + Send + Sync]: Program;
    [Send + Subscriber + Sync]: Logger;
    [Send + Sync]: Seldom, Line;
    [Send + Sync + std::error::Error]: List, LogError;
}
