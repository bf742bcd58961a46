//! Admission control: what a request costs, how the memory budget is divided, and whose turn it is.
//!
//! All of it is decided before a request is proposed, so members with different settings still apply the same log.

mod cost;
mod fair_queue;
mod memory_plan;
pub mod top;

pub use cost::{Cost, Lane, write_cost};
pub use fair_queue::{FairQueue, Flow, Grant, Ticket};
pub use memory_plan::MemoryPlan;
