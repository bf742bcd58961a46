//! Tests clusters under faults: acknowledged writes are kept, responses are correct, and the
//! cluster keeps serving.
//!
//! `QUORATE_TEST_PROGRAM=etcd` runs the same tests against etcd.

mod auto_promote;
mod compare;
pub mod corrupt;
mod crash;
mod downgrade;
mod engines;
mod etcdctl;
mod failover;
mod late_answers;
mod leases;
mod links;
mod lock;
mod log_lines;
mod lost_state;
mod members;
mod metrics;
mod mixed;
mod outages;
mod procedures;
mod refuse;
mod snapshot;
mod space;
mod survivor;
pub mod takeover;
mod torn_append;
mod transfer;
