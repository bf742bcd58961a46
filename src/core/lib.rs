//! The pure core: no actor, socket, file, clock or randomness. Time and input come in, messages and
//! effects go out. So the same code runs under the actors and under a simulator.
//!
//! The core uses the generated protobuf messages, but none of the service traits. Log entries and
//! stored values are protobuf by definition, so a second set of types would only add conversions to
//! the hot path.

#![forbid(unsafe_code)]

pub mod admission;
pub mod alarm;
pub mod apply;
pub mod auth;
pub mod backup;
pub mod bbolt;
pub mod cluster;
pub mod command;
pub mod compare;
pub mod deep_txn;
pub mod etcd_changes;
pub mod event;
pub mod hash_check;
pub mod header;
pub mod invariants;
pub mod lease;
pub mod lenient;
pub mod limits;
pub mod meta;
pub mod mvcc;
pub mod policy;
pub mod raft;
pub mod repair;
pub mod request_summary;
pub mod revision_times;
pub mod snap;
pub mod space;
pub mod txn_outline;
pub mod types;
pub mod v2;
pub mod validate;
pub mod wal;
pub mod watch;
