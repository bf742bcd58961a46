//! Requests of the v2 API. `access` has already checked their permissions.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_core::apply;
use quorate_core::command::{Command, V2Request};
use quorate_core::v2::{self, Stats};
use tokio::sync::oneshot;

use super::Member;
use crate::actors::applier::v2_watchers::{GetStats, StartedWatch, Watch};
use crate::actors::raft::GetAppends;
use crate::actors::request::RequestError;
use crate::state::replication_stats::AppendStats;

/// The number of v2 gets that transport threads have served since the last `GetStats`. The next
/// `GetStats` passes the counts to the applier.
#[derive(Default)]
pub(super) struct GetCounts {
    succeeded: AtomicU64,
    failed: AtomicU64,
}

impl Member {
    /// Counts a get that was served without the applier.
    pub fn count_v2_get(&self, has_succeeded: bool) {
        let count = if has_succeeded { &self.v2_gets.succeeded } else { &self.v2_gets.failed };
        count.fetch_add(1, Ordering::Relaxed);
    }

    /// Proposes a request, and waits until this member has applied it. Errors of the v2 store come
    /// back as `RequestError::Apply`.
    pub async fn propose_v2(
        self: &Arc<Self>,
        request: V2Request,
    ) -> Result<v2::Reply, RequestError> {
        let command = Command::V2(request);
        self.check_write(&command, || Ok::<_, RequestError>(())).await?;
        match self.propose_own(command).await?.reply {
            apply::Reply::V2(reply) => Ok(reply),
            other => unreachable!("a request of the v2 API is answered by {other:?}"),
        }
    }

    /// Returns raft's append statistics, for `/v2/stats`.
    pub async fn appends(&self) -> Result<AppendStats, RequestError> {
        let appends = self.actors.raft.send(GetAppends).await;
        Ok(appends.map_err(|_| RequestError::Stopped)?.unwrap_or_default())
    }

    /// Starts a watch. Fails with `RequestError::Apply` if its start index is no longer in the
    /// event history.
    pub async fn watch_v2(&self, watch: v2::Watch) -> Result<StartedWatch, RequestError> {
        let (reply, watching) = oneshot::channel();
        self.actors.applier.do_send(Watch { watch, reply });
        let watching = watching.await.map_err(|_| RequestError::Stopped)?;
        watching.map_err(|error| RequestError::Apply(error.into()))
    }

    /// Returns the statistics of this member's v2 store.
    pub async fn v2_stats(&self) -> Result<Stats, RequestError> {
        let (reply, stats) = oneshot::channel();
        self.actors.applier.do_send(GetStats {
            gets_succeeded: self.v2_gets.succeeded.swap(0, Ordering::Relaxed),
            gets_failed: self.v2_gets.failed.swap(0, Ordering::Relaxed),
            reply,
        });
        stats.await.map_err(|_| RequestError::Stopped)
    }
}
