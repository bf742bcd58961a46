//! Plain HTTP on the client, peer and metrics ports.

pub mod discovery;
mod health;
pub mod member;
pub mod pages;
pub mod pprof;
pub mod profile;
pub mod response;
pub mod rules;
#[cfg(test)]
mod test_support;
pub mod v2;
