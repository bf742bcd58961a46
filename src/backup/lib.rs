//! Continuous backup (docs/backup.md): committed entries and snapshots in an object store, and
//! their replay.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`store`] | accesses S3, Azure or a directory |
//! | [`frame`], [`payload`], [`keys`] | encode and encrypt objects |
//! | [`catalog`] | lists what a store holds |
//! | [`records`] | reads and writes the records, which begin and close histories |
//! | `check` | checks the objects that a restore of the newest state needs |
//! | [`ship`] | uploads histories from a running member |
//! | [`read`] | replays, verifies and restores histories |
//! | [`time`] | parses and formats times |
//!
//! The policies are pure functions in `quorate_core::backup`.
//!
//! **Invariant**: objects are immutable. A segment is named after its first entry and written with
//! a conditional put. So if several members continue a history from the same head, exactly one
//! succeeds, whoever they believe the leader to be.
//!
//! Applied entries are shipped from memory, not from WAL files. So a slow store never delays a WAL
//! purge or fills the disk, and each entry carries its revision, its time and a digest of its
//! changes. In return, an outage that overflows the in-memory backlog leaves a gap. A gap starts a
//! new history, so replay, merges and retention only deal with contiguous logs.
//!
//! A restore replays entries with the state machine that members use. So every later release must
//! apply old entries identically, as it must for old WALs.

#![forbid(unsafe_code)]

pub mod catalog;
mod check;
pub mod error;
pub mod frame;
pub mod keys;
pub mod payload;
pub mod read;
pub mod records;
pub mod ship;
pub mod store;
pub mod time;
