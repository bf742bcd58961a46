//! Quorate: a distributed, consistent key-value store that speaks etcd's protocols.
//!
//! # For other programs
//!
//! Other Rust programs may use these modules. The changelog has the steps if an item
//! changes:
//!
//! - [`main`]: the whole program, for a `main` that has added an engine.
//! - [`cli`] and [`daemon`]: run the binary's programs, or a member in your own process.
//! - [`config`]: etcd's flags, environment variables and configuration files.
//! - [`logging`]: etcd's log format, built on `tracing`.
//! - [`engines`]: the storage engines that are built in, and [`engines::add`] for your own.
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

/// Runs the program `quorate` with the arguments of this process.
///
/// # Safety
/// Call this before any thread starts or any file is opened, as for [`daemon::enable_reexec`].
pub unsafe fn main() -> std::process::ExitCode {
    // SAFETY: the caller promises the same.
    unsafe { daemon::enable_reexec() };
    let args = Vec::from_iter(std::env::args_os());
    cli::run_ctl(&args).unwrap_or_else(|| cli::run_raw(&args, daemon::run))
}
