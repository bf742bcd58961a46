//! Runs an external program that decodes entry data. For each entry, the program reads a line of
//! hex digits and responds with a line `STATUS|TEXT`.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use crate::error::UtlError;

pub struct Decoder {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    name: String,
}

impl Decoder {
    /// Starts the program. `command` may include arguments after the program's name.
    pub fn start(command: &str) -> Result<Self, UtlError> {
        let mut words = command.split_whitespace();
        let program = words.next().unwrap_or_default();
        let started =
            Command::new(program).args(words).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = started
            .map_err(|error| UtlError::Refused(format!("--stream-decoder {command:?}: {error}")))?;
        let input = child.stdin.take().expect("it is piped");
        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        Ok(Decoder { child, input, output, name: command.to_owned() })
    }

    /// Sends an entry's data to the program, and returns its status and text.
    ///
    /// # Errors
    /// `Refused` if the program has exited.
    pub fn decode(&mut self, data: &[u8]) -> Result<(String, String), UtlError> {
        let digits: String = data.iter().map(|byte| format!("{byte:02x}")).collect();
        let mut line = String::new();
        let sent = writeln!(self.input, "{digits}").and_then(|()| self.input.flush());
        let answered = sent.and_then(|()| self.output.read_line(&mut line));
        match answered {
            Ok(1..) => Ok(parse(line.trim_end_matches('\n'))),
            Ok(0) => Err(self.failed("it has ended")),
            Err(error) => Err(self.failed(&error.to_string())),
        }
    }

    fn failed(&self, what: &str) -> UtlError {
        UtlError::Refused(format!("--stream-decoder {:?}: {what}", self.name))
    }
}

impl Drop for Decoder {
    fn drop(&mut self) {
        // Kill the program, because it may not exit by itself when its input closes.
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

fn parse(line: &str) -> (String, String) {
    match line.split_once('|') {
        None => {
            ("decoder output format is not right, print output anyway".to_owned(), line.to_owned())
        }
        Some((status, text)) => (status.to_owned(), text.to_owned()),
    }
}
