//! Proves on request that this member's disks complete a write. An idle member would not notice
//! that one hangs.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use quorate_proto::PROBE_FAILED;
use quorate_storage::volumes::Volumes;
use tokio::time::{Instant, timeout_at};

use super::Member;
use crate::runtime::spawn::blocking;

/// A probe has failed after this time, which is below the default timeout of `quorate ctl`.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

type Running = Shared<BoxFuture<'static, Result<(), String>>>;

pub(super) struct DiskProbe {
    volumes: Option<Volumes>,
    /// The last probe, and when it began. Calls share it until it ends, so that a disk that hangs
    /// blocks only one thread.
    last: Mutex<Option<(Running, Instant)>>,
}

impl DiskProbe {
    pub(super) fn new(volumes: Option<Volumes>) -> Self {
        DiskProbe { volumes, last: Mutex::default() }
    }

    fn join_or_begin(&self) -> Option<(Running, Instant)> {
        let (volumes, mut last) = (self.volumes.clone()?, self.last.lock());
        if last.as_ref().is_none_or(|(running, _)| running.clone().now_or_never().is_some()) {
            let written = blocking(move || volumes.probe().map_err(|error| error.to_string()));
            let written = written.map(|done| done.unwrap_or_else(|error| Err(error.to_string())));
            *last = Some((written.boxed().shared(), Instant::now()));
        }
        last.clone()
    }
}

impl Member {
    /// Writes and syncs a block on the disks of the WAL and the engine.
    ///
    /// # Errors
    /// Why that has failed, for the errors of `Status`.
    pub async fn probe_disks(&self) -> Result<(), String> {
        let Some((running, began)) = self.disk_probe.join_or_begin() else { return Ok(()) };
        let late = |_| Err(format!("a write takes longer than {PROBE_TIMEOUT:?}"));
        let probed = timeout_at(began + PROBE_TIMEOUT, running).await.unwrap_or_else(late);
        probed.map_err(|why| format!("{PROBE_FAILED}{why}"))?;
        self.metrics.disk_probes.increment(1);
        Ok(())
    }
}
