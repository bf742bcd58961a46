//! The JSON gateway as its clients see it: every path, with the same requests to etcd, streams, WebSocket, browsers'
//! rules, and requests beyond the limits.

mod auth;
pub mod http;
mod limits;
mod rules;
mod socket;
mod streams;
mod transcript;
