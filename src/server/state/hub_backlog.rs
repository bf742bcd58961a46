//! What the applier knows of the watch hub's mailbox. `actors/watch/backlog.rs` has the rules.

use std::sync::atomic::{AtomicBool, AtomicUsize};

#[derive(Default)]
pub struct Backlog {
    /// The bytes of changes in the mailbox. The applier adds them, and the hub subtracts them.
    pub(crate) bytes: AtomicUsize,
    /// Whether the hub has a watch stream. Only the hub writes this.
    pub(crate) has_streams: AtomicBool,
}
