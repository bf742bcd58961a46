//! Plain HTTP on the client, peer and metrics ports.

pub mod discovery;
#[cfg(test)]
mod fake;
mod health;
pub mod member;
pub mod pages;
pub mod pprof;
pub mod profile;
pub mod response;
pub mod rules;
pub mod v2;
