//! Measures the calls of a workload.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use crate::process;
use crate::report::model::{Figure, Latency};
use crate::tally::latencies;

/// Records the latency, CPU time and disk writes of a workload's calls.
pub(super) struct Meter {
    calls: Histogram<u64>,
    pub(super) inside: Duration,
    pub(super) count: u64,
    /// Bytes of keys and values that were written.
    pub(super) bytes: u64,
    cpu_before: Duration,
    /// CPU time of the benchmark's own work between the calls.
    cpu_own: Duration,
    disk_before: Option<u64>,
}

impl Meter {
    pub(super) fn start() -> Self {
        Meter {
            calls: latencies(),
            inside: Duration::ZERO,
            count: 0,
            bytes: 0,
            cpu_own: Duration::ZERO,
            cpu_before: process::own_cpu(),
            disk_before: process::own_disk_writes(),
        }
    }

    /// Runs the benchmark's own work, and excludes its CPU time from the measurement.
    pub(super) fn aside<T>(&mut self, work: impl FnOnce() -> T) -> T {
        let before = process::thread_cpu();
        let result = work();
        self.cpu_own += process::thread_cpu().saturating_sub(before);
        result
    }

    pub(super) fn call<T>(&mut self, count: u64, call: impl FnOnce() -> T) -> T {
        let start = Instant::now();
        let result = call();
        self.add(count, start.elapsed());
        result
    }

    pub(super) fn add(&mut self, count: u64, took: Duration) {
        self.calls.saturating_record(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX).max(1));
        self.inside += took;
        self.count += count;
    }

    pub(super) fn rate(&self, unit: &str) -> Figure {
        let elapsed_s = self.inside.as_secs_f64();
        let cpu = process::own_cpu().saturating_sub(self.cpu_before + self.cpu_own);
        let written = match (self.disk_before, process::own_disk_writes()) {
            (Some(before), Some(now)) if self.bytes > 0 => Some(now.saturating_sub(before)),
            _ => None,
        };
        Figure::Rate {
            unit: unit.to_owned(),
            // The elapsed time can be zero if a single call is shorter than the clock's resolution.
            per_second: if elapsed_s > 0.0 { self.count as f64 / elapsed_s } else { 0.0 },
            count: self.count,
            elapsed_s,
            latency_us: Latency::of(&self.calls),
            cpu_us: (self.count > 0).then(|| cpu.as_secs_f64() * 1e6 / self.count as f64),
            write_amplification: written.map(|written| written as f64 / self.bytes as f64),
            errors: 0,
        }
    }
}

/// Removes the latency percentiles, which are meaningless for a single call.
pub(super) fn without_latency(mut figure: Figure) -> Figure {
    if let Figure::Rate { latency_us, .. } = &mut figure {
        *latency_us = None;
    }
    figure
}

pub(super) fn without_cpu(mut figure: Figure) -> Figure {
    if let Figure::Rate { cpu_us, .. } = &mut figure {
        *cpu_us = None;
    }
    figure
}
