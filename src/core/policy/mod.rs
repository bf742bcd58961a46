//! Policies that decide when a member commits, syncs, throttles, snapshots, compacts, defragments
//! and scrubs.

pub mod autocompact;
pub mod batch_rule;
pub mod durability;
pub mod scrub;
pub mod snapshot_rule;
pub mod write_throttle;
