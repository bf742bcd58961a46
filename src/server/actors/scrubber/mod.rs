//! The scrubber: reads the engine, the WAL and the snapshots in the background, to find damage
//! before the data is needed.
//!
//! - in: only timers
//! - out: `GetExtent` and `CloseSegment` to actors/wal_writer.rs; `GetRecorded` to
//!   actors/snapshotter.rs; `RecordSnapshot` to actors/applier/mod.rs; `Requests` to
//!   actors/raft/mod.rs
//!
//! If the engine is damaged, the member stops for a repair. `local_repair.rs` repairs WAL segments
//! and snapshot files.

mod local_repair;
mod scan;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use engine_api::EngineError;
use quorate_config::duration::GoDuration;
use quorate_core::cluster::reconfig::Connectivity;
use quorate_core::policy::scrub::{Response, Schedule};
use quorate_core::repair::{DamageKind, Finding};
use quorate_core::types::MemberId;
use quorate_storage::disk::SharedDisk;
use quorate_storage::scrub::{DamagedFile, read_time, write_time};
use quorate_storage::snap_dir::{SnapDir, SnapError};
use quorate_storage::wal::WalError;
use quorate_telemetry::metrics::Metrics;
use tokio::time::{Instant, sleep};

use crate::actors::applier::Applier;
use crate::actors::raft::RaftActor;
use crate::actors::snapshotter::Snapshotter;
use crate::actors::wal_writer::WalWriter;
use crate::runtime::exit::Exit;
use crate::runtime::spawn::blocking;
use crate::state::shared::Shared;

/// The delay before the first scrub. Right after startup, the disk is busy and the membership may
/// be unknown.
const START_DELAY: Duration = Duration::from_mins(5);

/// The resolution of the member's clock. It is added to each wait, so that a short scrub cannot
/// appear to end before its scheduled time.
const TICK: Duration = Duration::from_millis(1);

/// The label values of the scrub metrics.
const ENGINE: &str = "engine";
const WAL: &str = "wal";
const SNAPSHOT: &str = "snapshot";

#[derive(Clone, Debug)]
pub struct Options {
    pub interval: Duration,
    pub data_dir: PathBuf,
    pub wal_dir: PathBuf,
    /// Whether the engine is on disk. If not, the member takes no snapshots, and needs the database
    /// that it received from the leader in order to restart.
    pub persistent: bool,
    pub auto_repair: bool,
    pub request_timeout: Duration,
}

/// Scrubs periodically until the member stops.
#[derive(Clone)]
pub struct Scrubber {
    pub shared: Arc<Shared>,
    pub disk: SharedDisk,
    pub snapshots: SnapDir,
    pub raft: Addr<RaftActor>,
    pub wal: Addr<WalWriter>,
    pub applier: Addr<Applier>,
    pub snapshotter: Addr<Snapshotter>,
    pub exit: Exit,
    pub options: Options,
}

/// Why a scrub did not complete. None of these errors indicates damage.
#[derive(thiserror::Error, Debug)]
enum ScrubError {
    #[error("member is stopping")]
    Stopped,
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Wal(#[from] WalError),
    #[error(transparent)]
    Snapshots(#[from] SnapError),
}

impl From<MailboxError> for ScrubError {
    fn from(_: MailboxError) -> Self {
        ScrubError::Stopped
    }
}

/// Damaged WAL segments and snapshot files.
struct Damaged {
    /// The damaged segments, newest first.
    segments: Vec<DamagedFile>,
    snapshots: Vec<DamagedFile>,
}

impl Actor for Scrubber {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.spawn(self.clone().run().into_actor(self));
    }
}

impl Scrubber {
    async fn run(self) {
        let metrics = Metrics::global();
        for part in [ENGINE, WAL, SNAPSHOT] {
            // Export the counters at 0, or Prometheus would miss their first increase.
            metrics.scrub_damage.with(&[part]).increment(0);
            metrics.scrub_bytes.with(&[part]).increment(0);
        }
        let mut last = read_time(&*self.disk, &self.options.data_dir);
        metrics.last_scrub.set(last.unwrap_or_default().as_secs_f64());
        sleep(self.options.interval.min(START_DELAY)).await;
        loop {
            sleep(self.schedule().wait(self.unix_time(), last) + TICK).await;
            match self.scrub().await {
                Ok(()) => {}
                Err(ScrubError::Stopped) => return,
                Err(error) => tracing::warn!(%error, "scrub failed; the next one tries again"),
            }
            last = Some(self.unix_time());
        }
    }

