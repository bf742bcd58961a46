//! Backups: files of etcdctl's `snapshot save`.

pub mod restore;
pub(crate) mod restore_command;
pub(crate) mod status;
mod wal_dir;
