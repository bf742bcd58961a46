//! The times at which this member applied its revisions.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::Member;
use crate::actors::request::RequestError;
use crate::actors::timekeeper::{FoundTimes, GetTimes, SampleTimes, SaveTimes};

/// How long startup or shutdown waits for the timekeeper. A timeout only leaves the times of some
/// revisions unknown.
const TIMEKEEPER_TIMEOUT: Duration = Duration::from_secs(2);

impl Member {
    /// Returns the time at which each of `revisions` was applied, and the store's revision at each
    /// of `times`. The lookup is linearizable.
    pub async fn revision_times(
        self: &Arc<Self>,
        revisions: Vec<i64>,
        times: Vec<i64>,
    ) -> Result<FoundTimes, RequestError> {
        self.read_index().await?;
        let found = self.actors.timekeeper.send(GetTimes { revisions, times });
        found.await.map_err(|_| RequestError::Stopped)
    }

    /// Makes the timekeeper take a sample at startup, before clients can write. Otherwise their
    /// first writes would share an interval with the startup's catch-up, and their times would be
    /// unknown.
    pub async fn sample_times(&self) {
        timeout(TIMEKEEPER_TIMEOUT, self.actors.timekeeper.send(SampleTimes)).await.ok();
    }

    /// Saves the times of the latest revisions to disk before a shutdown.
    pub async fn save_times(&self) {
        timeout(TIMEKEEPER_TIMEOUT, self.actors.timekeeper.send(SaveTimes)).await.ok();
    }
}
