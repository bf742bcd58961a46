//! The disk monitor: measures the free disk space, and acts before it runs out.
//! `core/disk_space.rs` makes the decisions, and defines when a disk is *low* and a member is
//! *short* of space.
//!
//! - in: only a timer, which fires more often as free space shrinks
//! - out: `SaveSpace` to the WAL writer and the snapshotter; `RecordSnapshot` to the applier;
//!   `Requests` to raft; `QuotaExceeded` to the monitor, which later lifts the NOSPACE alarm
//!
//! `peer/disk_notice.rs` reports to the peers whether this member is short of space.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use quorate_core::command::Command;
use quorate_core::disk_space::{Reserve, Space, Usage, Verdict};
use quorate_core::quota::Limit;
use quorate_core::types::Index;
use quorate_proto::etcdserverpb as pb;
use quorate_storage::disk::SharedDisk;
use quorate_storage::reserve_file::ReserveFile;
use quorate_storage::wal;
use quorate_telemetry::metrics::Metrics;

use crate::actors::applier::{Applier, RecordSnapshot};
use crate::actors::monitor::QuotaExceeded;
use crate::actors::raft::{RaftActor, Requests};
use crate::actors::snapshotter::Snapshotter;
use crate::actors::wal_writer::{SaveSpace, WalWriter};
use crate::state::shared::Shared;

/// The retry interval if the free space of a file system cannot be measured.
const UNKNOWN_INTERVAL: Duration = Duration::from_secs(1);

/// The most no-op entries to propose in order to release a WAL segment. A snapshot can release a
/// segment once two entries follow that segment.
const NO_OPS_MAX: u8 = 2;

pub struct Options {
    pub reserve: Reserve,
    pub data_dir: PathBuf,
    pub wal_dir: PathBuf,
    /// Whether old WAL segments may be deleted. False with `--max-wals=0`, and with an engine that
    /// needs the whole WAL.
    pub may_release_wal: bool,
    pub request_timeout: Duration,
}

pub struct Dependencies {
    pub shared: Arc<Shared>,
    pub disk: SharedDisk,
    pub raft: Addr<RaftActor>,
    pub wal: Addr<WalWriter>,
    pub applier: Addr<Applier>,
    pub snapshotter: Addr<Snapshotter>,
    pub monitor: Recipient<QuotaExceeded>,
}

/// The reserve file of one file system.
struct KeptSpace {
    file: ReserveFile,
    is_kept: bool,
}

impl KeptSpace {
    fn new(file: ReserveFile) -> Self {
        KeptSpace { is_kept: file.exists(), file }
    }

