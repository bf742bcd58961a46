//! Leases: the table that every member has, and the deadlines that only the leader tracks.
//!
//! [`LeaseTable`] is replicated state. It changes only through applied log entries and holds no
//! timestamps. It is equal on all members at the same applied index, except for the minimum TTL,
//! which each member derives from its own election timeout, as etcd does.
//!
//! [`Lessor`] belongs to the leader alone. It keeps the deadlines, which never enter the raft log.
//! When a lease expires, the lessor proposes a revoke. The lease ends when this revoke is applied
//! to the table.

mod lessor;
mod revoke_window;
mod table;
#[cfg(test)]
mod tests;

pub use lessor::{
    CHECKPOINT_BATCH, CHECKPOINT_INTERVAL_MS, EXPIRY_TICK_MS, Lessor, LessorError, LessorOptions,
    Renewal,
};
pub use revoke_window::{EXPIRED_PER_TICK, REVOKES_IN_FLIGHT, RevokeBatch, RevokeWindow};
pub use table::{Lease, LeaseError, LeaseTable, RecordError, TTL_MAX, min_ttl};
