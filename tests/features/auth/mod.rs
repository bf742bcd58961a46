//! End-to-end tests of authentication: who may call what, how long tokens live, and whether all
//! members of a cluster agree.
//!
//! The expected responses are those of the etcd release that Quorate tracks, and the tests run
//! against that release too. `QUORATE_TEST_PROGRAM=etcd` runs everything against etcd alone, which
//! validates the tests themselves.

mod access;
mod advisories;
mod burst;
mod call;
pub mod cluster;
mod etcdctl;
mod jwt;
mod streams;
mod tokens;
mod waiters;
