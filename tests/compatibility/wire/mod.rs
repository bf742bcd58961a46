//! Compares Quorate's wire behaviour with a real etcd's by sending both the same calls. The etcd is
//! the release that Quorate tracks, if `scripts/peers` has built it.
//!
//! Each test starts its own members, on free ports and in its own directory.

mod downgrade;
mod etcdctl;
mod grpc;
mod hash;
mod lock;
mod probes;
mod ranges;
mod snapshot;
