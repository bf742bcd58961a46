//! The model of the rollback.
