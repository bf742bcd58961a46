//! Authentication from outside: who may call what, how long tokens live, and whether all members of a cluster agree.
//!
//! The expected answers are those of the release that Quorate follows, and this release is asked too.
//! `QUORATE_TEST_PROGRAM=etcd` runs everything against etcd alone, which checks the tests themselves.

mod access;
mod advisories;
mod call;
mod cluster;
mod etcdctl;
mod jwt;
mod tokens;
