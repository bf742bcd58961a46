//! Members that crash at their failpoints, and disks that hang, while clients work. Every answer is checked.
//!
//! `CRASH_ROUNDS` is the number of crashes in a cluster (default 3); each failpoint comes once before any comes again.
//! `CRASH_SEED` chooses the failpoints. The tests need failpoints, which a release build has only with the feature
//! `failpoints`.

#![cfg(any(debug_assertions, feature = "failpoints"))]

mod ahead;
mod compaction;
mod disk;
mod points;
mod v2;
