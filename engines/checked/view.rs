//! Verifies the rows that the inner engine returns against the Merkle trees.

use std::ops::Bound::{self, Included, Unbounded};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use engine_api::{EngineError, Table, View};

use crate::Damage;
use crate::format::{checksum, has_hidden_rows, is_hidden};
use crate::raw::{EXTRA, MISMATCH, MISSING, RawView, UNORDERED, within};
use crate::tree::{Cursor, Root};

pub(crate) struct CheckedView<'e> {
    pub raw: RawView<'e>,
    pub root: Arc<Root>,
    pub damage: &'e Damage,
}

impl CheckedView<'_> {
    fn checked_get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if is_hidden(table, key) {
            return Ok(None);
        }
        let (raw, tree) = (&self.raw, self.root.tree(table));
        let found = raw.get(table, key)?;
        if !tree.covers(key) {
            return Ok(found);
        }
        if let Some(value) = &found
            && tree.contains(raw, key, checksum(key, value))?
        {
            return Ok(found);
        }
        let next = Cursor::new(raw, tree, Included(key))?.advance()?;
        match (found, next.filter(|entry| entry.key == key)) {
            (None, None) => Ok(None),
            (None, Some(_)) => Err(raw.corrupt(table, key, MISSING)),
            (Some(_), None) => Err(raw.corrupt(table, key, EXTRA)),
            (Some(_), Some(_)) => Err(raw.corrupt(table, key, MISMATCH)),
        }
    }

    fn checked_scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        let (raw, tree) = (&self.raw, self.root.tree(table));
        let mut cursor = Cursor::new(raw, tree, from)?;
        let mut expected =
            || cursor.advance().map(|next| next.filter(|entry| within(Unbounded, to, &entry.key)));
        let flow = raw.scan(table, from, to, |key, value| match expected()? {
            Some(entry) if entry.key == key => match entry.target.sum() == checksum(key, value) {
                true => Ok(visit(key, value)),
                false => Err(raw.corrupt(table, key, MISMATCH)),
            },
            Some(entry) if &entry.key[..] < key => Err(raw.corrupt(table, &entry.key, MISSING)),
            None if !tree.covers(key) => Ok(visit(key, value)),
            _ => Err(raw.corrupt(table, key, EXTRA)),
        })?;
        if flow.is_continue()
            && let Some(entry) = expected()?
        {
            return Err(raw.corrupt(table, &entry.key, MISSING));
        }
        Ok(())
    }

    /// Scans from the inner engine's last row, which verifies that row and that no later row is
    /// missing.
    fn checked_last(&self, table: Table) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        let claimed = match has_hidden_rows(table) {
            true => None,
            false => self.raw.rows.last(table)?.map(|(key, _)| key),
        };
        let from = claimed.as_deref().map_or(Unbounded, Included);
        let mut last = None;
        self.checked_scan(table, from, Unbounded, &mut |key, value| {
            last = Some((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            ControlFlow::Continue(())
        })?;
        match claimed {
            Some(key) if last.is_none() => Err(self.raw.corrupt(table, &key, UNORDERED)),
            _ => Ok(last),
        }
    }
}

impl View for CheckedView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.damage.note(self.checked_get(table, key))
    }

    fn length_hint(&self, table: Table, key: &[u8]) -> Result<Option<usize>, EngineError> {
        if has_hidden_rows(table) {
            // These tables also have the rows that are stored with a prefix.
            return Ok(None);
        }
        self.damage.note(self.raw.rows.length_hint(table, key))
    }

    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        self.damage.note(self.checked_scan(table, from, to, visit))
    }

    fn last(&self, table: Table) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        self.damage.note(self.checked_last(table))
    }
}
