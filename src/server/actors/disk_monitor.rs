//! The disk monitor: measures the free disk space for the space manager, keeps the reserve files,
//! and shrinks the WAL on a *low* disk (`core/space/disk_space.rs`).
//!
//! - in: a timer, which fires more often as free space shrinks; `DropFiles` from the space manager
//! - out: `SpaceEvent` to the space manager; `SaveSpace` to the WAL writer and the snapshotter;
//!   `RecordSnapshot` and `IndexDropped` to the applier; `Requests` to raft

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use engine_api::Engine;
use quorate_core::command::Command;
use quorate_core::space::disk_space::{FreePages, Reserve, Space, Usage, tombstone_bytes};
use quorate_core::space::space_account::FilesToRemove;
use quorate_core::types::Index;
use quorate_proto::etcdserverpb as pb;
use quorate_storage::disk::SharedDisk;
use quorate_storage::reserve_file::ReserveFile;
use quorate_storage::volumes::{Volume, Volumes};
use quorate_storage::{defrag, wal};
use quorate_telemetry::metrics::Metrics;
use tokio::time::Instant;

use crate::actors::applier::{Applier, IndexDropped, RecordSnapshot};
use crate::actors::raft::{RaftActor, Requests};
use crate::actors::snapshotter::Snapshotter;
use crate::actors::wal_writer::{SaveSpace, WalWriter};
use crate::state::shared::{Overlay, Shared, SpaceEvent};

/// The retry interval if the free space of a file system cannot be measured.
const UNKNOWN_INTERVAL: Duration = Duration::from_secs(1);
/// A reserve file is not created for this long after it has given way, or could not be created.
const RESERVE_PAUSE: Duration = Duration::from_secs(30);

/// The most no-op entries to propose in order to release a WAL segment. A snapshot can release a
/// segment once two entries follow that segment.
const NO_OPS_MAX: u8 = 2;

/// Removes files from a volume. Replies once their space is free.
#[derive(Message)]
#[rtype(result = "()")]
pub struct DropFiles(pub Volume, pub FilesToRemove);

pub struct Options {
    pub reserve: Reserve,
    pub wal_dir: PathBuf,
    /// Whether old WAL segments may be deleted. False with `--max-wals=0`, and with an engine that
    /// needs the whole WAL.
    pub may_release_wal: bool,
    /// False for an engine in memory.
    pub has_engine_files: bool,
    pub request_timeout: Duration,
}

pub struct Dependencies {
    pub shared: Arc<Shared>,
    pub disk: SharedDisk,
    pub volumes: Volumes,
    pub raft: Addr<RaftActor>,
    pub wal: Addr<WalWriter>,
    pub applier: Addr<Applier>,
    pub snapshotter: Addr<Snapshotter>,
}

/// Returns the free space inside the files of `engine`, which take `physical` bytes, as far as
/// writes can use it without more of the disk's `space`.
pub(super) fn free_pages(engine: &dyn Engine, physical: u64, space: Space) -> FreePages {
    if space.is_copy_on_write {
        return FreePages::default();
    }
    let Ok(own) = engine.space() else { return FreePages::default() };
    let bytes = if own.is_reused { physical.saturating_sub(own.after_reclaim) } else { 0 };
    FreePages { bytes, value_file: own.value_file }
}

/// The reserve file of one file system.
struct KeptSpace {
    file: ReserveFile,
    bytes: u64,
    not_before: Instant,
}

impl KeptSpace {
    fn new(file: ReserveFile) -> Self {
        KeptSpace { bytes: file.bytes(), file, not_before: Instant::now() }
    }

