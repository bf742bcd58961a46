//! Finds the members of a cluster that a machine is to join.
//!
//! | module | where the members are listed |
//! | --- | --- |
//! | [`v2`] | in a directory of another cluster's v2 API (`--discovery`) |
//! | [`v3`] | under a key prefix in another cluster (`--discovery-token`, `--discovery-endpoints`) |
//! | [`srv`] | in SRV records of a DNS domain (`--discovery-srv`) |
//!
//! With the first two, the members of a new cluster write their names and URLs into a registry and
//! wait until there are enough. [`Registry`] runs these steps, and [`roster`] interprets the
//! records. docs/internals/etcd/discovery.md describes the protocols.

#![forbid(unsafe_code)]

mod error;
mod registry;
mod retry;
pub mod roster;
pub mod srv;
pub mod v2;
pub mod v3;

pub use error::DiscoveryError;
pub use registry::{Location, Registry};
