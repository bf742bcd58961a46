//! Backups: files of etcdctl's `snapshot save`.

pub mod restore;
pub mod status;
mod wal_dir;
