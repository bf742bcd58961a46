//! Handles the log output of the simulated members.

use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

/// The clock that the members live by.
struct ClusterTime;

impl FormatTime for ClusterTime {
    fn format_time(&self, out: &mut Writer<'_>) -> std::fmt::Result {
        write!(out, "{:>9.3?}", crate::scenario::age())
    }
}

/// Writes them to standard error from now on, as `RUST_LOG` says.
pub fn show() {
    let filter = tracing_subscriber::EnvFilter::from_default_env();
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_timer(ClusterTime)
        .with_writer(std::io::stderr)
        .try_init()
        .ok();
}
