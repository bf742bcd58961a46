//! The outputs that formatted log lines are written to.

use std::fs::{File, OpenOptions};
use std::io::{self, IsTerminal, Write as _};
use std::os::fd::AsFd;
use std::path::Path;

use super::LogError;
use super::journal::{self, Journal};
use super::rotate::RotatingFile;
use super::terminal::Terminal;
use super::{Log, LogLevel, LogOutput};

/// An output for log lines.
pub trait Sink: Send + Sync {
    /// Writes a line, which ends with a line feed.
    ///
    /// # Errors
    /// If the line could not be written. The logger then writes it to stderr.
    fn write(&self, line: &Line<'_>) -> io::Result<()>;
}

/// A formatted line, with metadata that a sink may store separately.
pub struct Line<'a> {
    pub text: &'a str,
    pub level: LogLevel,
    /// The source file that logged the line, as `directory/name`.
    pub file: &'a str,
}

/// How lines are formatted on a terminal.
#[derive(Clone, Copy)]
pub(super) enum Terminals<'a> {
    AsAnyStream,
    /// Human-readable lines, preceded by `greeting`.
    ForPeople {
        greeting: &'a str,
    },
}

impl Terminals<'_> {
    /// The sink for a standard stream.
    fn sink(self, stream: impl Sink + 'static, end: &(impl IsTerminal + AsFd)) -> Box<dyn Sink> {
        match self {
            Terminals::ForPeople { greeting } if end.is_terminal() => {
                Box::new(Terminal::greeting(stream, greeting))
            }
            _ if journal::is_behind(end) => Box::new(journal::Stream(stream)),
            _ => Box::new(stream),
        }
    }
}

/// Opens every output of the configuration.
///
/// # Errors
/// [`LogError`], naming the file or socket that cannot be opened.
pub(super) fn open(config: &Log, terminals: Terminals<'_>) -> Result<Vec<Box<dyn Sink>>, LogError> {
    let mut sinks: Vec<Box<dyn Sink>> = Vec::new();
    for output in &config.outputs {
        sinks.push(match output {
            LogOutput::Stderr => terminals.sink(Stderr, &io::stderr()),
            LogOutput::Stdout => terminals.sink(Stdout, &io::stdout()),
            LogOutput::Null => continue,
            LogOutput::Journal => {
                let journal = Journal::connect(Path::new(journal::SOCKET));
                Box::new(journal.map_err(LogError::Journal)?)
            }
            LogOutput::File(path) => {
                let fail = |source| LogError::Open { path: path.clone(), source };
                // Devices and FIFOs are not rotated, because renaming them would break their other
                // users.
                let is_special = path.metadata().is_ok_and(|found| !found.is_file());
                match config.rotation.as_ref().filter(|_| !is_special) {
                    Some(rotation) => Box::new(RotatingFile::open(path, rotation).map_err(fail)?),
                    None => {
                        let file = OpenOptions::new().append(true).create(true).open(path);
                        Box::new(AppendFile(file.map_err(fail)?))
                    }
                }
            }
        });
    }
    Ok(sinks)
}

struct Stderr;

impl Sink for Stderr {
    fn write(&self, line: &Line<'_>) -> io::Result<()> {
        io::stderr().lock().write_all(line.text.as_bytes())
    }
}

struct Stdout;

impl Sink for Stdout {
    fn write(&self, line: &Line<'_>) -> io::Result<()> {
        let mut stdout = io::stdout().lock();
        stdout.write_all(line.text.as_bytes())?;
        stdout.flush()
    }
}

/// A file opened in append mode, so that lines from several processes do not interleave.
struct AppendFile(File);

impl Sink for AppendFile {
    fn write(&self, line: &Line<'_>) -> io::Result<()> {
        (&self.0).write_all(line.text.as_bytes())
    }
}
