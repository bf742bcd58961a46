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

/// The default size limit of the in-memory raft log. A small memory budget lowers it. The number of
/// entries is limited separately, by `catch_up_entries`.
const LOG_BYTES: usize = 64 << 20;
/// The size limit while no member seems to lag. It is not 0, because a follower does not know the
/// other members' progress, and may become the leader.
const LOG_BYTES_REPLICATED: usize = 16 << 20;
/// A member that has just connected gets this long for the entries that it may have missed.
const CATCH_UP_TIME: Duration = Duration::from_secs(5);
/// The size limit in a single-node cluster. It is small, so that entry buffers are reused while
/// they are still in the CPU cache. A member that joins later gets a snapshot.
const LOG_BYTES_ALONE: usize = 64 << 10;
/// During a hold, the size limit is `min(max(LOG_BYTES_HELD, store size), memory budget)`, and the
/// number of entries is unlimited. Without the entries that follow its snapshot, the receiver would
/// need another snapshot. The limit grows with the store, because a larger store takes longer to
/// transfer.
const LOG_BYTES_HELD: usize = 512 << 20;
/// How long the raft log is held after a follower received a snapshot, or was found to need one.
const HOLD_AFTER_SNAPSHOT: Duration = Duration::from_secs(30);
/// The longest hold while a member installs a snapshot or a repair copy, and catches up.
const HOLD_AFTER_COPY: Duration = Duration::from_secs(300);
/// The assumed install rate. A hold lasts up to `HOLD_AFTER_COPY` plus
/// `store size / INSTALL_BYTES_PER_S` seconds.
const INSTALL_BYTES_PER_S: u64 = 16 << 20;
/// The longest hold during the transfer of a repair copy, in case the end of the transfer is never
/// reported.
const HOLD_DURING_COPY: Duration = Duration::from_secs(3600);

/// The conditions that end a [`HoldLog`].
struct RepairHold {
    until: Instant,
    /// The last raft index when the hold began. The repaired member counts as running again once it
    /// acknowledges a later entry.
    last: Index,
}

/// The size limit of the in-memory raft log, and the followers for which the log is held.
pub(super) struct Retention {
    pub(super) bytes_max: usize,
    pub(super) memory_used: metrics::Gauge,
    /// For each follower, when it was found to need a snapshot, or when it received the snapshot.
    /// `None` during the transfer.
    pub(super) snapshots: HashMap<MemberId, Option<Instant>>,
    /// The members that are receiving or installing a repair copy.
    repairs: HashMap<MemberId, RepairHold>,
    /// Whether the raft log has outgrown its size limit during the current hold. This is logged
    /// once per hold.
    has_overflowed: bool,
    /// Whether a follower needs a newer snapshot than the node offers.
    pub(super) is_snapshot_wanted: bool,
    /// The index of the last `VersionLowered`, or 0.
    version_lowered: Index,
    /// When a member last connected, and the size of the raft log then. It has missed no more than
    /// that, or else it needs a snapshot anyway.
    missed: Option<(Instant, usize)>,
}

impl Retention {
    /// Starts without holds. `budget` is the raft log's share of the memory budget.
    pub(super) fn new(budget: usize) -> Self {
        Retention {
            bytes_max: budget.min(LOG_BYTES),
            memory_used: Metrics::global().memory_used.with(&["raft_log"]),
            snapshots: HashMap::new(),
            repairs: HashMap::new(),
            has_overflowed: false,
            is_snapshot_wanted: false,
            version_lowered: Index(0),
            missed: None,
        }
    }

    /// Returns how many bytes of entries a follower keeps. It does not know who lags, only since
    /// when all members have been `connected`.
    fn follower_bytes(&mut self, connected: Option<Instant>, log_bytes: usize) -> usize {
        let Some(connected) = connected else { return usize::MAX };
        if connected.elapsed() >= CATCH_UP_TIME {
            return LOG_BYTES_REPLICATED;
        }
        self.missed.take_if(|(at, _)| *at != connected);
        LOG_BYTES_REPLICATED + self.missed.get_or_insert((connected, log_bytes)).1
    }
}

