//! Determines whether etcd may still have to read what this cluster writes.

use std::sync::atomic::Ordering;

use quorate_config::Hold;
use quorate_core::cluster::cluster_version;
use quorate_core::cluster::membership::{Version, server_version};
use quorate_core::types::MemberId;

use super::{PublishedState, Shared};

impl Shared {
    /// Returns the server version that this member reports for deciding the cluster version.
    pub fn reported_version(&self, own: Version) -> Version {
        let now = self.published.load();
        match self.hold {
            Hold::Ended => own,
            Hold::Default => self.held_by_default(&now, own).unwrap_or(own),
            Hold::Deployer | Hold::Asked => {
                cluster_version::held(now.members.cluster_version, self.has_caught_up(&now), own)
            }
        }
    }

    fn has_caught_up(&self, now: &PublishedState) -> bool {
        now.members.get(self.member_id).is_some() && now.applied >= self.committed_at_start
    }

    /// Returns the version of the older etcd that the cluster comes from.
    ///
    /// A cluster that this member has served at its own version does not come from an older etcd,
    /// even after a downgrade has lowered it. So `downgrade cancel` raises the version, as in etcd.
    fn held_by_default(&self, now: &PublishedState, own: Version) -> Option<Version> {
        // A member that joins passes through the cluster's former versions.
        now.members.get(self.member_id)?;
        let (decided, target) = (now.members.cluster_version, now.members.downgrade);
        if self.has_caught_up(now) && cluster_version::has_reached(decided, target, own) {
            self.has_reached_own_version.store(true, Ordering::Relaxed);
        }
        let is_free = target.is_some() || self.has_reached_own_version.load(Ordering::Relaxed);
        decided.filter(|_| !is_free && cluster_version::is_older(decided, own))
    }

    /// Whether this member holds the cluster version at the moment.
    pub fn holds_version(&self) -> bool {
        match self.hold {
            Hold::Ended => false,
            Hold::Default => {
                self.held_by_default(&self.published.load(), server_version()).is_some()
            }
            Hold::Deployer | Hold::Asked => true,
        }
    }

    /// Whether the cluster version is kept from rising. Peers do not announce a hold by default,
    /// but the older version shows it.
    pub fn is_version_held(&self) -> bool {
        let members = &self.published.load().members;
        let is_older = cluster_version::is_older(members.cluster_version, server_version());
        (is_older && members.downgrade.is_none())
            || matches!(self.hold, Hold::Deployer | Hold::Asked)
            || self.has_holding_peer()
    }

    /// Whether the operator has set the hold on this member. A peer's hold does not count, because
    /// a deployer's default is announced like the flag.
    pub fn is_hold_asked(&self) -> bool {
        self.hold == Hold::Asked
    }

    fn has_holding_peer(&self) -> bool {
        let holds = |id| self.reachable.holds_version(MemberId(id));
        self.published.load().members.members().any(|member| holds(member.id))
    }

    /// Whether a member is known to run etcd.
    pub fn has_etcd_member(&self) -> bool {
        let runs_etcd = |id| self.reachable.runs_etcd(MemberId(id));
        self.published.load().members.members().any(|member| runs_etcd(member.id))
    }

    /// Whether a member runs etcd, or may do so again. An older cluster version shows this even
    /// while the etcd member, or the member that holds the version back, is down.
    pub fn needs_etcd_compat(&self) -> bool {
        cluster_version::is_older(self.published.load().members.cluster_version, server_version())
            || self.has_etcd_member()
            || self.is_version_held()
    }
}
