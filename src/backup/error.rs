//! Why a backup cannot be written or read.

use std::fmt;

use quorate_core::backup::Point;
use quorate_core::backup::layout::HistoryId;
use quorate_storage::FileError;
use quorate_storage::offline::error::OfflineError;

use crate::store::StoreError;
use crate::time::Shown;

#[derive(thiserror::Error, Debug)]
pub enum BackupError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Object(#[from] BadObject),
    /// A replay stopped at a bad object.
    #[error(
        "{cause}. The last moment before it that can be restored is {}: --history {history} --index {}",
        Shown(*last), last.index
    )]
    Broken { cause: BadObject, history: HistoryId, last: Point },
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Offline(#[from] OfflineError),
}

impl From<FileError> for BackupError {
    fn from(error: FileError) -> Self {
        BackupError::Offline(error.into())
    }
}

/// An object that is not what its name promises.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
#[error("object {name} {flaw}")]
pub struct BadObject {
    /// The object's name within the store.
    pub name: String,
    pub flaw: Flaw,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Flaw {
    Missing,
    /// A lifecycle rule moved the object to a storage class that cannot be read immediately.
    Archived,
    Damaged(String),
    /// The object is intact, but belongs elsewhere or to another program.
    Foreign(String),
    /// Replaying the object gives a different result from the one that the cluster recorded.
    Differs(String),
}

impl Flaw {
    pub fn of(self, name: &str) -> BadObject {
        BadObject { name: name.to_owned(), flaw: self }
    }
}

impl fmt::Display for Flaw {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Flaw::Missing => f.write_str("is missing"),
            Flaw::Archived => f.write_str(
                "is archived (bring it back with the store's tools, and exempt the backup from the bucket's transition rules)",
            ),
            Flaw::Damaged(what) => write!(f, "is damaged: {what}"),
            Flaw::Foreign(what) => write!(f, "is foreign: {what}"),
            Flaw::Differs(what) => write!(f, "differs from the replay: {what}"),
        }
    }
}
