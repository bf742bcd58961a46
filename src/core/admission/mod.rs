//! Admission control: what a request costs, how the memory budget is divided, and whose turn it is.
//!
//! All of it is decided before a request is proposed, so members with different settings still apply the same log.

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
