//! The running server as clients see it: the same calls to it and to a real etcd. That etcd is the release that Quorate
//! follows, if `scripts/peers` has built it.
//!
//! Each test starts members of its own, on free ports, in a directory of its own.

mod downgrade;
mod etcdctl;
mod grpc;
mod hash;
mod lock;
mod probes;
mod snapshot;
