//! The client API: the listener, gRPC, the JSON gateway, the v2 API and the HTTP pages.

pub mod gateway;
pub mod grpc;
pub mod http;
pub mod listener;
mod poll_if_woken;
pub mod standby;
pub mod v2;
