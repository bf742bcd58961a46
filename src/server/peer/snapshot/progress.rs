//! Shows how far a transfer has come, in the metrics and in the log.

use std::time::{Duration, Instant};

use quorate_core::types::MemberId;
use quorate_telemetry::metrics::Metrics;

const LOG_EVERY: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
pub enum Direction {
    Send,
    Receive,
}

/// A running transfer. Dropping it resets its metrics.
pub struct Progress {
    direction: &'static str,
    peer: MemberId,
    bytes: u64,
    size: u64,
    gauges: [metrics::Gauge; 2],
    logged: Instant,
}

impl Progress {
    /// Begins a transfer of about `size` bytes.
    pub fn new(metrics: &Metrics, direction: Direction, peer: MemberId, size: u64) -> Self {
        let direction = match direction {
            Direction::Send => "send",
            Direction::Receive => "receive",
        };
        let gauges = [&metrics.transfer_bytes, &metrics.transfer_size_bytes]
            .map(|gauge| gauge.with(&[direction, &peer.to_string()]));
        gauges[1].set(size as f64);
        Progress { direction, peer, bytes: 0, size, gauges, logged: Instant::now() }
    }

    /// The bytes so far, and the size, which is never below them.
    pub fn get(&self) -> (u64, u64) {
        (self.bytes, self.size)
    }

    pub fn add(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
        self.size = self.size.max(self.bytes);
        self.gauges[0].set(self.bytes as f64);
        self.gauges[1].set(self.size as f64);
        if self.logged.elapsed() >= LOG_EVERY {
            self.logged = Instant::now();
            tracing::info!(
                direction = self.direction,
                "remote-peer-id" = %self.peer,
                bytes = self.bytes,
                "total-bytes" = self.size,
                percent = (100 * self.bytes / self.size.max(1)).min(99),
                "snapshot transfer in progress"
            );
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.gauges.iter().for_each(|gauge| gauge.set(0.0));
    }
}
