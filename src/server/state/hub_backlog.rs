//! The counter that bounds the watch hub's mailbox. `actors/watch/backlog.rs` enforces the bound.

use std::sync::atomic::AtomicUsize;

/// The bytes of changes in the hub's mailbox. The applier adds them, and the hub subtracts them.
#[derive(Default)]
pub struct Backlog(pub(crate) AtomicUsize);
