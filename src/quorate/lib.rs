//! Quorate: a distributed, consistent key-value store that speaks etcd's protocols.
//!
//! # For other programs
//!
//! Other Rust programs may use these modules. The names and types of their public items are stable:
//!
//! - [`cli`] and [`daemon`]: run the binary's programs, or a member in your own process.
//! - [`config`]: etcd's flags, environment variables and configuration files.
//! - [`logging`]: etcd's log format, built on `tracing`.
//! - [`engines`]: the storage engines that are built in.
//!
//! The public items of `engine-api` and `engine-conformance` (for writing your own engine) and of
//! `quorate-proto` (etcd's messages) are stable too. `tests/compatibility/released` uses all of
//! them as an external program would.

pub mod cli;
mod completion;
pub mod daemon;
#[doc(hidden)]
pub mod local_cluster;
#[doc(hidden)]
pub mod signals;
mod unstable;

#[doc(inline)]
pub use engine_built_in as engines;
#[doc(inline)]
pub use quorate_config as config;
#[doc(inline)]
pub use quorate_telemetry::logging;
#[doc(hidden)]
pub use unstable::*;
