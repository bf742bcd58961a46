//! Accessors for the state that the actors publish. None of them sends a message.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arc_swap::Guard;
use quorate_core::cluster::cluster_version;
use quorate_core::cluster::membership::{Version, server_version};
use quorate_core::repair::lineage::Claim;
use quorate_core::space::disk_space::Notice;
use quorate_core::types::{ClusterId, Index, MemberId, Term};
use quorate_core::v2::Timestamp;
use quorate_telemetry::metrics::Metrics;
use quorate_telemetry::spans::Tracer;

use super::{Member, RequestLimits};
use crate::scheduler::Scheduler;
use crate::state::liveness::V2Support;
use crate::state::shared::{PublishedState, RevisionPin};

/// The member and its settings.
impl Member {
    /// The revision at startup, if this member bootstrapped the cluster together with others.
    pub fn founding_revision(&self) -> Option<i64> {
        self.shared.founding_revision
    }

    /// Returns the lineage and term that this member reports to its peers.
    pub fn claim(&self) -> Claim {
        self.shared.claim()
    }

    pub fn id(&self) -> MemberId {
        self.shared.member_id
    }

    pub fn cluster_id(&self) -> ClusterId {
        self.shared.cluster_id
    }

    /// Whether any member runs etcd, or may do so again.
    pub fn needs_etcd_compat(&self) -> bool {
        self.shared.needs_etcd_compat()
    }

    /// Whether etcd 3.4 may apply the raft log.
    pub fn needs_etcd_3_4_compat(&self) -> bool {
        cluster_version::needs_v2(self.published().members.cluster_version, &[])
    }

    /// Whether a member runs etcd, or the operator has asked to keep the way back to it open.
    pub fn is_etcd_wanted(&self) -> bool {
        self.shared.has_etcd_member() || self.shared.is_hold_asked()
    }

    /// Whether the cluster version is kept from rising.
    pub fn is_version_held(&self) -> bool {
        self.shared.is_version_held()
    }

    /// The server version that this member reports to its peers.
    pub fn reported_version(&self) -> Version {
        self.shared.reported_version(server_version())
    }

    pub fn limits(&self) -> &RequestLimits {
        &self.limits
    }

    pub fn metrics(&self) -> &'static Metrics {
        self.metrics
    }

    /// The scheduler, which queues requests for memory and for reader threads.
    pub fn scheduler(&self) -> &Arc<Scheduler> {
        &self.shared.scheduler
    }

    /// The tracer, or `None` if tracing is disabled.
    pub fn tracer(&self) -> Option<&Tracer> {
        self.shared.tracer.as_ref()
    }
}

/// The replicated state.
impl Member {
    /// Borrows the newest published state. Hold the guard only briefly, or use [`Member::now`].
    pub fn published(&self) -> Guard<Arc<PublishedState>> {
        self.shared.published.load()
    }

    /// Returns the newest published state, which the caller may keep.
    pub fn now(&self) -> Arc<PublishedState> {
        self.shared.published.load_full()
    }

    /// Pins revisions: for a limited time, compactions do not delete any revision of a state that
    /// is loaded after this call.
    pub fn pin_revisions(&self) -> RevisionPin {
        self.shared.pins.pin()
    }

    /// Returns the oldest release that can run on this member's data.
    pub fn storage_version(&self) -> Option<Version> {
        self.shared.storage_version()
    }
}

/// This member's view of the raft state.
impl Member {
    pub fn leader(&self) -> Option<MemberId> {
        self.shared.leader()
    }

    /// Whether this member believes that it is the leader. The belief may be stale if the process
    /// was paused, which [`Member::leads`] detects.
    pub fn is_leading(&self) -> bool {
        self.shared.is_leading()
    }

    /// Waits until `fits` returns true for the leader's ID. The ID is 0 while there is no leader.
    pub fn leader_or_none_that(
        &self,
        fits: impl Fn(MemberId) -> bool,
    ) -> impl Future<Output = MemberId> {
        self.shared.leader_or_none_that(fits)
    }

