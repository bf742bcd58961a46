//! `hashkv`: computes, for a file or a data directory, the hash that members use to compare their
//! keys.

use std::path::Path;

use serde::Serialize;

use quorate_core::mvcc::hash::KvHash;
use quorate_core::mvcc::{ReadError, Store};

use super::error::UtlError;
use super::output::Cell;
use quorate_storage::offline::backend::Backend;
use quorate_storage::offline::job::Job;

/// The result, with the fields that `-w json` prints.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Debug)]
#[serde(rename_all = "camelCase")]
pub struct Hash {
    pub hash: u32,
    pub hash_revision: i64,
    pub compact_revision: i64,
}

impl Hash {
    /// Returns the values with their labels, for output.
    pub fn cells(&self) -> [Cell; 3] {
        let cell =
            |heading, field, text: String| Cell { heading, field, exact: text.clone(), text };
        [
            cell("hash", "Hash", self.hash.to_string()),
            cell("hash revision", "Hash revision", self.hash_revision.to_string()),
            cell("compact revision", "Compact revision", self.compact_revision.to_string()),
        ]
    }
}

/// Hashes the revisions up to `revision`, where 0 means the newest. Waits for the lock if a member
/// is using `path`.
///
/// # Errors
/// The errors of [`Backend::open`]; `Refused` for a revision that cannot be read.
pub fn hash_kv(path: &Path, revision: i64, job: &Job<'_>) -> Result<Hash, UtlError> {
    let backend = Backend::open(path, job)?;
    let view = backend.view()?;
    let restored = Store::restore(&*view).map_err(|error| backend.unreadable(error.into()))?;
    let hashed = restored.store.now().hash_kv(&*view, revision);
    let KvHash { hash, compact_revision, revision } = hashed.map_err(|error| match error {
        ReadError::Compacted { asked, compacted } => UtlError::Refused(format!(
            "mvcc: required revision has been compacted: {asked} is below {compacted}"
        )),
        ReadError::Future { asked, current } => UtlError::Refused(format!(
            "mvcc: required revision is a future revision: {asked} is above {current}"
        )),
        error => backend.unreadable(error).into(),
    })?;
    Ok(Hash { hash, hash_revision: revision, compact_revision })
}
