//! The settings of the log.

use std::path::PathBuf;

use quorate_flags::words;

/// Where log lines go and how they look.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Log {
    /// At least one output.
    pub outputs: Vec<LogOutput>,
    pub level: LogLevel,
    pub format: LogFormat,
    /// The rotation of the log file in `outputs`. Only a single file can be rotated.
    pub rotation: Option<Rotation>,
}

words! {
    /// How a log line is written.
    LogFormat { Json = "json", Console = "console" }
}

words! {
    /// The minimum severity that is logged.
    LogLevel {
        Debug = "debug",
        Info = "info",
        Warn = "warn",
        Error = "error",
        Dpanic = "dpanic",
        Panic = "panic",
        Fatal = "fatal",
    }
}

/// A destination of log lines.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LogOutput {
    Stderr,
    Stdout,
    /// Throws every line away.
    Null,
    /// systemd's journal; always the only output.
    Journal,
    /// Appended to; created if missing.
    File(PathBuf),
}

/// The settings of log rotation.
#[derive(Clone, PartialEq, Eq, Debug, serde::Deserialize)]
#[serde(default)]
pub struct Rotation {
    /// The maximum size of a file in MiB. 0 means 100.
    pub maxsize: u64,
    /// Days after which an old file is deleted; 0: never.
    pub maxage: u64,
    /// The number of old files that are kept. 0 keeps all files.
    pub maxbackups: u64,
    /// Whether the time in an old file's name is local instead of UTC.
    pub localtime: bool,
    /// Whether old files are compressed with gzip.
    pub compress: bool,
}

impl Default for Rotation {
    fn default() -> Self {
        Rotation { maxsize: 100, maxage: 0, maxbackups: 0, localtime: false, compress: false }
    }
}
