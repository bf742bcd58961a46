//! The gRPC services, one file or folder each, and the code that they share:
//!
//! - `call.rs` wraps every handler with metrics, authorization, the deadline and auditing.
//!   `limited.rs` adds the client blocks and rate limits of docs/limits.md.
//! - `unary.rs` is the fast path for frequent unary calls, which bypasses tonic.
//!   `request_stream.rs` and `response_body.rs` bypass tonic for watches and keep-alives.
//! - `tonic_routes.rs` serves all other calls through tonic.
//! - `request_buffer.rs` reads ahead on request streams. `response_stream.rs` records the metrics
//!   of response streams, and ends them early when necessary.
//! - `applied_response.rs` fills in the response headers of writes, and `read/` runs reads.
//!
//! These terms come from admission control (docs/admission.md):
//!
//! - A *flow* is a pair of a user and a connection. Queues serve flows fairly.
//! - A *lane* is a queue of reads that wait for a reader thread, or of writes. Small and bulk work
//!   have separate lanes.
//! - A *charge* counts bytes against the memory *account* of one connection.
//! - A *reservation* takes bytes from a memory pool that all clients share.

pub mod admin;
mod applied_response;
mod audit;
pub mod auth;
mod call;
pub mod clients;
pub mod cluster;
mod concurrency;
pub mod deadline;
pub mod election;
mod exempt;
mod failover;
pub mod health;
pub mod inspect;
pub mod kv;
pub mod lease;
mod limited;
pub mod limits;
pub mod lock;
pub mod maintenance;
pub mod monitor;
mod oversized;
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
mod watch_login;

pub use self::call::{ChargedResponse, InternalCall, RequestContext};
pub use self::failover::CLIENT_VERSION;
pub use self::oversized::OversizedTxn;
pub use self::request_buffer::RequestBuffer;
pub use self::response_stream::Responses;
pub use self::tonic_routes::TonicRoutes;
