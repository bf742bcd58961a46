//! Handles the signals that stop a command.

use quorate_signals::StopSignals;

use crate::failure::{Exit, Failure};

/// A signal that has arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Signal(quorate_signals::Signal);

impl Signal {
    /// Returns a silent failure with the exit code that a shell reports for a program killed by
    /// this signal.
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
