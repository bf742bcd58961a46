//! How a member holds the cluster version, which keeps the way back to etcd open.

use super::Config;

pub(super) const FLAG: &str = "hold-cluster-version";

/// What the settings say about the hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Hold {
    /// Nothing is set. The member holds only the version of an older etcd.
    Default,
    /// `--under-deployer` alone, which holds any version.
    Deployer,
    /// `--hold-cluster-version=true`, which holds any version.
    Asked,
    /// `--hold-cluster-version=false`.
    Ended,
}

impl Config {
    /// Returns how this member holds the cluster version.
    #[doc(hidden)]
    pub fn hold(&self) -> Hold {
        match (self.hold_cluster_version, self.is_hold_given) {
            (false, false) => Hold::Default,
            (false, true) => Hold::Ended,
            (true, false) if self.under_deployer => Hold::Deployer,
            (true, _) => Hold::Asked,
        }
    }
}
