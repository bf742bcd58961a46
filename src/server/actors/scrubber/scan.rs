//! Verifies the files of a running member. Files that the member itself replaces or purges
//! meanwhile are not reported as damaged.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use engine_api::EngineExt;
use quorate_core::repair::{DamageKind, Finding};
use quorate_storage::scrub::{DamagedFile, Pace};
use quorate_storage::snap_dir::SnapError;
use quorate_storage::wal::{self, Extent};
use quorate_telemetry::logging::with_causes;
use quorate_telemetry::metrics::Metrics;

use super::{ENGINE, SNAPSHOT, ScrubError, Scrubber, WAL};
use crate::actors::snapshotter::GetRecorded;
use crate::actors::wal_writer::GetExtent;
use crate::runtime::damage::EngineFailure;
use crate::runtime::spawn::blocks_here;

/// A scrub sleeps one second per this many bytes, in addition to the time spent reading.
const BYTES_PER_SECOND: f64 = (32 << 20) as f64;

impl Scrubber {
    /// Runs `scan` with a callback that throttles the scan, and aborts it when the member stops.
    async fn paced<T: Send + 'static>(
        &self,
        part: &'static str,
        scan: impl FnOnce(&Self, &mut Pace<'_>) -> T + Send + 'static,
    ) -> Result<T, ScrubError> {
        self.offload(move |this| {
            let read = Metrics::global().scrub_bytes.with(&[part]);
            scan(this, &mut |bytes| {
                read.increment(bytes);
                // The snapshotter shares this actor's thread, so its closed mailbox signals a
                // shutdown.
                if this.exit.failed() || !this.snapshotter.connected() {
                    return ControlFlow::Break(());
                }
                if !blocks_here() {
                    std::thread::sleep(Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND));
                }
                ControlFlow::Continue(())
            })
        })
        .await
    }

    pub(super) async fn scan_engine(&self) -> Result<Option<Finding>, ScrubError> {
        self.paced(ENGINE, |this, pace| {
            let engine = this.shared.published.load().engine.clone();
            // Stop if the engine is replaced. The new one was verified when it was installed.
            let is_replaced = || !Arc::ptr_eq(&engine, &this.shared.published.load().engine);
            let mut pace = |bytes| if is_replaced() { ControlFlow::Break(()) } else { pace(bytes) };
            let Err(error) = engine.scrub(&mut pace) else { return Ok(None) };
            // Ignore errors from a replaced engine. A snapshot install removes the old engine's
            // files before it publishes the new engine, and that is not damage.
            if !this.shared.still_uses(&engine) {
                return Ok(None);
            }
            match error.is_damage() {
                true => Ok(Some(Finding::new(DamageKind::Engine, with_causes(&error)))),
                false => Err(error.into()),
            }
        })
        .await?
    }

    pub(super) async fn extent(&self) -> Result<Extent, ScrubError> {
        self.wal.send(GetExtent).await?.ok_or(ScrubError::Stopped)
    }

    pub(super) async fn scan_wal(&self) -> Result<Vec<DamagedFile>, ScrubError> {
        let before = self.extent().await?;
        let scan = self.paced(WAL, move |this, pace| {
            wal::scrub(&*this.disk, &this.options.wal_dir, Some(&before), pace)
        });
        let mut damaged = scan.await??;
        let after = self.extent().await?;
        wal::drop_purged(&*self.disk, &self.options.wal_dir, &after, &mut damaged)?;
        Ok(damaged)
    }

    pub(super) async fn scan_snapshots(&self) -> Result<Vec<DamagedFile>, ScrubError> {
        let recorded = self.snapshotter.send(GetRecorded).await?;
        let scan = self.paced(SNAPSHOT, move |this, pace| {
            let mut damaged = this.snapshots.scrub(Some(recorded), pace)?;
            if recorded > 0 && !this.options.persistent {
                let cause = this.snapshots.scrub_db(recorded, pace)?;
                damaged.extend(cause.map(|cause| DamagedFile { number: recorded, cause }));
            }
            Ok::<_, SnapError>(damaged)
        });
        let mut damaged = scan.await??;
        if self.snapshotter.send(GetRecorded).await? != recorded {
            damaged.retain(|file| file.number != recorded);
        }
        Ok(damaged)
    }
}
