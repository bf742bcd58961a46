//! Writes log lines to the systemd journal with their priorities: in its native protocol, which has
//! one datagram of named fields per entry, or through a standard stream that leads there.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use super::LogLevel;
use super::{Line, Sink};

/// The socket on which the journal receives entries.
pub(super) const SOCKET: &str = "/run/systemd/journal/socket";
/// If an entry is too large for the socket, its line is truncated to this many bytes.
const BYTES_MAX: usize = 48 * 1024;

/// A connection to the journal.
pub(super) struct Journal {
    socket: UnixDatagram,
    /// The name of this program in the journal.
    identifier: String,
}

impl Journal {
    /// Connects to the journal's socket.
    pub(super) fn connect(path: &Path) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.connect(path)?;
        let program = std::env::args_os().next().map(PathBuf::from).unwrap_or_default();
        let identifier = program.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Ok(Journal { socket, identifier })
    }

    fn entry(&self, line: &Line<'_>, text: &str) -> Vec<u8> {
        let package = line.file.rsplit_once('/').map_or("", |(directory, _)| directory);
        let mut entry = Vec::with_capacity(text.len() + 96);
        for (name, value) in [
            ("MESSAGE", text.trim_end_matches('\n')),
            ("PRIORITY", priority(line.level)),
            ("PACKAGE", package),
            ("SYSLOG_IDENTIFIER", &self.identifier),
        ] {
            entry.extend_from_slice(name.as_bytes());
            if value.contains('\n') {
                // A multi-line value must be prefixed with its length.
                entry.push(b'\n');
                entry.extend_from_slice(&(value.len() as u64).to_le_bytes());
            } else {
                entry.push(b'=');
            }
            entry.extend_from_slice(value.as_bytes());
            entry.push(b'\n');
        }
        entry
    }
}

impl Sink for Journal {
    fn write(&self, line: &Line<'_>) -> io::Result<()> {
        match self.socket.send(&self.entry(line, line.text)) {
            Err(error) if error.raw_os_error() == Some(nix::libc::EMSGSIZE) => {
                let end = line.text.floor_char_boundary(BYTES_MAX);
                self.socket.send(&self.entry(line, &line.text[..end]))?;
            }
            sent => {
                sent?;
            }
        }
        Ok(())
    }
}

/// A standard stream that systemd has connected to the journal, which takes the priority of a line
/// from its prefix.
pub(super) struct Stream<S>(pub(super) S);

/// Whether `stream` leads to the journal. The variable alone may be inherited from a service.
pub(super) fn is_behind(stream: &impl AsFd) -> bool {
    let Ok(journal) = std::env::var("JOURNAL_STREAM") else { return false };
    nix::sys::stat::fstat(stream).is_ok_and(|it| journal == format!("{}:{}", it.st_dev, it.st_ino))
}

impl<S: Sink> Sink for Stream<S> {
    fn write(&self, line: &Line<'_>) -> io::Result<()> {
        let prefixed = |text| format!("<{}>{text}", priority(line.level));
        let text: String = line.text.split_inclusive('\n').map(prefixed).collect();
        self.0.write(&Line { text: &text, ..*line })
    }
}

fn priority(level: LogLevel) -> &'static str {
    match level {
        LogLevel::Debug => "7",
        LogLevel::Info => "6",
        LogLevel::Warn => "4",
        LogLevel::Error => "3",
        LogLevel::Dpanic | LogLevel::Panic | LogLevel::Fatal => "2",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_journal_is_sent_fields() {
        let directory = tempfile::tempdir().expect("a directory for the test");
        let path = directory.path().join("socket");
        let receiver = UnixDatagram::bind(&path).expect("a socket of the test");
        let mut journal = Journal::connect(&path).expect("it listens");
        journal.identifier = "q".to_owned();
        for (text, message) in [
            ("one\n", b"MESSAGE=one\n".to_vec()),
            ("one\ntwo\n", b"MESSAGE\n\x07\0\0\0\0\0\0\0one\ntwo\n".to_vec()),
        ] {
            let line = Line { text, level: LogLevel::Error, file: "actors/raft.rs" };
            journal.write(&line).expect("it is sent");
            let mut entry = [0; 256];
            let bytes = receiver.recv(&mut entry).expect("it has come");
            let rest = b"PRIORITY=3\nPACKAGE=actors\nSYSLOG_IDENTIFIER=q\n";
            assert_eq!(entry[..bytes], [&message[..], rest].concat());
        }
        let absent = Journal::connect(&directory.path().join("absent"));
        assert!(absent.is_err());
    }
}
