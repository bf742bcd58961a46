//! Embeds a member with a custom logger, as an external program would.

use std::io;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::UNIX_EPOCH;

use engine_api::Options;
use quorate::cli::{self, Program};
use quorate::config::{Config, LogFormat, LogLevel};
use quorate::engines::{self, BuiltIn};
use quorate::logging::{self, Line, List, LogError, Logger, Logging, Sink};
use quorate::{daemon, fatal};

/// A member as the binary runs it.
type Serve = fn(Config, Logging) -> ExitCode;

#[test]
fn a_program_can_run_what_the_binary_runs() {
    let _run: fn(&[String], Serve) -> ExitCode = cli::run;
    let _serve: Serve = daemon::run;
    let _install: fn(&quorate::config::Log) -> Result<Logging, LogError> = Logging::install;
    let args = ["engines", "-w", "json"].map(str::to_owned);
    assert_eq!(cli::program(&args), Program::Engines(&args[1..]));
    assert!(cli::versions().contains(cli::ETCD_VERSION));
    assert_eq!(cli::server_version().major, 3);
}

#[derive(Clone, Default)]
struct Kept(Arc<Mutex<Vec<String>>>);

impl Sink for Kept {
    fn write(&self, line: &Line<'_>) -> io::Result<()> {
        let Line { text, level, file } = line;
        self.0.lock().expect("no panic").push(format!("{level} {file} {}", text.ends_with('\n')));
        Ok(())
    }
}

#[test]
fn a_program_can_keep_the_log() {
    let kept = Kept::default();
    let logger = Logger::new(LogLevel::Error, LogFormat::Json, false, vec![Box::new(kept.clone())]);
    let logging: Logging = logger.handle();
    tracing::subscriber::with_default(logger, || {
        fatal!("the first line");
        logging.set_level(LogLevel::Fatal);
        tracing::error!(target: logging::PANIC, "not severe enough");
        tracing::error!(target: logging::FATAL, "the second line");
    });
    assert_eq!(logging.level(), LogLevel::Fatal);
    let lines = kept.0.lock().expect("no panic");
    assert_eq!(*lines, ["fatal released/server.rs true"; 2]);
    let urls: List = logging::list(["a", "b"]);
    assert_eq!(urls.value().to_string(), r#"["a","b"]"#);
    assert_eq!(logging::rfc3339_nanos(UNIX_EPOCH), "1970-01-01T00:00:00.000000000Z");
}

#[test]
fn a_program_can_open_the_engines() {
    let engine: &'static BuiltIn = engines::find("memory").expect("it is built in");
    let dir = std::path::Path::new("no-such-directory");
    let opened = engine.open(dir, &Options::defaults(engine.about)).expect("it needs no files");
    assert_eq!(opened.name(), engine.name());
    assert!(
        engine.dir(dir).is_none() && engine.home(dir).is_none() && engine.home_in(dir).is_none()
    );
    assert_eq!(engines::present(dir).expect("an absent directory holds none"), [] as [&BuiltIn; 0]);
    assert!(engines::ALL.contains(&engines::DEFAULT) && engines::names().contains("memory"));
    assert!(engines::etcds().is_some());
    assert!(engines::list::markdown().contains("memory"));
    let _list: fn(&[String]) -> ExitCode = engines::list::run;
}
