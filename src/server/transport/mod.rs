//! Sockets and encodings: how clients, peers and scrapers reach the actors.

pub mod access;
mod aside;
pub mod budget;
pub mod gateway;
pub mod grpc;
pub mod held;
pub mod http;
pub mod identity;
pub mod listener;
pub mod member;
pub mod peer;
pub mod san;
pub mod socket;
pub mod status;
pub mod tls;
pub mod token;
