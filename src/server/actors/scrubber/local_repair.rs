//! Repairs a damaged WAL segment or snapshot file without a peer's data, by taking a new snapshot
//! that makes the file unnecessary.
//!
//! The order is essential: start a new segment, record a snapshot at an entry in that segment, then
//! move the damaged files aside. If the member crashes before the snapshot is recorded, startup
//! hits the damage just as it would have without the scrub. If it crashes afterwards, startup reads
//! none of the damaged files, and the next scrub finds them again.

use std::time::Duration;

use quorate_core::command::Command;
use quorate_core::types::Index;
use quorate_proto::etcdserverpb as pb;
use quorate_storage::wal;
use tokio::time::{sleep, timeout};

use super::{Damaged, ScrubError, Scrubber};
use crate::actors::applier::RecordSnapshot;
use crate::actors::raft::Requests;
use crate::actors::snapshotter::GetRecorded;
use crate::actors::wal_writer::CloseSegment;

/// The delay before retrying a failed proposal, or requesting the snapshot again.
const RETRY: Duration = Duration::from_millis(200);

impl Scrubber {
    pub(super) async fn can_repair(&self, damaged: &Damaged) -> Result<bool, ScrubError> {
        // Do not recreate a missing directory: its file system may be unmounted.
        let dirs = [self.options.wal_dir.as_path(), self.snapshots.dir()];
        if !dirs.iter().all(|dir| matches!(self.disk.exists(dir), Ok(true))) {
            return Ok(false);
        }
        let (extent, recorded) = (self.extent().await?, self.snapshotter.send(GetRecorded).await?);
        let is_needed = damaged.segments.iter().any(|file| file.number >= extent.needed[0].seq)
            || damaged.snapshots.iter().any(|file| file.number >= recorded);
        Ok(self.options.persistent || !is_needed)
    }

    pub(super) async fn repair(&self, damaged: Damaged) -> Result<(), ScrubError> {
        let segment = damaged.segments.first().map(|file| file.number);
        let mut index = damaged.snapshots.iter().map(|file| file.number + 1).max().unwrap_or(0);
        if let Some(seq) = segment {
            self.wal.send(CloseSegment(seq)).await?;
            index = index.max(self.extent().await?.releasing_index(seq));
        }
        self.record_snapshot(Index(index)).await?;
        self.offload(move |this| {
            if let Some(seq) = segment {
                wal::discard_through(&*this.disk, &this.options.wal_dir, seq)?;
            }
            damaged.snapshots.iter().try_for_each(|file| this.snapshots.discard(file.number))?;
            tracing::info!("repaired damaged files locally");
            Ok(())
        })
        .await?
    }

    /// Waits until a snapshot at `index` or later is recorded in the WAL. This needs a quorum, and
    /// has no timeout.
    async fn record_snapshot(&self, index: Index) -> Result<(), ScrubError> {
        while self.snapshotter.send(GetRecorded).await? < index.0 {
            if self.exit.failed() {
                return Err(ScrubError::Stopped);
            }
            if self.shared.published.load().applied >= index {
                if !self.applier.send(RecordSnapshot(index)).await? {
                    self.add_entry().await;
                }
            } else if self.add_entry().await {
                continue;
            }
            sleep(RETRY).await;
        }
        Ok(())
    }

    /// Advances the applied index with a no-op: the raft entry of `etcdctl alarm list`.
    async fn add_entry(&self) -> bool {
        let no_op = Command::Alarm(pb::AlarmRequest::default());
        let (request, applied) = Requests::own(self.shared.next_id(), no_op);
        self.raft.do_send(request);
        matches!(timeout(self.options.request_timeout, applied).await, Ok(Ok(Ok(_))))
    }
}
