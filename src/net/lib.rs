//! The networking that members, proxies and clients share: TLS, DNS, and the settings and adapters around hyper.

pub mod connection_guard;
pub mod dns;
pub mod drain;
pub mod grpc_timeout;
pub mod hosts;
pub mod http2_authority;
pub mod http2_limits;
pub mod tls;
pub mod write_coalescing;
