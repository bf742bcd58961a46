//! Reads, copies and creates the data directories of stopped members.

pub mod consistency;
pub mod copy;
pub mod source;
pub mod target;
