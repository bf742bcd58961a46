//! The gRPC services, a file for each.
//!
//! `call.rs` has the steps that all calls share, `stream.rs` the same for streams of responses, `reply.rs` the
//! responses that the state machine makes. `direct.rs` answers the most frequent calls without tonic's streams.
//! `requests.rs` and `feed.rs` do the same for watches and keep-alives. `library.rs` has all other calls.

mod apart;
pub mod auth;
mod call;
mod chunks;
pub mod cluster;
mod concurrency;
pub mod deadline;
pub mod direct;
pub mod election;
mod feed;
pub mod health;
pub mod kv;
pub mod lease;
mod library;
pub mod lock;
pub mod maintenance;
mod read_ahead;
mod reply;
pub mod requests;
mod slow;
mod snapshot;
mod stream;
mod traced;
pub mod watch;

pub use self::call::{InternalCall, RequestContext};
pub use self::library::TonicRoutes;
pub use self::read_ahead::ReadAhead;
pub use self::stream::Responses;
