//! A member's telemetry: logs, Prometheus metrics, OpenTelemetry spans, CPU profiles, and its
//! status for systemd.

pub mod logging;
pub mod metrics;
pub mod profiler;
pub mod spans;
pub mod systemd;
