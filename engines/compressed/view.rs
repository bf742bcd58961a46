//! Expands the values that a view reads, and hides the catalog and the dictionaries.

use std::cell::OnceCell;
use std::ops::Bound::{self, Unbounded};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use engine_api::{EngineError, Table, View};
use engine_checked::COMPRESSION_KEY;

use crate::Compressed;
use crate::catalog::is_hidden;
use crate::frame::{Decoders, Header, expand, is_frame};

pub(crate) struct CompressedView<'e> {
    pub engine: &'e Compressed,
    /// The rows in their stored form.
    pub stored: Box<dyn View + 'e>,
    /// At least the dictionaries that those rows need.
    pub decoders: Arc<Decoders>,
    /// Whether the view has a catalog, once that was looked up. Without one, no row is a frame.
    pub has_catalog: OnceCell<bool>,
}

impl CompressedView<'_> {
    /// Calls `visit` with the key, the stored form and the value of each row of the key table.
    pub fn scan_keys(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        mut visit: impl FnMut(&[u8], &[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        let (mut buffer, mut outcome) = (Vec::new(), Ok(()));
        self.stored.scan(Table::Key, from, to, &mut |key, stored| match expand(
            stored,
            &self.decoders,
            &mut buffer,
        ) {
            Ok(value) => visit(key, stored, value),
            Err(what) => {
                outcome = Err(self.engine.corrupt(Table::Key, key, what));
                ControlFlow::Break(())
            }
        })?;
        outcome
    }

    fn has_catalog(&self) -> Result<bool, EngineError> {
        if let Some(known) = self.has_catalog.get() {
            return Ok(*known);
        }
        let found = self.stored.get(Table::Meta, COMPRESSION_KEY)?.is_some();
        Ok(*self.has_catalog.get_or_init(|| found))
    }

    /// Returns the value of a row of the key table.
    pub fn value(&self, key: &[u8], stored: Bytes) -> Result<Bytes, EngineError> {
        if !is_frame(&stored) {
            return Ok(stored);
        }
        let mut value = Vec::new();
        let expanded = expand(&stored, &self.decoders, &mut value);
        expanded.map_err(|what| self.engine.corrupt(Table::Key, key, what))?;
        Ok(value.into())
    }
}

impl View for CompressedView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if is_hidden(table, key) {
            return Ok(None);
        }
        match self.stored.get(table, key)? {
            Some(stored) if table == Table::Key => self.value(key, stored).map(Some),
            found => Ok(found),
        }
    }

    fn length_hint(&self, table: Table, key: &[u8]) -> Result<Option<usize>, EngineError> {
        if table != Table::Key {
            return Ok(None);
        }
        if !self.has_catalog()? {
            return self.stored.length_hint(table, key);
        }
        // This reads the row, but does not expand it.
        let Some(stored) = self.stored.get(table, key)? else { return Ok(None) };
        let header = Header::of(&stored).map_err(|what| self.engine.corrupt(table, key, what))?;
        Ok(Some(header.map_or(stored.len(), |header| header.value_bytes)))
    }

    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        if table == Table::Key {
            return self.scan_keys(from, to, |key, _, value| visit(key, value));
        }
        self.stored.scan(table, from, to, &mut |key, value| match is_hidden(table, key) {
            true => ControlFlow::Continue(()),
            false => visit(key, value),
        })
    }

    fn last(&self, table: Table) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        match self.stored.last(table)? {
            Some((key, stored)) if table == Table::Key => {
                Ok(Some((key.clone(), self.value(&key, stored)?)))
            }
            Some((key, _)) if is_hidden(table, &key) => {
                let mut last = None;
                self.scan(table, Unbounded, Unbounded, &mut |key, value| {
                    last = Some((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
                    ControlFlow::Continue(())
                })?;
                Ok(last)
            }
            found => Ok(found),
        }
    }
}
