//! Quorate: a distributed, consistent key-value store that speaks etcd's protocols.
//!
//! # For other programs
//!
//! A Rust program may use these modules. Their public items keep their names and types:
//!
//! - [`cli`] and [`daemon`]: the programs of the binary, and a member in a process.
//! - [`config`]: etcd's flags, variables and files.
//! - [`logging`]: etcd's log lines, over `tracing`.
//! - [`engines`]: the storage engines that are built in.
//!
//! The crates `engine-api` and `engine-conformance`, for an engine of your own, and `quorate-proto`, etcd's messages,
//! keep their public items too. `tests/compatibility/released` uses all of them as another program would.

pub mod cli;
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
