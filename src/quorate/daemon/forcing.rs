//! Shows in the metrics what `--force-new-cluster` would do at the next start.

use std::time::Duration;

use quorate_storage::forced_file::ForcedFile;
use quorate_telemetry::metrics::Metrics;

const POLL: Duration = Duration::from_secs(1);

/// Follows the record of the last forcing, which an operator may delete while the member runs. It
/// has a thread of its own, because the disk may hang.
pub(super) fn follow(file: ForcedFile) {
    let poll = move || {
        loop {
            if let Ok(exists) = file.exists() {
                Metrics::global().would_force.set(f64::from(!exists));
            }
            std::thread::sleep(POLL);
        }
    };
    if let Err(error) = std::thread::Builder::new().name("forcing".into()).spawn(poll) {
        tracing::warn!(%error, "cannot check whether the next start would obey --force-new-cluster");
    }
}
