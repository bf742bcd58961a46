//! Tests failpoint crashes and hung disks under client load, checking every response.
//!
//! `CRASH_ROUNDS` is the number of crashes in a cluster (default 3). Every failpoint is used once
//! before any is repeated, and `CRASH_SEED` chooses them. The tests need failpoints, which a
//! release build has only with the feature `failpoints`.

#![cfg(any(debug_assertions, feature = "failpoints"))]

mod ahead;
mod compaction;
mod disk;
mod points;
mod v2;
