//! Data directories of members that do not run: read, copied and made.

pub mod consistency;
pub mod copy;
pub mod source;
pub mod target;
