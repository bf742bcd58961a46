//! A member's telemetry: logs, Prometheus metrics, OpenTelemetry spans and CPU profiles.

pub mod logging;
pub mod metrics;
pub mod profiler;
pub mod spans;
