//! Sockets and encodings: how clients, peers and scrapers reach the actors.

pub mod access;
pub mod gateway;
pub mod grpc;
pub mod http;
pub mod identity;
pub mod listener;
pub mod member;
pub mod memory_budget;
pub mod metered_body;
pub mod peer;
mod poll_on_wake;
pub mod san;
pub mod socket;
pub mod status;
pub mod tls;
pub mod token;
