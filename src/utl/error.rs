//! Why a command fails, and its exit code.

use std::io;

use quorate_backup::error::BackupError;
use quorate_core::cluster::storage_version::MigrationError;
use quorate_server::repair::accept::AcceptError;
use quorate_server::runtime::damage::EngineFailure;
use quorate_storage::FileError;
use quorate_storage::offline::error::OfflineError;
use quorate_storage::wal::WalError;

/// Why a command failed.
#[derive(thiserror::Error, Debug)]
pub enum UtlError {
    #[error("{0}")]
    Refused(String),
    /// Invalid arguments, in the cases where etcdutl has a dedicated exit code.
    #[error("{0}")]
    Arguments(String),
    /// The output format is unknown, or the command does not support it.
    #[error("{0}")]
    Format(String),
    #[error("cannot write the result: {0}")]
    Output(#[source] io::Error),
    #[error(transparent)]
    Accept(#[from] AcceptError),
    #[error(transparent)]
    Migration(#[from] MigrationError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Wal(#[from] WalError),
    #[error(transparent)]
    Offline(#[from] OfflineError),
}

impl From<BackupError> for UtlError {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Offline(error) => UtlError::Offline(error),
            error => UtlError::Refused(error.to_string()),
        }
    }
}

impl UtlError {
    /// Whether the error means that a member's files are corrupt.
    pub fn is_damage(&self) -> bool {
        use OfflineError::{Data, Database, Engine, Rows, Wal};
        match self {
            UtlError::Wal(error) | UtlError::Offline(Wal(error)) => error.is_damage(),
            UtlError::Offline(Engine { source, .. } | Rows { source, .. }) => source.is_damage(),
            UtlError::Offline(Data { source, .. }) => source.is_damage(),
            UtlError::Offline(Database { path, .. }) => path.ends_with("snap/db"),
            _ => false,
        }
    }

    /// Returns the exit code that etcdutl uses for this kind of failure.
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
