//! Waits for SIGINT and SIGTERM, so that a program can shut down gracefully.

#![forbid(unsafe_code)]

use std::io;

pub use nix::sys::signal::Signal;
use tokio::signal::unix::{self, SignalKind};

/// Receives SIGINT and SIGTERM. A signal that arrives while nobody waits is kept for the next wait.
pub struct StopSignals {
    interrupts: unix::Signal,
    terminations: unix::Signal,
}

impl StopSignals {
    /// Installs the handlers, which needs a tokio runtime. From then on the two signals do not end
    /// the process, even after this value is dropped.
    pub fn install() -> io::Result<Self> {
        Ok(StopSignals {
            interrupts: unix::signal(SignalKind::interrupt())?,
            terminations: unix::signal(SignalKind::terminate())?,
        })
    }

    /// Waits for either signal. This is cancel-safe.
    pub async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.interrupts.recv() => Signal::SIGINT,
            _ = self.terminations.recv() => Signal::SIGTERM,
        }
    }

    /// Waits for SIGINT only.
    pub async fn next_interrupt(&mut self) {
        self.interrupts.recv().await;
    }
}

/// Returns the name that etcd's log lines use for a stop signal.
pub fn name(signal: Signal) -> &'static str {
    if signal == Signal::SIGINT { "interrupt" } else { "terminated" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_signal_that_arrives_before_the_wait_is_kept() {
        let mut signals = StopSignals::install().unwrap();
        for (signal, expected) in [(Signal::SIGTERM, "terminated"), (Signal::SIGINT, "interrupt")] {
            nix::sys::signal::raise(signal).unwrap();
            assert_eq!(name(signals.next().await), expected);
        }
    }
}
