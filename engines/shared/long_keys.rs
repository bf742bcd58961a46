//! Stores keys that exceed an engine's key size limit.
//!
//! Nearly all engine keys are short. But user and role names are keys too, and an etcd member can
//! put a name of any length into the raft log.
//!
//! # Format
//! The engine's file allows keys of at most `max` bytes. A key shorter than `max` is stored
//! unchanged. The other keys form *groups*: all keys with the same first `max` bytes share one row
//! under that prefix, which preserves key order. The row's value holds, for each key in order:
//!
//! ```text
//! tag (5)   length of what follows (5)   suffix length (4)   key suffix   value
//! ```
//!
//! Each such entry is a protobuf field whose number no etcd message uses. So a program that expects
//! an etcd message sees an empty message, not a corrupt one.
//!
//! A group whose only key has exactly `max` bytes is stored as a plain row, unless the key's value
//! starts with the tag. Files that predate groups store such a key in the same way.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use bytes::{BufMut, Bytes};
use engine_api::{Batch, EngineError, Op, Table, View, is_empty_range};

use Bound::{Excluded, Included, Unbounded};

/// The protobuf tag of field 536870911, length-delimited.
const TAG: [u8; 5] = [0xfa, 0xff, 0xff, 0xff, 0x0f];

/// Called with a key and its value. Returns whether to continue.
pub type Visit<'v> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'v;

/// Translates between full keys, as the engine's callers see them, and the keys stored in its file.
#[derive(Clone, Copy, Debug)]
pub struct LongKeys {
    max: usize,
}

/// The keys of a group, as a map from key suffix to value.
type Group = BTreeMap<Bytes, Bytes>;

impl LongKeys {
    /// Creates the translation for a file whose keys have at most `max` bytes.
    pub const fn new(max: usize) -> Self {
        LongKeys { max }
    }

