//! A member of a cluster: its actors, client API and peer network. The crate `quorate` runs it as a
//! process.
//!
//! A module imports only from lower layers: `runtime` ← `state` ← `actors` ← `member` ← `api` ←
//! `assembly`. docs/internals/code-map.md has the layers, and a map of the code. All of this crate
//! may change in any release.

pub mod access;
pub mod actors;
pub mod admission;
pub mod api;
pub mod assembly;
pub mod audit;
pub mod auth;
pub mod bootstrap;
pub mod member;
pub mod peer;
pub mod repair;
pub mod runtime;
pub mod scheduler;
pub mod socket;
pub mod state;
pub mod status;
pub mod tls;
