//! The client API: the listener, gRPC, the JSON gateway, the v2 API, the HTTP pages and the
//! console.

pub mod console;
pub mod gateway;
pub mod grpc;
pub mod http;
pub mod listener;
pub mod standby;
pub mod v2;
