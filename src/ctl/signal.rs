//! Signals that ask a command to end.

use quorate_signals::StopSignals;

use crate::failure::{Exit, Failure};

/// A signal that has arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Signal(quorate_signals::Signal);

impl Signal {
    /// The exit code by which a shell reports a program that this signal ended.
    pub fn failure(self) -> Failure {
        Failure::silent(128 + self.0 as u8)
    }
}

/// Waits for Ctrl-C or SIGTERM. From the first call on, these signals do not end the process.
pub async fn interrupted() -> Result<Signal, Failure> {
    let mut signals = StopSignals::install()
        .map_err(|error| Failure::new(Exit::Error, format!("cannot wait for signals: {error}")))?;
    Ok(Signal(signals.next().await))
}
