//! Continuous backup.
