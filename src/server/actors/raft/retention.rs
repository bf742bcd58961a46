//! Decides how much of the raft log stays in memory for slow followers. A follower that needs older
//! entries gets a snapshot.
//!
//! While a follower receives or installs a snapshot or a repair copy, the raft log is *held*: a
//! higher limit applies, so that the follower can catch up afterwards.

use std::collections::HashMap;
use std::time::Duration;

use actix::prelude::*;
use quorate_core::raft::PeerProgress;
use quorate_core::types::{Index, MemberId};
use quorate_telemetry::metrics::Metrics;
use tokio::time::Instant;

use super::{HoldLog, RaftActor, SnapshotDone, VersionLowered};

/// The default size limit, which a small memory budget lowers. `catch_up_entries` limits the number
/// of entries.
const LOG_BYTES: usize = 64 << 20;
/// The limit while no member seems to lag. It is not 0, because a follower does not know the
/// others' progress, and may become the leader.
const LOG_BYTES_REPLICATED: usize = 16 << 20;
/// A member that has just connected counts as lagging for this long.
const CATCH_UP_TIME: Duration = Duration::from_secs(5);
/// The limit in a single-node cluster. It is small, so that entry buffers are reused while they are
/// still in the CPU cache. A member that joins later gets a snapshot.
const LOG_BYTES_ALONE: usize = 64 << 10;
/// The limit during a hold, when the number of entries is unlimited. Without the entries that
/// follow its snapshot, the receiver would need another one. A larger store takes longer to
/// transfer, so its size is the limit instead. The memory budget caps both.
const LOG_BYTES_HELD: usize = 512 << 20;
/// How long the raft log is held after a follower received a snapshot, or was found to need one.
const HOLD_AFTER_SNAPSHOT: Duration = Duration::from_secs(30);
/// The longest hold while a member installs a snapshot or a repair copy, and catches up.
const HOLD_AFTER_COPY: Duration = Duration::from_secs(300);
/// `HOLD_AFTER_COPY` grows by the time it takes to install the store at this rate.
const INSTALL_BYTES_PER_S: u64 = 16 << 20;
/// The longest hold during the transfer of a copy, in case its end is never reported.
const HOLD_DURING_COPY: Duration = Duration::from_secs(3600);

/// When a [`HoldLog`] ends.
struct RepairHold {
    until: Instant,
    /// The member is running again once it acknowledges an entry after this one.
    last: Index,
}

/// The limit of the in-memory raft log, and the followers for which it is raised.
pub(super) struct Retention {
    pub(super) bytes_max: usize,
    pub(super) memory_used: metrics::Gauge,
    /// When a follower was found to need a snapshot, or received it. `None` during the transfer.
    pub(super) snapshots: HashMap<MemberId, Option<Instant>>,
    /// The members that receive or install a copy for their repair.
    repairs: HashMap<MemberId, RepairHold>,
    /// Whether even the raised limit was exceeded. That is logged once for each hold.
    has_overflowed: bool,
    /// Whether a follower needs a newer snapshot than the node offers.
    pub(super) is_snapshot_wanted: bool,
    /// The index of the last `VersionLowered`, or 0.
    version_lowered: Index,
}

impl Retention {
    /// `budget` is the raft log's share of the memory budget.
    pub(super) fn new(budget: usize) -> Self {
        Retention {
            bytes_max: budget.min(LOG_BYTES),
            memory_used: Metrics::global().memory_used.with(&["raft_log"]),
            snapshots: HashMap::new(),
            repairs: HashMap::new(),
            has_overflowed: false,
            is_snapshot_wanted: false,
            version_lowered: Index(0),
        }
    }
}

impl RaftActor {
    /// Offers a snapshot, because `member` needs entries that were already trimmed.
    pub(super) fn snapshot_wanted(&mut self, member: MemberId) {
        self.retention.is_snapshot_wanted = true;
        // The node sends the snapshot when it next hears from the member. Until then, the raft log
        // must keep the entries after the offered index.
        let now = Instant::now();
        if let Some(since) = self.retention.snapshots.entry(member).or_insert(Some(now))
            && since.elapsed() >= HOLD_AFTER_SNAPSHOT
        {
            *since = now;
        }
        // While an `Apply` is in flight, the node's membership may be ahead of its applied index.
        // The offer then waits for `Applied`.
        if self.applies.is_applier_idle() {
            self.offer_wanted_snapshot();
        }
    }

    /// If a snapshot is wanted, offers one at the settled index. The data is exported only when it
    /// is sent, so it may be newer.
    pub(super) fn offer_wanted_snapshot(&mut self) {
        let index = self.node.last_settled();
        if self.retention.is_snapshot_wanted
            && let Some(term) = self.node.term_at(index).filter(|_| index.0 > 0)
        {
            self.retention.is_snapshot_wanted = false;
            let members = self.node.conf_state();
            self.node.set_snapshot(index, term, members);
        }
    }

    /// How long a member may take to install a copy of this store.
    fn install_time(&self) -> Duration {
        HOLD_AFTER_COPY + Duration::from_secs(self.deps.shared.sizes().live / INSTALL_BYTES_PER_S)
    }

