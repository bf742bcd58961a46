//! Marks the end of a run of `cargo test`.
//!
//! Cargo has no hook for that, so `scripts/testing/run-program` prints the run's summary in place
//! of this crate's empty test binary.
