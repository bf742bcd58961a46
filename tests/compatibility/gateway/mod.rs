//! End-to-end tests of the JSON gateway: every path compared with etcd, streams, WebSocket, CORS
//! and host checks, and request limits.

mod auth;
pub mod http;
mod limits;
mod rules;
mod socket;
mod streams;
mod transcript;
