//! Bodies between a connection and its services. Requests and unsent responses are charged to the connection's account.

mod request;
mod response;

pub use self::request::{MeteredRequest, PREFIX, header_bytes};
pub use self::response::{ChargedChunk, MeteredResponse, Reserved, ResponseCharge};
