//! What a member knows about itself and its cluster. Its actors publish all of this, so no answer here waits for them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arc_swap::Guard;

use super::{Member, RequestLimits};
use crate::actors::peer_messages::V2Support;
use crate::actors::shared::{PublishedState, RevisionPin};
use crate::core::membership::Version;
use crate::core::repair::lineage::Claim;
use crate::core::types::{ClusterId, Index, MemberId, Term};
use crate::core::v2::Timestamp;
use crate::metrics::Metrics;
use crate::scheduler::Scheduler;
use crate::spans::Tracer;

/// The member and its settings.
impl Member {
    /// The revision at the start, if this member has started as one of several founders.
    pub fn founding_revision(&self) -> Option<i64> {
        self.shared.founding_revision
    }

    /// What this member tells its peers about its lineage.
    pub fn claim(&self) -> Claim {
        self.shared.claim()
    }

    /// This member's ID.
    pub fn id(&self) -> MemberId {
        self.shared.member_id
    }

    /// The ID of the cluster.
    pub fn cluster_id(&self) -> ClusterId {
        self.shared.cluster_id
    }

    /// Whether another member is known to run etcd.
    pub fn has_etcd_peer(&self) -> bool {
        let runs_etcd = |id| self.shared.reachable.runs_etcd(MemberId(id));
        self.published().members.members().any(|member| runs_etcd(member.id))
    }

    /// The limits that a client meets.
    pub fn limits(&self) -> &RequestLimits {
        &self.limits
    }

    /// The metrics that this member's calls are counted in.
    pub fn metrics(&self) -> &'static Metrics {
        self.metrics
    }

    /// The queues for memory and reader threads.
    pub fn scheduler(&self) -> &Arc<Scheduler> {
        &self.shared.scheduler
    }

    /// The tracer of calls. `None` unless calls are traced.
    pub fn tracer(&self) -> Option<&Tracer> {
        self.shared.tracer.as_ref()
    }
}

/// The replicated state.
impl Member {
    /// The state after the last applied batch, for a short look. [`Member::now`] answers a state that may be kept.
    pub fn published(&self) -> Guard<Arc<PublishedState>> {
        self.shared.published.load()
    }

    /// The state after the last applied batch.
    pub fn now(&self) -> Arc<PublishedState> {
        self.shared.published.load_full()
    }

    /// Delays the removal of all revisions that a state loaded after this call can read.
    pub fn pin_revisions(&self) -> RevisionPin {
        self.shared.pins.pin()
    }

    /// The oldest release whose servers can take over this member's data.
    pub fn storage_version(&self) -> Option<Version> {
        self.shared.storage_version()
    }
}

/// Raft, as far as this member knows.
impl Member {
    /// The leader.
    pub fn leader(&self) -> Option<MemberId> {
        self.shared.leader()
    }

    /// Whether this member leads. Another member may lead by now: [`Member::leads`] makes sure.
    pub fn is_leading(&self) -> bool {
        self.shared.is_leading()
    }

    /// Waits for a leader that `fits`, where 0 stands for no leader.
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

    /// Whether this member is a follower whose disk does not answer. Such a member applies no changes.
    pub fn is_fenced(&self) -> bool {
        self.shared.is_fenced()
    }

    /// The term of the raft node. The last applied entry may be of an earlier term.
    pub fn raft_term(&self) -> Term {
        self.shared.term()
    }

    /// The last committed entry.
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

    /// The time since the start of this member.
    pub fn uptime(&self) -> Duration {
        Duration::from_millis(self.shared.now().0)
    }

    /// The time from the start of this member to the last election of a leader; 0 before the first.
    pub fn elected_after(&self) -> Duration {
        Duration::from_millis(self.shared.leadership().elected_ms.unwrap_or(0))
    }

    /// The time for the deadlines of the v2 API.
    pub fn moment(&self) -> Timestamp {
        self.shared.moment()
    }
}

/// The v2 API.
impl Member {
    /// The answers of the other members about requests of the v2 API.
    pub fn v2_support(&self) -> V2Support {
        self.shared.v2_support()
    }

    /// Notes whether member `id` applies requests of the v2 API, as it has just said.
    pub fn heard_v2(&self, id: MemberId, applies: bool) {
        self.shared.reachable.heard_v2(id, applies);
    }
}
