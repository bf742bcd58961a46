//! Tells whether etcd may still read what this cluster writes.

use quorate_core::cluster::cluster_version;
use quorate_core::cluster::membership::{Version, server_version};
use quorate_core::types::MemberId;

use super::Shared;

impl Shared {
    /// Returns the server version that counts for this member when the cluster version is decided.
    pub fn reported_version(&self, own: Version) -> Version {
        if !self.holds_version {
            return own;
        }
        let now = self.published.load();
        let caught_up =
            now.members.get(self.member_id).is_some() && now.applied >= self.committed_at_start;
        cluster_version::held(now.members.cluster_version, caught_up, own)
    }

    /// Whether this member holds the cluster version, or knows a peer that does.
    pub fn is_version_held(&self) -> bool {
        let holds = |id| self.reachable.holds_version(MemberId(id));
        self.holds_version || self.published.load().members.members().any(|it| holds(it.id))
    }

    /// Whether an etcd is a member, or may become one again. An older cluster version shows this
    /// even while the etcd, or the member that holds the version, is down.
    pub fn must_suit_etcd(&self) -> bool {
        let members = &self.published.load().members;
        cluster_version::is_older(members.cluster_version, server_version())
            || members.members().any(|member| self.reachable.runs_etcd(MemberId(member.id)))
            || self.is_version_held()
    }
}
