//! End-to-end tests of the v2 API: comparisons with etcd 3.4, real v2 clients, and existing data
//! directories.

mod clients;
mod cluster;
mod connections;
mod directory;
mod downgrade;
mod lockstep;
pub(crate) mod member;
mod mixed;
mod watches;