    fn update(&mut self, reserve: Reserve, usage: Usage, space: Space) {
        let is_needed = reserve.needs_file(space, self.is_kept);
        let changed = match (is_needed, self.is_kept) {
            (true, false) if reserve.has_room_for_file(usage, space) => {
                self.file.create(reserve.floor(space))
            }
            (false, true) => self.file.remove(),
            _ => return,
        };
        // Update the flag even after an error, so that the error is logged only once.
        self.is_kept = is_needed;
        if let Err(error) = changed {
            tracing::warn!(%error, "cannot keep disk space in reserve for the next start");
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
        let Options { data_dir, wal_dir, .. } = &options;
        DiskMonitor {
            for_data: KeptSpace::new(ReserveFile::of_data(deps.disk.clone(), data_dir)),
            for_wal: ReserveFile::of_wal(deps.disk.clone(), data_dir, wal_dir).map(KeptSpace::new),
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
        let verdict = self.judge(usage);
        shared.disk.set_measured(usage, verdict);
        let Some(usage) = usage else {
            ctx.run_later(UNKNOWN_INTERVAL, Self::check);
            return;
        };
        let is_raised =
            shared.published.load().alarms.has(shared.member_id, pb::AlarmType::Nospace);
        if verdict == Verdict::Full && shared.disk.notice().is_short && !is_raised {
            self.raise_alarm(ctx);
        }
        // Update the reserve files before `shrink_wal` removes the WAL's spare segment, which has
        // served as a reserve so far.
        let reserve = self.options.reserve;
        self.for_data.update(reserve, usage, usage.data);
        if let Some(kept) = &mut self.for_wal {
            kept.update(reserve, usage, usage.wal);
        }
        self.shrink_wal(usage.wal, ctx);
        ctx.run_later(reserve.interval(usage), Self::check);
    }

    fn measure(&self) -> Option<Usage> {
        let Dependencies { disk, shared, .. } = &self.deps;
        // Read the overlay size before the free space. In the other order, a commit between the two
        // reads would be missing from both figures.
        let overlay = shared.disk.overlay_bytes();
        let data = disk.space(&self.options.data_dir.join("member"))?;
        let wal = disk.space(&self.options.wal_dir)?;
        for (dir, space) in [("data", data), ("wal", wal)] {
            self.metrics.disk_free_bytes.with(&[dir]).set(space.free as f64);
            self.metrics.disk_size_bytes.with(&[dir]).set(space.size as f64);
        }
        let engine = shared.published.load().engine.clone();
        let used = engine.size_after_reclaim().ok().filter(|_| engine.reuses_free_space());
        let reusable = used.map_or(0, |used| shared.sizes().physical.saturating_sub(used));
        Some(Usage { data, wal, reusable, overlay })
    }

    /// Publishes whether this member is short of space, and returns the verdict on its NOSPACE
    /// alarm.
    fn judge(&self, usage: Option<Usage>) -> Verdict {
        let (shared, reserve) = (&self.deps.shared, self.options.reserve);
        let was_short = shared.disk.notice().is_short;
        let is_short = usage.is_some_and(|usage| reserve.is_short(usage, was_short));
        shared.disk.change_notice(|notice| notice.is_short = is_short);
        self.metrics.disk_room_bytes.set(usage.map_or(-1.0, |usage| reserve.room(usage) as f64));
        self.metrics.disk_short.set(f64::from(u8::from(is_short)));
        match usage.filter(|_| is_short != was_short) {
            Some(usage) if is_short => tracing::warn!(
                "data-free-bytes" = usage.data.free,
                "wal-free-bytes" = usage.wal.free,
                "disk-reserve-bytes" = reserve.0,
                advice = Limit::Disk.advice(),
                "this member is short of disk space; it stops when the disk is full, unless too \
                 few members have room and writes are refused"
            ),
            Some(_) => tracing::info!("this member has disk space again"),
            None => {}
        }
        let members = shared.published.load().members.clone();
        let has_room = |id| match id == shared.member_id {
            true => Some(!is_short),
            false => shared.disk_of(id).has_room(shared.now()),
        };
        let voters = Vec::from_iter(members.voters().into_iter().map(has_room));
        Verdict::of(is_short, &voters)
    }

    fn raise_alarm(&mut self, ctx: &mut Context<Self>) {
        if !self.is_proposing {
            self.deps.monitor.do_send(QuotaExceeded(Limit::Disk));
            self.propose(self.deps.shared.nospace_alarm(), ctx);
        }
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
        let Ok(Some(index)) = wal::releasing_index(&*self.deps.disk, &self.options.wal_dir) else {
            return;
        };
        let (shared, index) = (&self.deps.shared, Index(index));
        if shared.published.load().applied < index {
            let is_idle = shared.apply_lag() == 0 && !self.is_proposing;
            if is_short && is_idle && self.no_ops < NO_OPS_MAX {
                self.no_ops += 1;
                // Advance the applied index with a no-op, because no client write may arrive during
                // the alarm. This is the entry that `etcdctl alarm list` proposes.
                self.propose(Command::Alarm(pb::AlarmRequest::default()), ctx);
            }
        } else if std::mem::replace(&mut self.requested, index) != index {
            self.deps.applier.do_send(RecordSnapshot(index));
        }
    }
}

impl Actor for DiskMonitor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        self.check(ctx);
    }
}
