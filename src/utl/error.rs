//! Why a command does not end well, and its exit code.

use std::io;
use std::path::PathBuf;

use engine_api::EngineError;

use quorate_core::bbolt::{BboltError, DigestError};
use quorate_core::logged_members::FromLogError;
use quorate_core::mvcc::ReadError;
use quorate_core::storage_version::MigrationError;
use quorate_server::storage::FileError;
use quorate_server::storage::lock::LockError;
use quorate_server::storage::snap_dir::SnapError;
use quorate_server::storage::wal_log::WalError;

use super::verify::Difference;

/// Why a command failed. It leaves no new directory, and has not changed the files that it reads.
#[derive(thiserror::Error, Debug)]
pub enum UtlError {
    #[error("{0}")]
    Refused(String),
    /// Wrong arguments, where etcdutl has an exit code of its own for them.
    #[error("{0}")]
    Arguments(String),
    /// The output format is unknown, or the command does not have it.
    #[error("{0}")]
    Format(String),
    #[error("cannot write the result: {0}")]
    Output(#[source] io::Error),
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
    #[error(transparent)]
    Migration(#[from] MigrationError),
    #[error("the copy is not equal: {0}")]
    Differs(Difference),
    #[error(
        "the copy is not equal: HashKV of the source is {source_hash}, of the copy {copy_hash}"
    )]
    Hash { source_hash: u32, copy_hash: u32 },
    #[error("interrupted")]
    Interrupted,
}

impl UtlError {
    /// The exit code of etcdutl for such a failure.
    pub fn exit_code(&self) -> u8 {
        match self {
            UtlError::Arguments(_) => 128,
            UtlError::Format(_) => 4,
            // The exit code by which a shell reports a program that wrote to a closed pipe.
            UtlError::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => 141,
            _ => 1,
        }
    }
}
