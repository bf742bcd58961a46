//! Backups: files of etcdctl's `snapshot save`.

pub(crate) mod restore;
pub(crate) mod status;