    /// How long there has been no leader. `None` while there is a leader.
    pub fn leaderless_for(&self) -> Option<Duration> {
        let leadership = self.shared.leadership();
        let lost = Duration::from_millis(leadership.lost_ms.unwrap_or(0));
        (leadership.leader == MemberId(0)).then(|| self.uptime().saturating_sub(lost))
    }

    /// Records the disk status that peer `from` has reported.
    pub fn heard_notice(&self, from: MemberId, notice: Notice) {
        self.shared.heard_notice(from, notice);
    }

    /// Returns the notice for a peer that has sent its own.
    pub fn own_notice(&self) -> Notice {
        self.shared.own_notice()
    }

    /// Describes a stall of this member's disks for `Status`, once it has outlasted the request
    /// timeout. Some deployers take any error there for a failed member, and without a leader there
    /// is one anyway.
    pub fn stall(&self) -> Option<String> {
        let (shared, now) = (&self.shared, self.shared.now());
        let lasted = Duration::from_millis(now.since_ms(shared.disk.stalled_since()?));
        if lasted <= self.limits.request_timeout && self.leader().is_some() {
            return None;
        }
        let state = if shared.disk.is_waiting(now) { "full" } else { "stalled" };
        Some(match shared.raft.disk_stalled.load(Ordering::Acquire) {
            // After a loss of quorum, an operator has to choose the member with the highest index.
            true => {
                format!("the disk is {state}: the WAL ends at raft index {}", shared.synced().index)
            }
            false => format!("the disk is {state}: the storage engine cannot write"),
        })
    }

    /// Whether this member is a follower that cannot serve because its disk is stalled.
    pub fn is_fenced(&self) -> bool {
        self.shared.is_fenced()
    }

    /// False while this member is fenced, or cut off from a quorum.
    pub fn is_serving(&self) -> bool {
        self.shared.is_serving()
    }

    /// How long this member has not been serving. `None` while it serves.
    pub fn not_serving_for(&self) -> Option<Duration> {
        let since = self.shared.not_serving_since()?;
        Some(self.uptime().saturating_sub(Duration::from_millis(since.0)))
    }

    /// How much longer a call that requires a leader may wait for one. Every leadership transfer
    /// leaves a short time without a leader, so calls may wait up to one election timeout after the
    /// leader was lost.
    pub fn leader_grace(&self) -> Duration {
        let grace_ms = self.limits.election.as_millis() as u64;
        let until = self.shared.leadership().lost_ms.map_or(0, |lost| lost + grace_ms);
        Duration::from_millis(until).saturating_sub(self.uptime())
    }

    /// The term of the raft node. The last applied entry may be of an earlier term.
    pub fn raft_term(&self) -> Term {
        self.shared.term()
    }

    /// The commit index.
    pub fn committed(&self) -> Index {
        Index(self.shared.raft.committed.load(Ordering::Acquire))
    }

    /// The number of other members that can be reached.
    pub fn reachable(&self) -> usize {
        self.shared.reachable.count()
    }
}

/// Time.
impl Member {
    /// When this member started.
    pub fn started(&self) -> Timestamp {
        self.shared.started()
    }

    pub fn uptime(&self) -> Duration {
        Duration::from_millis(self.shared.now().0)
    }

    /// The uptime at which the latest leader was elected; 0 before the first election.
    pub fn elected_after(&self) -> Duration {
        Duration::from_millis(self.shared.leadership().elected_ms.unwrap_or(0))
    }

    /// Returns wall-clock time, for v2 TTLs.
    pub fn moment(&self) -> Timestamp {
        self.shared.moment()
    }
}

/// The v2 API.
impl Member {
    /// Returns what the peers have reported about their support for v2 requests.
    pub fn v2_support(&self) -> V2Support {
        self.shared.v2_support()
    }

    /// Records whether member `id` has reported that it applies v2 requests.
    pub fn heard_v2(&self, id: MemberId, applies: bool) {
        self.shared.reachable.heard_v2(id, applies);
    }
}
