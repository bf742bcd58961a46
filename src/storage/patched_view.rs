//! A view that overlays a few rows on an engine's view, without modifying the engine.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow, RangeBounds};

use bytes::Bytes;
use engine_api::{EngineError, Table, View};

pub struct PatchedView<'a> {
    pub view: &'a dyn View,
    /// The overlay rows, which take precedence over rows of `view` with the same key.
    pub rows: BTreeMap<(Table, Bytes), Bytes>,
}

impl PatchedView<'_> {
    fn rows_of(&self, wanted: Table) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        let rows = self.rows.iter().filter(move |((table, _), _)| *table == wanted);
        rows.map(|((_, key), value)| (key, value))
    }
}

impl View for PatchedView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        match self.rows_of(table).find(|row| row.0 == key) {
            Some((_, value)) => Ok(Some(value.clone())),
            None => self.view.get(table, key),
        }
    }

    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        let is_within = |key: &[u8]| RangeBounds::<[u8]>::contains(&(from, to), key);
        let mut own = self.rows_of(table).filter(|row| is_within(row.0)).peekable();
        let mut flow = ControlFlow::Continue(());
        let mut merge = |key: &[u8], value: &[u8]| {
            while let Some((before, value)) = own.next_if(|row| row.0[..] < *key) {
                visit(before, value)?;
            }
            visit(key, own.next_if(|row| row.0 == key).map_or(value, |row| row.1))
        };
        self.view.scan(table, from, to, &mut |key, value| {
            flow = merge(key, value);
            flow
        })?;
        if flow.is_continue() {
            let _ended = own.try_for_each(|(key, value)| visit(key, value));
        }
        Ok(())
    }

    fn last(&self, table: Table) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        let own = self.rows_of(table).last().map(|(key, value)| (key.clone(), value.clone()));
        // For equal keys, `max_by` returns the later element, which is the overlay row.
        Ok(self.view.last(table)?.into_iter().chain(own).max_by(|a, b| a.0.cmp(&b.0)))
    }
}
