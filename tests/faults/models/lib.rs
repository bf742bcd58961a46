//! Models of the protocols in which Quorate departs from plain raft. `stateright` visits every
//! state within a model's bounds. docs/guarantees.md has the bounds and the counts of states.
//!
//! Each model calls the decisions of `quorate_core`, and has a switch for each of its rules. Its
//! tests show that no property is violated with all rules on, and that one is with any rule off.
//! The ignored tests have the large bounds, and `scripts/check-models` runs them.

pub mod backup;
pub mod check;
pub mod founding;
pub mod lease;
pub mod lock;
pub mod log;
pub mod rollback;
