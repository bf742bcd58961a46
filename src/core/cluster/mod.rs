//! The members of a cluster and the versions that they agree on, with the rules for changing both.

pub mod cluster_version;
pub mod downgrade;
pub mod membership;
pub mod reconfig;
pub mod storage_version;
