//! Reads the length of a large value without its leaf's overflow pages.
//!
//! A leaf begins with a table of its elements' lengths. No checksum covers these partial reads,
//! so they never report damage: whatever does not fit is left to the read of the whole leaf.

use engine_api::EngineError;

use super::{Bounds, EVERYTHING, Tree, child_bounds, find_in};
use crate::format::{DEPTH_MAX, ELEMENT_BYTES, HEADER_BYTES, LEAF, u16_at, u32_at, u64_at};

/// A leaf with more elements has small values. It is read whole, and cached for its other rows.
const ELEMENTS_MAX: usize = 8;
const HEAD_BYTES: usize = HEADER_BYTES + ELEMENTS_MAX * ELEMENT_BYTES;

impl Tree<'_> {
    /// Returns the length of the value of `key` in the tree below page `root`, if it is there.
    pub(crate) fn value_length(&self, root: u64, key: &[u8]) -> Result<Option<usize>, EngineError> {
        self.length_under(root, key, EVERYTHING, 0)
    }

    fn length_under(
        &self,
        id: u64,
        key: &[u8],
        bounds: Bounds<'_>,
        depth: usize,
    ) -> Result<Option<usize>, EngineError> {
        // A page that is not in the file yet is always in the cache.
        let is_in_file = self.store.cache.get(id).is_none() && (2..self.pages).contains(&id);
        if is_in_file
            && depth <= DEPTH_MAX
            && let Some(length) = self.length_in_file(id, key)?
        {
            return Ok(Some(length));
        }
        let page = self.open(id, bounds, depth)?;
        if page.is_leaf() {
            return Ok(find_in(&page, key).map(|at| page.value_range(at).len()));
        }
        let Some(at) = page.first_not(|first| first <= key).checked_sub(1) else {
            return Ok(None);
        };
        self.length_under(page.child(at), key, child_bounds(&page, at, bounds), depth + 1)
    }

    /// Returns `None` unless page `id` is a leaf of few large values, and has `key`.
    fn length_in_file(&self, id: u64, key: &[u8]) -> Result<Option<usize>, EngineError> {
        let page_bytes = self.store.page_bytes as u64;
        let mut head = [0; HEAD_BYTES];
        self.store.read(&mut head, id * page_bytes)?;
        let (count, overflow) = (usize::from(u16_at(&head, 10)), u64::from(u32_at(&head, 12)));
        let is_own_leaf = u64_at(&head, 0) == id && u16_at(&head, 8) == LEAF;
        if !is_own_leaf || count > ELEMENTS_MAX || !(1..self.pages - id).contains(&overflow) {
            return Ok(None);
        }
        let mut found = vec![0; key.len()];
        for element in (0..count).map(|index| HEADER_BYTES + index * ELEMENT_BYTES) {
            let [flags, offset, key_bytes, value_bytes] =
                [0, 4, 8, 12].map(|field| u64::from(u32_at(&head, element + field)));
            let at = element as u64 + offset;
            if flags != 0 || at + key_bytes + value_bytes > (1 + overflow) * page_bytes {
                return Ok(None);
            } else if key_bytes != key.len() as u64 {
                continue;
            }
            match head.get(at as usize..at as usize + key.len()) {
                Some(in_head) => found.copy_from_slice(in_head),
                None => self.store.read(&mut found, id * page_bytes + at)?,
            }
            if found == key {
                return Ok(Some(value_bytes as usize));
            }
        }
        Ok(None)
    }
}
