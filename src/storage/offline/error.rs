//! Why an offline job fails.

use std::path::PathBuf;

use engine_api::EngineError;
use quorate_core::apply::membership_recovery::FromLogError;
use quorate_core::bbolt::{BboltError, DigestError};
use quorate_core::mvcc::ReadError;

use super::compare::Difference;
use crate::FileError;
use crate::lock::LockError;
use crate::snap_dir::SnapError;
use crate::wal::WalError;

/// The error of an offline job. A failed job leaves no new directory, and has not changed the files
/// that it reads.
#[derive(thiserror::Error, Debug)]
pub enum OfflineError {
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(transparent)]
    Wal(#[from] WalError),
    #[error("engine {engine} in {}: {source}", dir.display())]
    Engine {
        engine: &'static str,
        dir: PathBuf,
        #[source]
        source: EngineError,
    },
    #[error("engine {engine} in {}: {source}", dir.display())]
    Data {
        engine: &'static str,
        dir: PathBuf,
        #[source]
        source: ReadError,
    },
    #[error("database {}: {source}", path.display())]
    Database {
        path: PathBuf,
        #[source]
        source: BboltError,
    },
    #[error("database {}: {source}", path.display())]
    Rows {
        path: PathBuf,
        #[source]
        source: EngineError,
    },
    #[error("snapshot {}: {source}", path.display())]
    Digest {
        path: PathBuf,
        #[source]
        source: DigestError,
    },
    #[error(transparent)]
    Snapshots(#[from] SnapError),
    #[error("source directory {}: {source}", dir.display())]
    Members {
        dir: PathBuf,
        #[source]
        source: FromLogError,
    },
    #[error("the copy is not equal: {0}")]
    Differs(Difference),
    #[error(
        "the copy is not equal: HashKV of the source is {source_hash}, of the copy {copy_hash}"
    )]
    Hash { source_hash: u32, copy_hash: u32 },
    #[error("interrupted")]
    Interrupted,
}
