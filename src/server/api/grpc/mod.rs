//! The gRPC services, a file for each.
//!
//! `call.rs` has the steps that all calls share, `response_stream.rs` the same for streams of responses, `applied_response.rs` the
//! responses that the state machine makes. `unary.rs` answers the most frequent calls without tonic's streams.
//! `request_stream.rs` and `response_body.rs` do the same for watches and keep-alives. `tonic_routes.rs` has all other calls.
//! `request_buffer.rs` reads the requests of streams ahead, and `read/` schedules reads and encodes their replies.

pub mod admin;
mod applied_response;
mod audit;
pub mod auth;
mod call;
pub mod cluster;
mod concurrency;
pub mod deadline;
pub mod election;
pub mod health;
pub mod inspect;
pub mod kv;
pub mod lease;
pub mod lock;
pub mod maintenance;
mod range_stream;
pub mod read;
mod request_buffer;
pub mod request_message;
pub mod request_stream;
mod response_body;
mod response_stream;
mod slow_log;
mod snapshot;
pub mod times;
mod tonic_routes;
mod traced;
pub mod unary;
pub mod watch;

pub use self::call::{ChargedResponse, InternalCall, RequestContext};
pub use self::request_buffer::RequestBuffer;
pub use self::response_stream::Responses;
pub use self::tonic_routes::TonicRoutes;
