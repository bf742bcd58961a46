//! Authentication: finds the user behind a password, a token or a client certificate.
//!
//! A login compares a bcrypt hash on a thread for passwords. It then goes through the raft log, so
//! every member learns the token.

pub mod identity;
pub(crate) mod password_cache;
mod password_queue;
pub(crate) mod passwords;
pub mod token;
