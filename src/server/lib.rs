//! A member of a cluster: its files, actors and services. The crate `quorate` runs it as a process.
//!
//! A module imports only from lower layers: `core` (pure) ← `storage` ← `actors` ← `transport` ← `assembly`.
//! ARCHITECTURE.md has the layers, and a map of the code. All but [`logging`] may change in any release.

pub mod actors;
pub mod assembly;
pub mod bootstrap;
pub mod logging;
pub mod metrics;
pub mod spans;
pub mod storage;
pub mod transport;

pub use engine_built_in as engines;
pub use quorate_config as config;
pub use quorate_core as core;