    /// Drops expired holds, and returns whether a follower still needs the raft log held.
    fn log_is_held(&mut self) -> bool {
        let (shared, node) = (&self.deps.shared, &self.node);
        let by_count = node.last_settled().0.saturating_sub(self.options.catch_up_entries);
        let needless = by_count.max(node.last_beyond(self.retention.bytes_max).0);
        let install_time = self.install_time();
        self.retention.snapshots.retain(|to, arrived| {
            // The end of a transfer to a removed member is not reported.
            arrived.is_none_or(|at| at.elapsed() < install_time)
                && shared.published.load().members.get(*to).is_some()
        });
        // A receiver accepts entries during its install until its backlog is full, so it may start
        // to lag only later. An unreachable receiver does not extend the hold.
        let useful = node.first_index().0.saturating_sub(1)..needless;
        let is_awaited = self.retention.snapshots.iter().any(|(to, arrived)| {
            arrived.is_none_or(|at| at.elapsed() < HOLD_AFTER_SNAPSHOT)
                || (shared.reachable.since(*to).is_some()
                    && node.matched(*to).is_some_and(|matched| useful.contains(&matched.0)))
        });
        self.retention.repairs.retain(|member, hold| {
            let lags = |matched: Index| matched <= hold.last || matched.0 < needless;
            Instant::now() < hold.until && node.matched(*member).is_some_and(lags)
        });
        is_awaited || !self.retention.repairs.is_empty()
    }

    /// Returns the index at which the cluster version was lowered, if the raft log can be trimmed
    /// up to there. Returns 0 while a follower needs earlier entries.
    ///
    /// A new member of the older release would exit at the earlier entry that set the higher
    /// version. With that entry trimmed, it gets a snapshot instead.
    fn lowered(&self) -> Index {
        let lowered = self.retention.version_lowered;
        if !self.node.is_leader() || self.node.first_index() > lowered {
            return Index(0);
        }
        // A follower that has acknowledged nothing is probably new.
        let holds = |peer: &PeerProgress| peer.matched.0 == 0 || peer.matched >= lowered;
        if self.node.status().progress.iter().all(holds) { lowered } else { Index(0) }
    }

    /// Whether all other members have been connected for long enough to catch up.
    fn all_are_connected(&self) -> bool {
        let published = self.deps.shared.published.load();
        let ids = published.members.members().map(|member| MemberId(member.id));
        ids.filter(|id| *id != self.deps.shared.member_id).all(|id| {
            self.deps
                .shared
                .reachable
                .since(id)
                .is_some_and(|since| since.elapsed() >= CATCH_UP_TIME)
        })
    }

    /// Drops entries from memory that no follower should need.
    pub(super) fn trim_log(&mut self) {
        let applied = self.node.last_settled();
        let held = self.log_is_held();
        if !held {
            // Keep no more than configured: operators set a low number to save memory, or to force
            // snapshots.
            let keep = self.options.catch_up_entries;
            let to = Index(applied.0.saturating_sub(keep));
            self.node.compact(to.max(self.lowered().min(applied)));
            if self.node.log_bytes() > LOG_BYTES_REPLICATED && self.all_are_connected() {
                self.node.compact_replicated(LOG_BYTES_REPLICATED);
            }
        }
        let bytes_max = if held {
            let live = usize::try_from(self.deps.shared.sizes().live).unwrap_or(usize::MAX);
            live.max(LOG_BYTES_HELD).min(self.deps.shared.scheduler.plan().total)
        } else if self.node.has_others() {
            self.retention.bytes_max
        } else {
            LOG_BYTES_ALONE
        };
        self.retention.has_overflowed &= held;
        if held && !self.retention.has_overflowed && self.node.log_bytes() > bytes_max {
            self.retention.has_overflowed = true;
            tracing::warn!(
                "limit-bytes" = bytes_max,
                remedy = "if this repeats, raise --memory-budget-bytes above the limit, or write less meanwhile",
                "the raft log outgrew its limit during a snapshot, whose receiver may need another"
            );
        }
        self.node.compact_to_bytes(bytes_max);
    }
}

impl Handler<SnapshotDone> for RaftActor {
    type Result = ();

    fn handle(&mut self, SnapshotDone { to, ok }: SnapshotDone, ctx: &mut Self::Context) {
        if ok {
            self.retention.snapshots.insert(to, Some(Instant::now()));
        } else {
            self.retention.snapshots.remove(&to);
        }
        self.node.report_snapshot(to, ok);
        self.drive_soon(ctx);
    }
}

impl Handler<HoldLog> for RaftActor {
    type Result = ();

    fn handle(&mut self, HoldLog { member, transfer_ended }: HoldLog, _: &mut Self::Context) {
        let time = if transfer_ended { self.install_time() } else { HOLD_DURING_COPY };
        let hold = RepairHold { until: Instant::now() + time, last: self.node.last_index() };
        self.retention.repairs.insert(member, hold);
    }
}

impl Handler<VersionLowered> for RaftActor {
    type Result = ();

    fn handle(&mut self, VersionLowered(index): VersionLowered, _: &mut Self::Context) {
        self.retention.version_lowered = index;
    }
}