    fn unix_time(&self) -> Duration {
        Duration::from_nanos(self.shared.started().0 as u64)
            + Duration::from_millis(self.shared.now().0)
    }

    fn schedule(&self) -> Schedule {
        let members = self.shared.published.load().members.clone();
        let lower = members.members().filter(|member| member.id < self.shared.member_id.0).count();
        Schedule {
            interval: self.options.interval,
            cluster_id: self.shared.cluster_id.0,
            rank: lower as u32,
            members: members.members().count() as u32,
        }
    }

    async fn scrub(&self) -> Result<(), ScrubError> {
        let (metrics, began) = (Metrics::global(), Instant::now());
        // Verify the engine first: a local repair discards WAL entries on the assumption that the
        // engine has their data.
        if let Some(finding) = self.scan_engine().await? {
            report(ENGINE, &finding.cause);
            self.exit.damaged(finding);
            return Err(ScrubError::Stopped);
        }
        let damaged =
            Damaged { segments: self.scan_wal().await?, snapshots: self.scan_snapshots().await? };
        damaged.segments.iter().for_each(|file| report(WAL, &file.cause));
        damaged.snapshots.iter().for_each(|file| report(SNAPSHOT, &file.cause));
        if !self.respond(damaged).await? {
            return Ok(());
        }
        let now = self.unix_time();
        metrics.scrub_unrepaired.set(0.0);
        metrics.last_scrub.set(now.as_secs_f64());
        if let Err(error) =
            self.offload(move |this| write_time(&*this.disk, &this.options.data_dir, now)).await?
        {
            tracing::warn!(%error, "cannot note the time of the scrub; a restart repeats it");
        }
        tracing::info!(took = %GoDuration::from(began.elapsed()), "finished scrub");
        Ok(())
    }

    /// Repairs or reports the damaged files. Returns whether all files are intact afterwards.
    async fn respond(&self, damaged: Damaged) -> Result<bool, ScrubError> {
        let finding = match (damaged.segments.first(), damaged.snapshots.last()) {
            (Some(file), _) => Finding::new(DamageKind::Wal, &file.cause),
            (None, Some(file)) => Finding::new(DamageKind::Engine, &file.cause),
            (None, None) => return Ok(true),
        };
        let is_local = self.can_repair(&damaged).await?;
        let voters = self.shared.published.load().members.conf_state().voters;
        let others =
            voters.iter().map(|id| MemberId(*id)).filter(|id| *id != self.shared.member_id);
        let reachable = others.filter(|id| self.shared.contact(*id) != Connectivity::None).count();
        match Response::choose(self.options.auto_repair, is_local, reachable, voters.len()) {
            Response::RepairLocally => self.repair(damaged).await.map(|()| true),
            Response::RepairFromPeer => {
                self.exit.damaged(finding);
                Err(ScrubError::Stopped)
            }
            Response::Report => {
                tracing::error!(
                    cause = finding.cause,
                    "auto-repair" = self.options.auto_repair,
                    hint = "it still serves correct data: run `etcdctl snapshot save FILE` before you stop it",
                    "damaged files are not repaired; this member may not start again"
                );
                Ok(false)
            }
        }
    }

    /// Runs `work` on a low-priority thread that may block on the disk.
    async fn offload<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, ScrubError> {
        let this = self.clone();
        let done = blocking(move || (!this.exit.failed()).then(|| work(&this))).await;
        done.ok().flatten().filter(|_| !self.exit.failed()).ok_or(ScrubError::Stopped)
    }
}

fn report(part: &str, cause: &str) {
    Metrics::global().scrub_damage.with(&[part]).increment(1);
    Metrics::global().scrub_unrepaired.set(1.0);
    tracing::error!(part, cause, "scrub found damage");
}
