//! Jobs on the data directory of a member that does not run: [`check`], [`restore`] and [`convert`].
//!
//! They lie below the server, so that a member can call them as well as `quorate utl`. Progress and
//! interrupts come from the caller, as a `Job`.
//!
//! A restore has no WAL to hold up. So it fills its engine at the full speed of the disk
//! (`Options::alone`), while other threads read the backup and compute its SHA-256.

pub mod backend;
pub mod check;
mod compare;
pub mod convert;
pub mod directory;
pub mod error;
pub mod job;
pub mod owner;
pub mod restore;
