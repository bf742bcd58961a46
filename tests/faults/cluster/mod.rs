//! Clusters under faults: acknowledged writes are kept, answers are true, and the cluster continues.
//!
//! `QUORATE_TEST_PROGRAM=etcd` runs the same against etcd.

mod auto_promote;
mod compare;
pub mod corrupt;
mod crash;
mod disk;
mod downgrade;
mod engines;
mod etcdctl;
mod failover;
mod leases;
mod links;
mod lock;
mod log_lines;
mod lost_state;
mod measured;
mod members;
mod metrics;
mod mixed;
mod procedures;
mod refuse;
mod snapshot;
mod space;
pub mod takeover;
