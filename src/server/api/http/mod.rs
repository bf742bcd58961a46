//! Plain HTTP on the client, peer and metrics ports.

pub mod audit;
mod health;
pub mod page_source;
pub mod pages;
pub mod pprof;
pub mod response;
pub mod rules;
#[cfg(test)]
pub(super) mod test_support;

pub(super) use self::health::AwaitsQuorum;
