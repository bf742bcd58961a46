//! The model of the lease.
