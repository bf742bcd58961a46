//! Checks that what the manual of a release has named still works. A name may leave these lists
//! only with an upgrade step in the changelog.
//!
//! `binary.rs` has the commands, routes, metrics and JSON output, and `console.rs` the console's
//! API. `data.rs` opens what releases have written, and `record.rs` extends the lists. They start
//! members, so they are modules of `tests/server.rs`.

mod protocol;
mod settings;
