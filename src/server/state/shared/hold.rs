//! Determines whether etcd may still have to read what this cluster writes.

use quorate_core::cluster::cluster_version;
use quorate_core::cluster::membership::{Version, server_version};
use quorate_core::types::MemberId;

use super::Shared;

impl Shared {
    /// Returns the server version that this member reports for deciding the cluster version.
    pub fn reported_version(&self, own: Version) -> Version {
        if !self.holds_version {
            return own;
        }
        let now = self.published.load();
        let caught_up =
            now.members.get(self.member_id).is_some() && now.applied >= self.committed_at_start;
        cluster_version::held(now.members.cluster_version, caught_up, own)
    }

    /// Whether this member, or a peer as far as it knows, runs with `--hold-cluster-version`.
    pub fn is_version_held(&self) -> bool {
        let holds = |id| self.reachable.holds_version(MemberId(id));
        self.holds_version || self.published.load().members.members().any(|it| holds(it.id))
    }

    /// Whether a member runs etcd, or may do so again. An older cluster version shows this even
    /// while the etcd member, or the member that holds the version back, is down.
    pub fn needs_etcd_compat(&self) -> bool {
        let members = &self.published.load().members;
        cluster_version::is_older(members.cluster_version, server_version())
            || members.members().any(|member| self.reachable.runs_etcd(MemberId(member.id)))
            || self.is_version_held()
    }
}
