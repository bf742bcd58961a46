//! A view of the inner engine, whose rows are not verified yet.

use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::ops::{ControlFlow, RangeBounds};

use bytes::{Buf, Bytes};
use engine_api::{EngineError, Table, View};

use crate::format::{self, HIDDEN, HIDDEN_END, ROOT, VERSION, VERSION_COMPRESSED};
use crate::guard::{self, GUARD};
use crate::tree::Root;

pub(crate) const MISSING: &str = "the row is missing";
pub(crate) const MISMATCH: &str = "the row does not match its checksum";
pub(crate) const EXTRA: &str = "the row was deleted, or was never written";
pub(crate) const UNORDERED: &str = "the row is out of order";

/// The maximum number of key bytes shown in an error.
const SHOWN_BYTES: usize = 128;

pub(crate) struct RawView<'e> {
    pub rows: Box<dyn View + 'e>,
    /// Names the engine in errors.
    pub place: &'e str,
}

impl RawView<'_> {
    pub fn corrupt(&self, table: Table, key: &[u8], what: &str) -> EngineError {
        // The guard key's text is a message for older releases, so it is not shown.
        let key = if key == GUARD { HIDDEN } else { &key[..key.len().min(SHOWN_BYTES)] };
        let at = format!("{}, table {table}, key {}", self.place, key.escape_ascii());
        EngineError::Corrupt { at, what: what.to_owned() }
    }

    pub fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.rows.get(table, key)?.and_then(|mut stored| {
            let prefix = stored.len() - guard::decode(table, key, &stored)?.len();
            stored.advance(prefix);
            Some(stored)
        }))
    }

    /// Scans all rows except the hidden ones, with a fallible visitor. Returns `Break` if the
    /// visitor did.
    pub fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, EngineError>,
    ) -> Result<ControlFlow<()>, EngineError> {
        let mut scan = |from: Bound<&[u8]>, to: Bound<&[u8]>| {
            let mut outcome = Ok(ControlFlow::Continue(()));
            self.rows.scan(table, from, to, &mut |key, value| {
                if let Some(value) = guard::decode(table, key, value) {
                    outcome = visit(key, value);
                }
                *outcome.as_ref().unwrap_or(&ControlFlow::Break(()))
            })?;
            outcome
        };
        if !format::has_hidden_rows(table) {
            return scan(from, to);
        }
        let below = if within(Unbounded, to, HIDDEN) { Excluded(HIDDEN) } else { to };
        let above = if within(from, Unbounded, HIDDEN_END) { Included(HIDDEN_END) } else { from };
        match scan(from, below)? {
            ControlFlow::Continue(()) => scan(above, to),
            ended => Ok(ended),
        }
    }

    /// Reads and verifies the root.
    pub fn root(&self) -> Result<Root, EngineError> {
        let Some(row) = self.rows.get(Table::Meta, ROOT)? else { return self.first_root() };
        let damaged = || self.corrupt(Table::Meta, ROOT, MISMATCH);
        let (version, body) = format::verify_root(&row).ok_or_else(damaged)?;
        if !matches!(version, VERSION | VERSION_COMPRESSED) {
            return Err(EngineError::Unusable(format!(
                "{} has row checksums of version {version}; this release reads versions {VERSION} \
                 and {VERSION_COMPRESSED}",
                self.place
            )));
        }
        let root = format::decode_root(body).ok_or_else(damaged)?;
        // The storage version's checksum covers only the value that readers see, so its guard
        // prefix is checked here.
        let stored = self.rows.get(Table::Meta, guard::STORAGE_VERSION)?;
        if !stored.as_deref().is_some_and(guard::locks_out) {
            return Err(self.corrupt(Table::Meta, guard::STORAGE_VERSION, MISMATCH));
        }
        let is_compressed = version == VERSION_COMPRESSED;
        match self.rows.get(Table::Members, GUARD)?.as_deref() {
            Some([]) => Ok(Root { row: Some(row), is_compressed, ..root }),
            Some(_) => Err(self.corrupt(Table::Members, GUARD, MISMATCH)),
            None => Err(self.corrupt(Table::Members, GUARD, MISSING)),
        }
    }

    /// Returns the initial root for an engine that is new or was written by an earlier release.
    fn first_root(&self) -> Result<Root, EngineError> {
        let (mut has_rows, mut has_hidden) = (false, false);
        for table in Table::ALL {
            has_rows |= self
                .scan(table, Unbounded, Unbounded, |_, _| Ok(ControlFlow::Break(())))?
                .is_break();
            if format::has_hidden_rows(table) {
                self.rows.scan(table, Included(HIDDEN), Excluded(HIDDEN_END), &mut |_, _| {
                    has_hidden = true;
                    ControlFlow::Break(())
                })?;
            }
        }
        if has_hidden {
            return Err(self.corrupt(Table::Meta, ROOT, MISSING));
        }
        let mut root = Root::default();
        for tree in &mut root.trees {
            tree.unchecked_from = has_rows.then(Bytes::new);
        }
        Ok(root)
    }
}

pub(crate) fn within(from: Bound<&[u8]>, to: Bound<&[u8]>, key: &[u8]) -> bool {
    RangeBounds::<[u8]>::contains(&(from, to), key)
}
