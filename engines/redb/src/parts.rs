//! Stores long values in parts, each of which fills a page.
//!
//! The length of a page of redb is a power of two, and a row has a single page. So a value of 64 KiB and its key would take
//! 128 KiB, all of which redb clears, hashes, keeps in its cache and writes.
//!
//! The row has the first part of its value. The other parts are rows of a second table, under the same key with the part's
//! number behind it. Only a row that fills a long page exactly can have a next part. So short rows need no second look,
//! and rows that were stored whole need no mark.

use engine_api::Table;
use redb::{ReadableTable, StorageError};

/// A table of redb that is open for writing.
pub(crate) type Rows<'w> = redb::Table<'w, &'static [u8], &'static [u8]>;

/// The bytes of a page with a single row beside key and value: a header, and the ends of both.
const FRAME: usize = 12;

/// The shortest page that counts as long.
const LONG_PAGE: usize = 16 << 10;

/// A value is cut if so many bytes of its page would stay empty. Fewer cost less than a second row.
const EMPTY_MIN: usize = LONG_PAGE / 2;

/// A row with a longer key stays whole, because each part repeats the key.
const KEY_MAX: usize = 1 << 10;

/// The name of the table with the later parts of the values of `table`.
pub(crate) fn name(table: Table) -> String {
    format!("{}.parts", table.name())
}

/// Whether a row takes a long page.
pub(crate) fn is_long(key: &[u8], value: &[u8]) -> bool {
    FRAME + key.len() + value.len() >= LONG_PAGE
}

/// Whether the value of a stored row may have a next part.
pub(crate) fn may_go_on(key: &[u8], part: &[u8]) -> bool {
    is_long(key, part) && (FRAME + key.len() + part.len()).is_power_of_two()
}

/// The part of `value` that is stored under `key`, and the rest.
pub(crate) fn cut<'v>(key: &[u8], value: &'v [u8]) -> (&'v [u8], &'v [u8]) {
    let needed = FRAME + key.len() + value.len();
    let page = needed.next_power_of_two();
    if page - needed < EMPTY_MIN || key.len() > KEY_MAX {
        return (value, &[]);
    }
    value.split_at(page / 2 - FRAME - key.len())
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

/// Stores what [`cut`] has left of the value under `key`.
pub(crate) fn insert(
    parts: &mut Rows<'_>,
    key: &[u8],
    mut rest: &[u8],
) -> Result<(), StorageError> {
    let mut key = PartKey::behind(key);
    while !rest.is_empty() {
        let part;
        (part, rest) = cut(&key.0, rest);
        parts.insert(&key.0[..], part)?;
        key.advance();
    }
    Ok(())
}

/// Removes the later parts of the value under `key`, and answers their bytes.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_part_but_the_last_fills_its_page_and_the_last_leaves_little_empty() {
        let value = vec![0; 3 << 20];
        let near_pages = (12..22).flat_map(|order| (1 << order) - 40..(1 << order) + 40);
        for length in near_pages.chain((0..value.len()).step_by(4099)) {
            let (mut key, mut rest, mut page_before) = (&[0; 17][..], &value[..length], usize::MAX);
            loop {
                let part;
                (part, rest) = cut(key, rest);
                let needed = FRAME + key.len() + part.len();
                if rest.is_empty() {
                    assert!(needed.next_power_of_two() - needed < EMPTY_MIN, "{length} bytes");
                    break;
                }
                assert!(may_go_on(key, part) && needed < page_before, "{length} bytes");
                (key, page_before) = (&[0; 18], needed);
            }
        }
    }

    #[test]
    fn a_row_with_a_long_key_stays_whole() {
        let value = [0; 40_000];
        assert!(!cut(&[0; KEY_MAX], &value).1.is_empty());
        assert!(cut(&[0; KEY_MAX + 1], &value).1.is_empty());
    }
}