    fn update(&mut self, reserve: Reserve, usage: Usage, space: Space, may_create: bool) {
        // Release 0.5.0 may have left a file without space, and ZFS may compress one a little.
        let is_kept = self.bytes > reserve.floor(space) / 2;
        if !reserve.needs_file(space, is_kept) {
            self.give_way();
        } else if !is_kept
            && may_create
            && Instant::now() >= self.not_before
            && reserve.has_room_for_file(usage, space)
        {
            match self.file.create(reserve.floor(space)) {
                Ok(()) => self.bytes = reserve.floor(space),
                Err(error) => {
                    self.not_before = Instant::now() + RESERVE_PAUSE;
                    tracing::warn!(%error, "cannot keep disk space in reserve");
                }
            }
        }
    }

    fn give_way(&mut self) {
        if std::mem::take(&mut self.bytes) > 0
            && let Err(error) = self.file.remove()
        {
            tracing::warn!(%error, "cannot free the disk space that was kept in reserve");
        }
    }
}

/// Owns the reserve files.
pub struct DiskMonitor {
    deps: Dependencies,
    options: Options,
    metrics: &'static Metrics,
    for_data: KeptSpace,
    for_wal: Option<KeptSpace>,
    /// Whether the WAL's disk is low on space. `None` before the first measurement.
    is_wal_low: Option<bool>,
    /// The index at which a snapshot was last requested.
    requested: Index,
    /// The number of no-op entries proposed to release WAL segments since this member became short
    /// of space.
    no_ops: u8,
    is_proposing: bool,
}

impl DiskMonitor {
    pub fn new(deps: Dependencies, options: Options) -> Self {
        let kept = |volume| KeptSpace::new(deps.volumes.reserve_file(volume));
        DiskMonitor {
            for_data: kept(Volume::Data),
            for_wal: deps.volumes.distinct().find(|volume| *volume == Volume::Wal).map(kept),
            deps,
            options,
            metrics: Metrics::global(),
            is_wal_low: None,
            requested: Index(0),
            no_ops: 0,
            is_proposing: false,
        }
    }

    fn check(&mut self, ctx: &mut Context<Self>) {
        let shared = self.deps.shared.clone();
        if shared.exit.failed() {
            return;
        }
        let usage = self.measure();
        shared.tell_space(SpaceEvent::Measured(usage));
        let Some(usage) = usage else {
            ctx.run_later(UNKNOWN_INTERVAL, Self::check);
            return;
        };
        // Update the reserve files before `shrink_wal` removes the WAL's spare segment, which has
        // served as a reserve so far.
        let (reserve, notice) = (self.options.reserve, shared.disk.notice());
        let may_create = !notice.is_short && !notice.is_defragmenting;
        self.for_data.update(reserve, usage, usage.data, may_create);
        if let Some((kept, space)) = self.for_wal.as_mut().zip(usage.wal) {
            kept.update(reserve, usage, space, may_create);
        }
        self.shrink_wal(usage.wal.unwrap_or(usage.data), ctx);
        ctx.run_later(reserve.interval(usage), Self::check);
    }

    fn measure(&self) -> Option<Usage> {
        let Dependencies { volumes, shared, .. } = &self.deps;
        // Read the overlay before the free space. In the other order, a commit between the two
        // reads would be missing from both figures.
        let Overlay { index, rows, bytes } = shared.disk.overlay();
        let data = volumes.space(Volume::Data)?;
        let wal = if self.for_wal.is_some() { Some(volumes.space(Volume::Wal)?) } else { None };
        for (dir, space) in [("data", data), ("wal", wal.unwrap_or(data))] {
            self.metrics.disk_free_bytes.with(&[dir]).set(space.free as f64);
            self.metrics.disk_size_bytes.with(&[dir]).set(space.size as f64);
            self.metrics
                .disk_free_inodes
                .with(&[dir])
                .set(space.inodes.map_or(-1.0, |it| it as f64));
        }
        let (now, size) = (shared.published.load_full(), shared.sizes().physical);
        let leased =
            tombstone_bytes(now.leases.attached_count() as u64, now.leases.attached_bytes());
        Some(Usage {
            data,
            wal,
            pages: free_pages(&*now.engine, size, data),
            defrag: defrag::estimate(&*now.engine, size).unwrap_or_default(),
            index,
            overlay_rows: rows,
            overlay_bytes: bytes,
            leased: if self.options.has_engine_files { leased } else { 0 },
            reserve_file: self.for_data.bytes,
            index_file: volumes.index_file().map_or(0, |file| file.bytes()),
        })
    }

