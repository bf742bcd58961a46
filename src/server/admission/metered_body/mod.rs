//! HTTP body wrappers that charge requests and unsent responses to their connection's account.

mod request;
mod response;

pub use self::request::{MeteredRequest, PREFIX, header_bytes};
pub use self::response::{ChargedChunk, MeteredResponse, Reserved, ResponseCharge, Timed};
