//! The limits that keep clients from exhausting a member.

pub mod memory_budget;
pub mod metered_body;