    /// Proposes `command`, and ignores the result. If the proposal fails, a later check repeats it.
    fn propose(&mut self, command: Command, ctx: &mut Context<Self>) {
        self.is_proposing = true;
        let (request, done) = Requests::own(self.deps.shared.next_id(), command);
        self.deps.raft.do_send(request);
        let done = tokio::time::timeout(self.options.request_timeout, done);
        ctx.spawn(done.into_actor(self).map(|_, this, _| this.is_proposing = false));
    }

    /// Keeps the WAL down to one small segment while its disk is low on space.
    fn shrink_wal(&mut self, space: Space, ctx: &mut Context<Self>) {
        let is_low = self.options.reserve.is_low(space, self.is_wal_low == Some(true));
        let was_low = self.is_wal_low.replace(is_low);
        if was_low != Some(is_low) {
            self.deps.wal.do_send(SaveSpace(is_low));
            self.deps.snapshotter.do_send(SaveSpace(is_low));
        }
        if is_low && was_low != Some(true) {
            tracing::warn!(
                "free-bytes" = space.free,
                "the disk under the WAL is low on space; the WAL keeps as little as it can"
            );
        }
        let is_short = self.deps.shared.disk.notice().is_short;
        if !is_short {
            self.no_ops = 0;
        }
        if !is_low || !self.options.may_release_wal {
            return;
        }
        // Ignore errors: the snapshotter already reports a directory that cannot be listed.
        let Ok(indexes) = wal::releasing_indexes(&*self.deps.disk, &self.options.wal_dir) else {
            return;
        };
        let shared = &self.deps.shared;
        let applied = shared.published.load().applied;
        let (reached, ahead): (Vec<_>, Vec<_>) =
            indexes.into_iter().map(Index).partition(|index| *index <= applied);
        // Older segments do not wait for the newest. Under load the applier may always be a segment
        // behind, and without load the newest segment may stay empty.
        if let Some(index) = reached.into_iter().max()
            && std::mem::replace(&mut self.requested, index) != index
        {
            self.deps.applier.do_send(RecordSnapshot(index));
        }
        let is_idle = shared.apply_lag() == 0 && !self.is_proposing;
        if !ahead.is_empty() && is_short && is_idle && self.no_ops < NO_OPS_MAX {
            self.no_ops += 1;
            // Advance the applied index with a no-op, because no client write may arrive during the
            // alarm. This is the entry that `etcdctl alarm list` proposes.
            self.propose(Command::Alarm(pb::AlarmRequest::default()), ctx);
        }
    }
}

impl Actor for DiskMonitor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        self.check(ctx);
    }
}

impl Handler<DropFiles> for DiskMonitor {
    type Result = ();

    fn handle(&mut self, DropFiles(volume, to_remove): DropFiles, _: &mut Self::Context) {
        if let Some(file) = self.deps.volumes.index_file().filter(|_| to_remove.index_file) {
            match file.remove() {
                Ok(()) => {
                    tracing::info!("removed the saved index, because the disk is low on space")
                }
                Err(error) => tracing::warn!(%error, "cannot remove the saved index"),
            }
            self.deps.applier.do_send(IndexDropped);
        }
        if to_remove.reserve_file {
            let for_wal = self.for_wal.as_mut().filter(|_| volume == Volume::Wal);
            let kept = for_wal.unwrap_or(&mut self.for_data);
            kept.give_way();
            kept.not_before = Instant::now() + RESERVE_PAUSE;
        }
        self.deps.shared.tell_space(SpaceEvent::Measured(self.measure()));
    }
}
