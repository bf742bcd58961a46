//! The networking that members, proxies and clients share: TLS, DNS, and the settings and adapters
//! around hyper.

pub mod connection_guard;
pub mod dns;
pub mod drain_body;
pub mod grpc_timeout;
pub mod happy_eyeballs;
pub mod http2_authority;
mod http2_frames;
pub mod http2_limits;
pub mod receive_window;
pub mod sites;
pub mod status_client;
pub mod tcp_listener;
pub mod tls;
pub mod write_coalescing;
