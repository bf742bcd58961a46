//! Runs members as processes. Each member of a test, Quorate or etcd, alone or in a cluster, is
//! started from a [`Setup`].

mod binary;
mod client;
mod daemon;
mod files;
mod http;
mod setup;
pub mod usage;

pub use binary::{binary, is_given, use_debug_build};
pub use client::{Client, revision};
pub use daemon::Daemon;
pub use files::{copy_dir, files, snapshot_files};
pub use http::{Http, http, http_with, try_http};
pub use launcher::{TIMEOUT, wait_for};
pub use setup::{Setup, heed_signals, limit_file_bytes, may_run_as};

/// A runtime for a test's clients.
pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}
