//! Leases: the table that every member has, and the deadlines that only the leader tracks.
//!
//! [`LeaseTable`] is replicated state. It changes only through applied log entries and holds no
//! timestamps. It is equal on all members at the same applied index, except for the minimum TTL,
//! which each member derives from its own election timeout, as etcd does.
//!
//! [`Lessor`] belongs to the leader alone. It keeps the deadlines, which never enter the raft log.
//! When a lease expires, the lessor proposes a revoke. The lease ends when this revoke is applied
//! to the table. [`Unseen`] keeps the revoke from hitting a later lease with the same ID.

mod lessor;
mod revoke_window;
mod table;
#[cfg(test)]
mod tests;
mod unseen;

pub use lessor::{
    CHECKPOINT_BATCH, CHECKPOINT_INTERVAL_MS, EXPIRY_TICK_MS, Lessor, LessorError, LessorOptions,
    Renewal,
};
pub use revoke_window::{EXPIRED_PER_TICK, REVOKES_IN_FLIGHT, RevokeBatch, RevokeWindow};
pub use table::{Lease, LeaseError, LeaseTable, RecordError, TTL_MAX, TableVersion, min_ttl};
pub use unseen::Unseen;
