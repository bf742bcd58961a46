//! `snapshot status`: reads an entire backup, verifies it, and summarises its contents.

use std::collections::HashSet;
use std::path::Path;

use engine_api::Table;
use quorate_core::cluster::membership::Version;
use quorate_core::cluster::storage_version::STORAGE_VERSION;
use quorate_core::mvcc::encoding::{parse_revision_key, peek};
use quorate_flags::number::size;
use quorate_storage::offline::backend::Database;
use quorate_storage::offline::job::Job;
use rustc_hash::FxBuildHasher;
use serde::Serialize;

use crate::error::UtlError;
use crate::output::Cell;

/// A summary of a backup's contents.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Debug)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    /// CRC-32C of the names of all buckets, their keys and their values.
    pub hash: u32,
    pub revision: i64,
    /// The number of live keys.
    pub total_key: u64,
    /// The size of the database in bytes.
    pub total_size: u64,
    /// The storage version; empty in a file of a release before 3.6.
    pub version: String,
}

impl Status {
    /// Returns the values with their labels, for output.
    pub fn cells(&self) -> [Cell; 5] {
        let cell = |heading, field, text, exact| Cell { heading, field, text, exact };
        let number = |heading, field, number: String| cell(heading, field, number.clone(), number);
        [
            cell("hash", "Hash", format!("{:x}", self.hash), self.hash.to_string()),
            number("revision", "Revision", self.revision.to_string()),
            number("total keys", "Keys", self.total_key.to_string()),
            cell("total size", "Size", size(self.total_size), self.total_size.to_string()),
            number("version", "Version", self.version.clone()),
        ]
    }
}

/// Reads the backup or database at `path`. Waits for the lock if a server is writing to the file.
///
/// # Errors
/// `File`, `Refused`; `Database`, which names the damaged page.
pub fn status(path: &Path, job: &Job<'_>) -> Result<Status, UtlError> {
    let database = Database::open(path, job)?;
    let reader = &database.reader;
    let mut status =
        Status { total_size: reader.pages() * u64::from(reader.page_bytes()), ..Status::default() };
    let mut keys: HashSet<Box<[u8]>, FxBuildHasher> = HashSet::default();
    let mut buckets = reader.buckets().map_err(|error| database.damaged(error))?.into_iter();
    let mut bucket = Vec::new();
    let mut foreign = None;
    let checked = reader.check(&mut |name, key, value| {
        // The names of empty buckets are hashed too.
        while bucket != name {
            bucket = buckets.next().expect("the bucket was listed");
            status.hash = crc32c::crc32c_append(status.hash, &bucket);
        }
        status.hash = crc32c::crc32c_append(status.hash, key);
        status.hash = crc32c::crc32c_append(status.hash, value);
        if name == Table::Key.name().as_bytes() {
            match (parse_revision_key(key), peek(value)) {
                (Some((revision, tombstone)), Some(stored)) => {
                    status.revision = revision.main;
                    if tombstone {
                        keys.remove(stored.key);
                    } else if !keys.contains(stored.key) {
                        keys.insert(stored.key.into());
                    }
                }
                _ => {
                    foreign.get_or_insert_with(|| key.escape_ascii().to_string());
                }
            }
        }
        if (name, key) == (Table::Meta.name().as_bytes(), STORAGE_VERSION) {
            let text = String::from_utf8_lossy(value);
            status.version =
                Version::parse(&text).map_or_else(String::new, |found| found.to_string());
        }
    });
    checked.map_err(|error| database.damaged(error))?;
    if let Some(key) = foreign {
        return Err(UtlError::Refused(format!(
            "database {}: the row {key} of bucket key is no revision of a key",
            path.display()
        )));
    }
    for rest in buckets {
        status.hash = crc32c::crc32c_append(status.hash, &rest);
    }
    status.total_key = keys.len() as u64;
    Ok(status)
}
