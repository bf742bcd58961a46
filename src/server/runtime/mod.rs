//! What the actors run on: their threads, background work, and the way a failure stops the member.

pub mod damage;
pub mod exit;
pub mod read_ahead;
pub mod spawn;
