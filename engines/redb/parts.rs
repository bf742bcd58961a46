//! Reads and removes the large values of format 2, which are split into parts that fill a page
//! each. A reclaim moves these values into the value file.
//!
//! The row holds the first part of its value. The other parts are rows of a second table, under the
//! same key with the part number appended. Only a row that fills a large page exactly can have a
//! next part. So short rows need no second lookup, and unsplit rows need no marker.

use engine_api::Table;
use redb::{ReadableTable, StorageError};

/// A table of redb that is open for writing.
pub(crate) type Rows<'w> = redb::Table<'w, &'static [u8], &'static [u8]>;

/// The overhead of a page with a single row: the header, and the end offsets of the key and the
/// value.
const FRAME: usize = 12;

/// The size of the smallest page whose row can have a next part.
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

/// The key of a later part. Each part's page is at most half as large as the previous one, so one
/// byte is enough for the part number.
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

/// Removes the later parts of the value under `key`, and returns their total length.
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

/// Reassembles the value under `key` from `first` and its later parts.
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
