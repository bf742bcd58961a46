//! Continuous backup (docs/backup.md): committed entries and snapshots in an object store, and their replay.
//!
//! | module | does |
//! | --- | --- |
//! | [`store`] | reaches S3, Azure or a directory |
//! | [`frame`], [`payload`], [`keys`] | the bytes of objects, and their encryption |
//! | [`catalog`] | finds out what a store holds |
//! | `check` | checks what a restore of the newest state reads |
//! | [`ship`] | writes histories, inside a member |
//! | [`read`] | replays, verifies and restores them |
//! | [`time`] | reads and prints moments |
//!
//! The policies are pure, and lie in `quorate_core::backup`.
//!
//! **Invariant**: objects are created, never changed. A segment is named by its first entry and written by a
//! conditional put. So of all who continue a history from one head, one wins, whatever each believes about who leads.
//!
//! Applied entries are shipped from memory, not from WAL files. So the store never holds up a purge
//! or fills the disk, and each entry carries its revision, its time and a digest of its changes.
//! The price: an outage beyond the backlog is a gap. A gap begins a new history, so that replay,
//! merges and retention know only unbroken chains.
//!
//! A restore replays with the members' own state machine. So every later release has to apply old
//! entries alike, as it does for old WALs.

#![forbid(unsafe_code)]

pub mod catalog;
mod check;
pub mod error;
pub mod frame;
pub mod keys;
pub mod payload;
pub mod read;
pub mod ship;
pub mod store;
pub mod time;
