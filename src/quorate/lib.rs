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
//!
//! # Inside
//!
//! All other modules are parts of the server. They are public for its tests and its simulator, and may change in any
//! release. A module imports only from lower layers: `core` (pure) ← `actors` ← `member` ← `api` ← the daemon.
//! ARCHITECTURE.md has the layers, and a map of the code.

pub mod cli;
pub mod daemon;
pub mod local_cluster;
pub mod signals;

pub use engine_built_in as engines;
pub use quorate_bench as bench;
pub use quorate_config as config;
pub use quorate_core as core;
pub use quorate_ctl as ctl;
pub use quorate_proxy as proxy;
pub use quorate_rehearse as rehearse;
pub use quorate_server::{
    access, actors, admission, api, assembly, audit, auth, backup, bootstrap, fatal, logging,
    member, metrics, peer, repair, scheduler, socket, spans, status, storage, tls,
};
pub use quorate_utl as utl;
