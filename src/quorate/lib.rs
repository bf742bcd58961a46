//! Quorate: a distributed, consistent key-value store that speaks etcd's protocols.
//!
//! # For other programs
//!
//! Other Rust programs may use these modules. The changelog has the steps if an item
//! changes:
//!
//! - [`cli`] and [`daemon`]: run the binary's programs, or a member in your own process.
//! - [`config`]: etcd's flags, environment variables and configuration files.
//! - [`logging`]: etcd's log format, built on `tracing`.
//! - [`engines`]: the storage engines that are built in.
//!
//! `engine-api` and `engine-conformance` are for writing an engine, and `quorate-proto` has etcd's
//! messages.

pub mod cli;
mod completion;
#[doc(hidden)]
pub mod config_command;
pub mod daemon;
#[doc(hidden)]
pub mod local_cluster;
#[doc(hidden)]
pub mod signals;

#[doc(inline)]
pub use engine_built_in as engines;
#[doc(inline)]
pub use quorate_config as config;
#[doc(inline)]
pub use quorate_telemetry::logging;
