//! The state of a member that no single actor owns. [`shared`] lists each part with its reason.

pub mod hub_backlog;
pub mod limiter;
pub mod liveness;
pub mod proof;
pub mod replication_stats;
pub mod shared;
pub mod value_cache;
