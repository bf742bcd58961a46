//! Decides how much of the log stays in memory for slow followers. A follower that needs older entries gets a snapshot.

use std::collections::HashMap;
use std::time::Duration;

use actix::prelude::*;
use tokio::time::Instant;

use super::{HoldLog, RaftActor, SnapshotDone, VersionLowered};
use crate::core::raft::PeerProgress;
use crate::core::types::{Index, MemberId};
use crate::metrics::Metrics;

/// The most bytes of log that are kept in memory for slow followers. `catch_up_entries` limits the entries.
/// A small memory budget lowers it.
const LOG_BYTES: usize = 64 << 20;
/// The limit while no member seems to lag. A follower cannot know how far the others are, and may lead next.
const LOG_BYTES_REPLICATED: usize = 16 << 20;
/// A member that has just connected counts as lagging for this long.
const CATCH_UP_TIME: Duration = Duration::from_secs(5);
/// The limit of a single-node cluster. The memory of its entries is used again while the CPU caches still hold
/// it. A member that is added after more than this gets a snapshot.
const LOG_BYTES_ALONE: usize = 64 << 10;
/// The limit while a snapshot is on its way, or has just arrived. The number of entries has no limit then. The receiver
/// continues from the snapshot's index, and would need another snapshot if the log no longer had the next entry.
/// A larger store travels longer, so its limit is its size. The memory budget caps both.
const LOG_BYTES_HELD: usize = 512 << 20;
/// The time for which the higher limit holds, after a follower got a snapshot or was found to need one.
const HOLD_AFTER_SNAPSHOT: Duration = Duration::from_secs(30);
/// The longest time for which it holds while a member installs a snapshot or the copy for its repair, and catches up.
const HOLD_AFTER_COPY: Duration = Duration::from_secs(300);
/// That time grows by a second for so many bytes of the store.
const INSTALL_BYTES_PER_S: u64 = 16 << 20;
/// The longest hold during the transfer of a copy, in case its end is never reported.
const HOLD_DURING_COPY: Duration = Duration::from_secs(3600);

/// The end of a [`HoldLog`].
struct RepairHold {
    until: Instant,
    /// The member is back when it has acknowledged an entry behind this one.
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
    is_snapshot_wanted: bool,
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
    /// Offers a snapshot, because `member` needs entries that the log no longer has.
    pub(super) fn snapshot_wanted(&mut self, member: MemberId) {
        self.retention.is_snapshot_wanted = true;
        // The node sends the snapshot when it hears of the member again. Until then, the log must keep the entries
        // behind the offered index.
        let now = Instant::now();
        if let Some(since) = self.retention.snapshots.entry(member).or_insert(Some(now))
            && since.elapsed() >= HOLD_AFTER_SNAPSHOT
        {
            *since = now;
        }
        // While batches are on their way to the applier, the node may already know members of later entries.
        if self.applies.is_applier_idle() {
            self.offer_wanted_snapshot();
        }
    }

    /// Offers followers a snapshot at the applied index. The snapshot is taken when it is sent, so it may be newer.
    pub(super) fn offer_wanted_snapshot(&mut self) {
        let index = self.node.last_applied();
        if self.retention.is_snapshot_wanted
            && let Some(term) = self.node.term_at(index).filter(|_| index.0 > 0)
        {
            self.retention.is_snapshot_wanted = false;
            let members = self.node.conf_state();
            self.node.set_snapshot(index, term, members);
        }
    }

    /// The longest time that a member is given to install this store.
    fn install_time(&self) -> Duration {
        HOLD_AFTER_COPY + Duration::from_secs(self.deps.shared.sizes().live / INSTALL_BYTES_PER_S)
    }

    /// Whether a follower waits for a snapshot or a copy, receives it, or has just received it.
    fn log_is_held(&mut self) -> bool {
        let (shared, node) = (&self.deps.shared, &self.node);
        let by_count = node.last_applied().0.saturating_sub(self.options.catch_up_entries);
        let needless = by_count.max(node.last_beyond(self.retention.bytes_max).0);
        let install_time = self.install_time();
        self.retention.snapshots.retain(|to, arrived| {
            // The end of a transfer to a removed member is not reported.
            arrived.is_none_or(|at| at.elapsed() < install_time)
                && shared.published.load().members.get(*to).is_some()
        });
        // A receiver takes entries during its install until its backlog is full. So it may begin to lag only later.
        // One that is gone installs nothing.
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

    /// The entry that has lowered the cluster's version. It is 0 as long as a follower needs the entries before it.
    ///
    /// A new member of the older release would stop at the earlier entry that set the higher version. If the log no
    /// longer has this entry, the member gets a snapshot.
    fn lowered(&self) -> Index {
        let lowered = self.retention.version_lowered;
        if !self.node.is_leader() || self.node.first_index() > lowered {
            return Index(0);
        }
        // A follower that has not answered yet is probably new.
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
        let applied = self.node.last_applied();
        let held = self.log_is_held();
        if !held {
            // Exactly the configured number, because a low number is chosen to save memory, or to have snapshots sent.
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
