//! Reads changes in the order in which they were made: for watches that replay history, and for
//! hashes.

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use engine_api::{Table, View};
use quorate_proto::KeyValueBytes;

use super::encoding::{parse_revision_key, revision_key, tombstone_event};
use super::{ReadError, Snapshot};
use crate::event::{Event, EventKind};
use crate::types::Revision;

impl Snapshot {
    /// Calls `visit` with every change of main revisions `from..=to` in order, until `visit`
    /// breaks. The changes in the engine come first, followed by those that are only in the
    /// overlays.
    ///
    /// # Errors
    /// `Storage`, or `Damaged` if the key table has a row whose key is not a revision key.
    pub fn changes(
        &self,
        view: &dyn View,
        from: i64,
        to: i64,
        visit: &mut dyn FnMut(Revision, bool, &[u8]) -> ControlFlow<()>,
    ) -> Result<(), ReadError> {
        self.changes_from(view, Revision::main(from.max(0)), to, visit)
    }

    /// Like [`Snapshot::changes`], but can start at a sub revision.
    pub fn changes_from(
        &self,
        view: &dyn View,
        from: Revision,
        to: i64,
        visit: &mut dyn FnMut(Revision, bool, &[u8]) -> ControlFlow<()>,
    ) -> Result<(), ReadError> {
        let low = revision_key(from.max(Revision::default()), false);
        let high = revision_key(Revision::main(to.saturating_add(1)), false);
        let mut last = None;
        let mut damaged = None;
        let mut broke = false;
        view.scan(Table::Key, Bound::Included(&low), Bound::Excluded(&high), &mut |key, value| {
            let Some((revision, tombstone)) = parse_revision_key(key) else {
                damaged = Some(last.unwrap_or_default());
                return ControlFlow::Break(());
            };
            last = Some(revision);
            let flow = visit(revision, tombstone, value);
            broke = flow.is_break();
            flow
        })?;
        if let Some(after) = damaged {
            return Err(ReadError::Damaged(after));
        }
        if broke {
            return Ok(());
        }
        // The view may be newer than the snapshot, so skip the overlay changes that the view has
        // already returned.
        let start = match last {
            Some(last) => Revision { sub: last.sub.saturating_add(1), ..last },
            None => from,
        };
        for overlay in self.committing.iter().chain([&self.pending]) {
            for change in overlay.since(start).take_while(|change| change.revision.main <= to) {
                if visit(change.revision, change.tombstone, &change.value.0).is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

/// Converts a stored change into a watch event.
///
/// # Errors
/// `Damaged` if the stored value is not a `KeyValue`.
pub fn event(revision: Revision, tombstone: bool, stored: &[u8]) -> Result<Event, ReadError> {
    let stored = KeyValueBytes(Bytes::copy_from_slice(stored));
    let kv = stored.parse().map_err(|_| ReadError::Damaged(revision))?;
    Ok(if tombstone {
        let deleted = tombstone_event(&kv.key, revision.main);
        Event { key: kv.key, revision, kind: EventKind::Delete, kv: deleted }
    } else {
        let creation = kv.create_revision == kv.mod_revision;
        Event { key: kv.key, revision, kind: EventKind::Put { creation }, kv: stored }
    })
}
