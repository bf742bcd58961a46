//! Marks the end of a run of `cargo test`.
//!
//! Cargo has no hook there. So `scripts/testing/run-program` prints the summary of the run in place of
//! this crate's empty test program.
