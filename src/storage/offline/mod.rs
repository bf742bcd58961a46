//! Jobs on the data directory of a stopped member: [`check`], [`restore`] and [`convert`].
//!
//! The jobs are in a layer below the server, so that both a member and `quorate utl` can call them.
//! The caller supplies progress reporting and cancellation through a `Job`.
//!
//! A restore has no WAL syncs to delay, so it fills its engine at the full speed of the disk
//! (`Options::alone`), while other threads read the backup and compute its SHA-256.

pub mod backend;
pub mod check;
mod compare;
pub mod convert;
pub mod directory;
pub mod error;
pub mod job;
pub mod owner;
pub mod replayer;
pub mod restore;
