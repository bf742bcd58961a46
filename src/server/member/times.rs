//! The times at which this member applied its revisions.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::Member;
use crate::actors::request::RequestError;
use crate::actors::timekeeper::{FoundTimes, GetTimes, SampleTimes, SaveTimes};

/// How long a start or a stop waits for the timekeeper. After that, only some times are unknown.
const TIMEKEEPER_TIMEOUT: Duration = Duration::from_secs(2);

impl Member {
    /// Looks up times and revisions, linearizably.
    pub async fn revision_times(
        self: &Arc<Self>,
        revisions: Vec<i64>,
        times: Vec<i64>,
    ) -> Result<FoundTimes, RequestError> {
        self.read_index().await?;
        let found = self.actors.timekeeper.send(GetTimes { revisions, times });
        found.await.map_err(|_| RequestError::Stopped)
    }

    /// Separates the catch-up of a start from the first writes of clients, so that they have times.
    pub async fn sample_times(&self) {
        timeout(TIMEKEEPER_TIMEOUT, self.actors.timekeeper.send(SampleTimes)).await.ok();
    }

    /// Saves the times of the last writes before a stop.
    pub async fn save_times(&self) {
        timeout(TIMEKEEPER_TIMEOUT, self.actors.timekeeper.send(SaveTimes)).await.ok();
    }
}