    /// Rewrites `batch` so that long keys are stored in groups. `get` reads the file's committed
    /// rows.
    ///
    /// # Errors
    /// `Unusable` if a long key and its value exceed 4 GiB, `Corrupt` if a group is damaged.
    pub fn fold<'b>(
        self,
        batch: &'b Batch,
        get: &mut dyn FnMut(Table, &[u8]) -> Result<Option<Bytes>, EngineError>,
    ) -> Result<Cow<'b, Batch>, EngineError> {
        let is_long = |op: &Op| match op {
            Op::Put { key, .. } | Op::Delete { key, .. } => key.len() >= self.max,
        };
        if !batch.ops.iter().any(is_long) {
            return Ok(Cow::Borrowed(batch));
        }
        let mut groups: BTreeMap<(Table, Bytes), Group> = BTreeMap::new();
        let mut folded = Batch::default();
        for op in &batch.ops {
            if !is_long(op) {
                folded.ops.push(op.clone());
                continue;
            }
            let (Op::Put { table, key, .. } | Op::Delete { table, key }) = op;
            let place = (*table, key.slice(..self.max));
            if !groups.contains_key(&place) {
                let held = get(*table, &place.1)?;
                groups.insert(place.clone(), held.map_or(Ok(Group::new()), |row| group(&row))?);
            }
            let group = groups.get_mut(&place).expect("it was just put there");
            let rest = key.slice(self.max..);
            match op {
                Op::Put { value, .. } => group.insert(rest, value.clone()),
                Op::Delete { .. } => group.remove(&rest),
            };
        }
        for ((table, key), group) in groups {
            match group.is_empty() {
                true => folded.delete(table, key),
                false => folded.put(table, key, encode(&group)?),
            }
        }
        Ok(Cow::Owned(folded))
    }

    /// Wraps a view of the file's rows in a view with the full keys.
    pub fn view<V: View>(self, file: V) -> impl View {
        LongKeyView { file, keys: self }
    }

    /// Translates a bound to the file's keys. A bound within a group includes the whole group.
    fn widened(self, bound: Bound<&[u8]>) -> Bound<&[u8]> {
        match bound {
            Included(key) | Excluded(key) if key.len() >= self.max => Included(&key[..self.max]),
            bound => bound,
        }
    }

    /// Calls `visit` with each full key and value stored in one row of the file, until `visit`
    /// breaks.
    ///
    /// # Errors
    /// `Corrupt` if a group is damaged.
    pub fn unfold(
        self,
        key: &[u8],
        value: &[u8],
        visit: &mut Visit<'_>,
    ) -> Result<ControlFlow<()>, EngineError> {
        if key.len() < self.max {
            return Ok(visit(key, value));
        }
        for (rest, value) in rows(value)? {
            if visit(&[key, rest].concat(), value).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Scans a table of `view`, which has full keys. Calls `visit` with each row as the file would
    /// store it, until `visit` breaks.
    ///
    /// # Errors
    /// `Unusable` if a long key and its value exceed 4 GiB.
    pub fn scan_folded(
        self,
        view: &dyn View,
        table: Table,
        visit: &mut Visit<'_>,
    ) -> Result<(), EngineError> {
        let mut open: Option<(Vec<u8>, Group)> = None;
        let mut failed = None;
        let mut ended = false;
        view.scan(table, Unbounded, Unbounded, &mut |key, value| {
            let goes_on = open.as_ref().is_some_and(|(group, _)| key.starts_with(group));
            if !goes_on {
                match close(&mut open, visit) {
                    Ok(ControlFlow::Continue(())) => {}
                    Ok(ControlFlow::Break(())) => {
                        ended = true;
                        return ControlFlow::Break(());
                    }
                    Err(error) => {
                        failed = Some(error);
                        return ControlFlow::Break(());
                    }
                }
            }
            if key.len() < self.max {
                let flow = visit(key, value);
                ended = flow.is_break();
                return flow;
            }
            let (first, rest) = key.split_at(self.max);
            let (_, group) = open.get_or_insert_with(|| (first.to_vec(), Group::new()));
            group.insert(Bytes::copy_from_slice(rest), Bytes::copy_from_slice(value));
            ControlFlow::Continue(())
        })?;
        match failed {
            Some(error) => Err(error),
            None if ended => Ok(()),
            None => close(&mut open, visit).map(drop),
        }
    }
}

/// Calls `visit` with the row of the group that `open` holds, if any.
fn close(
    open: &mut Option<(Vec<u8>, Group)>,
    visit: &mut Visit<'_>,
) -> Result<ControlFlow<()>, EngineError> {
    match open.take() {
        Some((key, group)) => encode(&group).map(|value| visit(&key, &value)),
        None => Ok(ControlFlow::Continue(())),
    }
}

fn damaged() -> EngineError {
    EngineError::Corrupt {
        at: "a row for long keys".to_owned(),
        what: "it is cut short, or has another format".to_owned(),
    }
}

/// Decodes a group's row into key suffixes and values.
fn rows(mut row: &[u8]) -> Result<Vec<(&[u8], &[u8])>, EngineError> {
    if !row.starts_with(&TAG) {
        return Ok(vec![(&[], row)]);
    }
    let mut rows = Vec::new();
    while !row.is_empty() {
        let after = row.strip_prefix(&TAG).ok_or_else(damaged)?;
        let (length, after) = after.split_first_chunk().ok_or_else(damaged)?;
        let (content, after) =
            after.split_at_checked(decode_length(*length)).ok_or_else(damaged)?;
        let (rest, content) = content.split_first_chunk().ok_or_else(damaged)?;
        let rest = u32::from_le_bytes(*rest) as usize;
        rows.push(content.split_at_checked(rest).ok_or_else(damaged)?);
        row = after;
    }
    Ok(rows)
}

fn group(row: &Bytes) -> Result<Group, EngineError> {
    let rows = rows(row)?.into_iter();
    Ok(rows.map(|(rest, value)| (row.slice_ref(rest), row.slice_ref(value))).collect())
}

/// Encodes a non-empty group as a row.
fn encode(group: &Group) -> Result<Bytes, EngineError> {
    if let Some((rest, value)) = group.first_key_value()
        && group.len() == 1
        && rest.is_empty()
        && !value.starts_with(&TAG)
    {
        return Ok(value.clone());
    }
    let mut row = Vec::new();
    for (rest, value) in group {
        let length = u32::try_from(4 + rest.len() + value.len()).map_err(|_| {
            EngineError::Unusable("a long key and its value take more than 4 GiB".to_owned())
        })?;
        row.put_slice(&TAG);
        row.put_slice(&encode_length(length));
        row.put_u32_le(rest.len() as u32);
        row.put_slice(rest);
        row.put_slice(value);
    }
    Ok(row.into())
}

/// Encodes a protobuf varint, padded to five bytes.
fn encode_length(length: u32) -> [u8; 5] {
    let mut bytes = [0, 7, 14, 21, 28].map(|shift| (length >> shift) as u8 | 0x80);
    bytes[4] &= 0x7f;
    bytes
}

fn decode_length(bytes: [u8; 5]) -> usize {
    bytes.iter().rev().fold(0, |length, byte| length << 7 | usize::from(byte & 0x7f))
}

struct LongKeyView<V> {
    file: V,
    keys: LongKeys,
}

impl<V: View> View for LongKeyView<V> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let Some((first, rest)) = key.split_at_checked(self.keys.max) else {
            return self.file.get(table, key);
        };
        let Some(row) = self.file.get(table, first)? else { return Ok(None) };
        let found = rows(&row)?.into_iter().find(|(of, _)| *of == rest);
        Ok(found.map(|(_, value)| row.slice_ref(value)))
    }

    fn length_hint(&self, table: Table, key: &[u8]) -> Result<Option<usize>, EngineError> {
        if key.len() < self.keys.max { self.file.length_hint(table, key) } else { Ok(None) }
    }

    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        if is_empty_range(from, to) {
            return Ok(());
        }
        let within = |key: &[u8]| {
            let after = match from {
                Included(from) => key >= from,
                Excluded(from) => key > from,
                Unbounded => true,
            };
            let before = match to {
                Included(to) => key <= to,
                Excluded(to) => key < to,
                Unbounded => true,
            };
            after && before
        };
        let mut failed = None;
        self.file.scan(
            table,
            self.keys.widened(from),
            self.keys.widened(to),
            &mut |key, value| {
                if key.len() < self.keys.max {
                    return visit(key, value);
                }
                let unfolded = self.keys.unfold(key, value, &mut |key, value| match within(key) {
                    true => visit(key, value),
                    false => ControlFlow::Continue(()),
                });
                unfolded.unwrap_or_else(|error| {
                    failed = Some(error);
                    ControlFlow::Break(())
                })
            },
        )?;
        failed.map_or(Ok(()), Err)
    }

    fn last(&self, table: Table) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        let Some((key, row)) = self.file.last(table)? else { return Ok(None) };
        if key.len() < self.keys.max {
            return Ok(Some((key, row)));
        }
        let (rest, value) = rows(&row)?.pop().ok_or_else(damaged)?;
        Ok(Some(([&key[..], rest].concat().into(), row.slice_ref(value))))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use engine_api::{Durability, Engine};
    use engine_conformance::{Model, Rng};

    use super::*;

    const KEYS: LongKeys = LongKeys::new(3);

    fn all(view: &dyn View, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut rows = Vec::new();
        view.scan(Table::AuthUsers, from, to, &mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        })
        .unwrap();
        rows
    }

    /// Commits the same batches to a model that accepts any key, and to a file whose keys are
    /// limited to three bytes.
    #[test]
    fn a_file_of_short_keys_holds_long_ones() {
        let (model, file) = (Model::default(), Model::default());
        let mut rng = Rng::new(1);
        let mut grouped = 0;
        for _ in 0..2000 {
            let mut batch = Batch::default();
            for _ in 0..1 + rng.below(4) {
                let length = 1 + rng.below(6);
                let key: Vec<u8> = (0..length).map(|_| b'a' + rng.below(2) as u8).collect();
                let value = match rng.below(6) {
                    0 => TAG.to_vec(),
                    1 => Vec::new(),
                    n => vec![n as u8; 3],
                };
                match rng.below(3) {
                    0 => batch.delete(Table::AuthUsers, key),
                    _ => batch.put(Table::AuthUsers, key, value),
                }
            }
            model.commit(&batch, Durability::Buffered).unwrap();
            let before = file.view().unwrap();
            let folded = KEYS.fold(&batch, &mut |table, key| before.get(table, key)).unwrap();
            drop(before);
            file.commit(&folded, Durability::Buffered).unwrap();

            let expected = model.view().unwrap();
            let held = file.view().unwrap();
            let rows = all(&*held, Unbounded, Unbounded);
            assert!(rows.iter().all(|(key, _)| key.len() <= 3));
            grouped += rows.iter().filter(|(_, value)| value.len() > TAG.len()).count();
            let mut written = Vec::new();
            KEYS.scan_folded(&*expected, Table::AuthUsers, &mut |key, value| {
                written.push((key.to_vec(), value.to_vec()));
                ControlFlow::Continue(())
            })
            .unwrap();
            assert_eq!(written, rows);

            let whole = KEYS.view(Arc::<dyn View>::from(file.view().unwrap()));
            let point =
                |n: u64| -> Vec<u8> { (0..n % 7).map(|at| b'a' + ((n >> at) & 1) as u8).collect() };
            let (from, to) = (point(rng.below(500)), point(rng.below(500)));
            assert_eq!(
                whole.get(Table::AuthUsers, &from).unwrap(),
                expected.get(Table::AuthUsers, &from).unwrap()
            );
            assert_eq!(
                whole.last(Table::AuthUsers).unwrap(),
                expected.last(Table::AuthUsers).unwrap()
            );
            for from in [Unbounded, Included(&from[..]), Excluded(&from[..])] {
                for to in [Unbounded, Included(&to[..]), Excluded(&to[..])] {
                    assert_eq!(
                        all(&whole, from, to),
                        all(&*expected, from, to),
                        "{from:?} to {to:?}"
                    );
                }
            }
        }
        assert!(grouped > 1000, "{grouped}");
    }

    #[test]
    fn a_damaged_group_is_an_error() {
        let group = Group::from([("rest".into(), "value".into()), ("".into(), "".into())]);
        let row = encode(&group).unwrap();
        assert_eq!(super::group(&row).unwrap(), group);
        let whole = |length: usize| rows(&row[..length]).is_ok();
        // A truncated row is valid only if it ends between two keys. Rows shorter than the tag are
        // skipped, because they parse as plain values.
        let sound: Vec<usize> = (TAG.len()..=row.len()).filter(|length| whole(*length)).collect();
        assert_eq!(sound, [14, row.len()]);
    }
}