impl RaftActor {
    /// Offers a snapshot, because `member` needs entries that were already trimmed.
    pub(super) fn snapshot_wanted(&mut self, member: MemberId) {
        self.retention.is_snapshot_wanted = true;
        // Hold the raft log from now on. The node sends the snapshot only when it next hears from
        // the member, and the entries after the offered index must be kept until then.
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

    /// If a snapshot is wanted, offers one at the last index that is both applied and synced. The
    /// data is exported only when the snapshot is sent, so it may be newer than that index.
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
            // Also drop the holds of removed members, because the end of a transfer to a removed
            // member is never reported.
            arrived.is_none_or(|at| at.elapsed() < install_time)
                && shared.published.load().members.get(*to).is_some()
        });
        // A snapshot's receiver keeps accepting entries during the install until its backlog is
        // full, so it may start to lag only later. The hold is extended for a lagging receiver,
        // unless it is unreachable.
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
    /// up to that index. Returns 0 while a follower needs earlier entries.
    ///
    /// A new member of the older release would exit when it applied the entry that set the higher
    /// version. With that entry trimmed, the new member gets a snapshot instead.
    fn lowered(&self) -> Index {
        let lowered = self.retention.version_lowered;
        if !self.node.is_leader() || self.node.first_index() > lowered {
            return Index(0);
        }
        // A follower that has acknowledged nothing is probably new, so it does not prevent
        // trimming.
        let holds = |peer: &PeerProgress| peer.matched.0 == 0 || peer.matched >= lowered;
        if self.node.status().progress.iter().all(holds) { lowered } else { Index(0) }
    }

    /// Since when all other members have been connected, or `None` if one is not, or there is none.
    fn connected(&self) -> Option<Instant> {
        let shared = &self.deps.shared;
        let published = shared.published.load();
        let ids = published.members.members().map(|member| MemberId(member.id));
        let mut others = ids.filter(|id| *id != shared.member_id);
        others.try_fold(None, |latest, id| Some(latest.max(Some(shared.reachable.since(id)?))))?
    }

    /// Drops entries from memory that no follower should need.
    pub(super) fn trim_log(&mut self) {
        let applied = self.node.last_settled();
        let held = self.log_is_held();
        if !held {
            // Keep at most `catch_up_entries`: operators set a low number to save memory, or to
            // force snapshots.
            let keep = self.options.catch_up_entries;
            let to = Index(applied.0.saturating_sub(keep));
            self.node.compact(to.max(self.lowered().min(applied)));
            let guess = self.retention.follower_bytes(self.connected(), self.node.log_bytes());
            // A leader knows who lags, and keeps their entries.
            let bytes = if self.node.is_leader() { LOG_BYTES_REPLICATED } else { guess };
            if self.node.log_bytes() > bytes {
                self.node.compact_replicated(bytes);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_follower_keeps_what_a_returning_member_may_have_missed() {
        let mut retention = Retention::new(usize::MAX);
        let mut extra = |since, mib: usize| {
            (retention.follower_bytes(since, mib << 20) - LOG_BYTES_REPLICATED) >> 20
        };
        // In a new cluster nobody has missed anything, however much is written at once.
        let founded = Some(Instant::now());
        assert_eq!([extra(founded, 0), extra(founded, 40)], [0, 0]);
        assert!(extra(None, 30) > LOG_BYTES >> 20);
        tokio::time::advance(Duration::from_secs(1)).await;
        let returned = Some(Instant::now());
        assert_eq!([extra(returned, 30), extra(returned, 35)], [30, 30]);
        tokio::time::advance(CATCH_UP_TIME).await;
        assert_eq!(extra(returned, 35), 0);
    }
}
