//! Continuous backup (docs/backup.md): committed entries and snapshots in an object store, and their replay.
//!
//! | module | does |
//! | --- | --- |
//! | [`store`] | reaches S3 or a directory |
//! | [`frame`], [`payload`], [`keys`] | the bytes of objects, and their encryption |
//! | [`catalog`] | finds out what a store holds |
//! | [`ship`] | writes histories, inside a member |
//! | [`read`] | replays, verifies and restores them |
//! | [`time`] | reads and prints moments |
//!
//! The policies are pure, and lie in `quorate_core::backup`.
//!
//! **Invariant**: objects are created, never changed. A segment is named by its first entry and written by a
//! conditional put. So of all who continue a history from one head, one wins, whatever each believes about who leads.

pub mod catalog;
pub mod error;
pub mod frame;
pub mod keys;
pub mod payload;
pub mod read;
pub mod ship;
pub mod store;
pub mod time;
