//! Reads and removes the large values of format 2, which lie in parts that fill a page each. A reclaim moves them into
//! the file of values.
//!
//! The row has the first part of its value. The other parts are rows of a second table, under the
//! same key with the part's number behind it. Only a row that fills a large page exactly can have a
//! next part. So short rows need no second look, and rows that were stored whole need no mark.

use engine_api::Table;
use redb::{ReadableTable, StorageError};

/// A table of redb that is open for writing.
pub(crate) type Rows<'w> = redb::Table<'w, &'static [u8], &'static [u8]>;

/// The bytes of a page with a single row beside key and value: a header, and the ends of both.
const FRAME: usize = 12;

/// The shortest page that counts as long.
const LONG_PAGE: usize = 16 << 10;

/// The name of the table with the later parts of the values of `table`.
pub(crate) fn name(table: Table) -> String {
    format!("{}.parts", table.name())
}

/// Whether the value of a stored row may have a next part.
pub(crate) fn may_go_on(key: &[u8], part: &[u8]) -> bool {
    let needed = FRAME + key.len() + part.len();
    needed >= LONG_PAGE && needed.is_power_of_two()
}

/// The key of a later part. The page of each part is at most half of the page before, so a byte counts them all.
struct PartKey(Vec<u8>);

impl PartKey {
    /// The key of the part that follows the row with this key.
    fn behind(key: &[u8]) -> Self {
        PartKey([key, &[1]].concat())
    }

    fn advance(&mut self) {
        *self.0.last_mut().expect("the key ends with a number") += 1;
    }
}

/// Removes the later parts of the value under `key`, and returns their bytes.
pub(crate) fn remove(parts: &mut Rows<'_>, key: &[u8]) -> Result<usize, StorageError> {
    let (mut key, mut bytes) = (PartKey::behind(key), 0);
    while let Some(part) = parts.remove(&key.0[..])? {
        bytes += part.value().len();
        if !may_go_on(&key.0, part.value()) {
            break;
        }
        key.advance();
    }
    Ok(bytes)
}

/// The whole value under `key`, which begins with `first`.
pub(crate) fn join(
    parts: &impl ReadableTable<&'static [u8], &'static [u8]>,
    key: &[u8],
    first: &[u8],
) -> Result<Vec<u8>, StorageError> {
    let (mut key, mut later) = (PartKey::behind(key), Vec::new());
    while let Some(part) = parts.get(&key.0[..])? {
        let is_last = !may_go_on(&key.0, part.value());
        later.push(part);
        if is_last {
            break;
        }
        key.advance();
    }
    let mut all = vec![first];
    all.extend(later.iter().map(|part| part.value()));
    Ok(all.concat())
}
