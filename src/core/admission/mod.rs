//! Admission control: what a request costs, how the memory budget is divided, and which request
//! runs next.
//!
//! Admission is decided before a request is proposed, so members with different settings still
//! apply the same log.
//!
//! Small and bulk work have separate lanes, each with its own reader threads and window of
//! proposals. Bulk reads run in slices of 256 KiB. A large JSON watch response is encoded in the
//! bulk lane and buffered in full until it is sent; HTTP/1 and WebSocket copy it once more.

mod connection_limits;
mod cost;
mod fair_queue;
mod memory_plan;
mod stall;
pub mod top;

pub use connection_limits::{ConnectionLimits, HELD_LITTLE, Held};
pub use cost::{Cost, Lane};
pub use fair_queue::{FairQueue, Flow, Grant, Ticket};
pub use memory_plan::MemoryPlan;
pub use stall::{Pace, Sample, StallDetector, Wait};
