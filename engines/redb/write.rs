//! Writes a batch into the tables of a transaction.

use std::ops::Bound;

use bytes::Bytes;
use engine_api::{Batch, EngineError, Op, Table};
use redb::{CursorError, ReadableTable, StorageError, TableDefinition, WriteTransaction};

use crate::parts::{self, Rows};
use crate::store::DbPath;
use crate::usage::{Change, PAGE, Row};
use crate::values::{Edit, Pointer};

/// The minimum number of ascending puts for which a cursor at the table's end pays off.
const APPEND_MIN: usize = 4;

/// The minimum and maximum number of ascending deletes that are repacked together. The maximum
/// limits the copy of the rows between them to about 1 MiB.
const REPACK_MIN: usize = 32;
const REPACK_MAX: usize = 256;

/// A repack may copy one page of surviving rows per delete, plus this many pages.
const REPACK_SLACK_PAGES: usize = 4;

/// Applies the operations of each table in order. Returns the change in space usage.
pub(crate) fn apply<'b>(
    write: &WriteTransaction,
    batch: &'b Batch,
    values: &mut Edit<'b>,
    place: &DbPath,
) -> Result<Change, EngineError> {
    let table_of = |op: &Op| match op {
        Op::Put { table, .. } | Op::Delete { table, .. } => *table,
    };
    let mut touched = [false; Table::ALL.len()];
    for op in &batch.ops {
        touched[table_of(op) as usize] = true;
    }
    let mut change = Change::default();
    let mut ops = Vec::new();
    for table in Table::ALL.into_iter().filter(|table| touched[*table as usize]) {
        ops.clear();
        ops.extend(batch.ops.iter().filter(|op| table_of(op) == table));
        let rows = open(write, table.name(), place)?;
        Writer { write, place, table, rows, parts: None, values, change: &mut change }
            .apply(&ops)?;
    }
    values.complete(write, place)?;
    Ok(change)
}

fn open<'w>(
    write: &'w WriteTransaction,
    name: &str,
    place: &DbPath,
) -> Result<Rows<'w>, EngineError> {
    write.open_table(TableDefinition::new(name)).map_err(|error| place.table("write", error))
}

fn new_row(key: &[u8], value: &[u8]) -> Row {
    match Pointer::is_needed(value) {
        true => Row::long(key, value.len() as u64),
        false => Row::inline(key, value.len() as u64),
    }
}

/// Applies operations to one table.
struct Writer<'w, 'b> {
    write: &'w WriteTransaction,
    place: &'w DbPath,
    table: Table,
    rows: Rows<'w>,
    /// The table with the later parts of split values, opened on first use.
    parts: Option<Rows<'w>>,
    values: &'w mut Edit<'b>,
    change: &'w mut Change,
}

impl<'w, 'b> Writer<'w, 'b> {
    fn apply(&mut self, mut ops: &[&'b Op]) -> Result<(), EngineError> {
        // `highest` is an upper bound on the table's keys. Deletes may leave it too high, which
        // only costs speed.
        let last = self.rows.last().map_err(failed(self.place))?;
        let mut highest = last.map(|(key, _)| Bytes::copy_from_slice(key.value()));
        while let [op, rest @ ..] = ops {
            let run = append_run(ops, highest.as_ref());
            if run.len() >= APPEND_MIN {
                self.append(&run)?;
                highest = run.last().map(|(key, _)| Bytes::clone(key));
                ops = &ops[run.len()..];
                continue;
            }
            match op {
                Op::Put { key, value, .. } => {
                    self.change(key, Some(value))?;
                    if highest.as_ref().is_none_or(|highest| key > highest) {
                        highest = Some(key.clone());
                    }
                    ops = rest;
                }
                Op::Delete { .. } => {
                    let keys = delete_run(ops);
                    if keys.len() < REPACK_MIN || !self.repack(&keys)? {
                        keys.iter().try_for_each(|key| self.change(key, None))?;
                    }
                    ops = &ops[keys.len()..];
                }
            }
        }
        Ok(())
    }

    /// Appends rows whose keys ascend and are greater than all existing keys.
    fn append(&mut self, run: &[(&Bytes, &'b Bytes)]) -> Result<(), EngineError> {
        let (place, table) = (self.place, self.table);
        let end: Bound<&[u8]> = Bound::Unbounded;
        let mut cursor = self.rows.upper_bound_mut(end).map_err(failed(place))?;
        for (key, value) in run {
            let stored = self.values.store(value)?;
            cursor.insert_before(&key[..], &*stored).map_err(insert_failed(place, table))?;
            self.change.add(new_row(key, value));
        }
        cursor.close().map_err(failed(place))
    }

    /// Deletes the ascending `keys`, and rewrites the rows between them into full pages. redb
    /// merges a page only when it is less than a third full, and new revisions never go into old
    /// pages. So individual deletes would leave pages half empty, and each later compaction would
    /// write nearly twice the bytes.
    ///
    /// Returns false and changes nothing if there is less than one delete per page, because
    /// individual deletes then write less.
    fn repack(&mut self, keys: &[&[u8]]) -> Result<bool, EngineError> {
        let failed = failed(self.place);
        let range = keys[0]..=keys[keys.len() - 1];
        let (mut change, mut pointers) = (*self.change, Vec::new());
        let mut kept = Vec::new();
        let mut room = REPACK_SLACK_PAGES * PAGE as usize;
        for row in self.rows.range(range.clone()).map_err(&failed)? {
            let (key, stored) = row.map_err(&failed)?;
            let (key, stored) = (key.value(), stored.value());
            if keys.binary_search(&key).is_err() {
                let Some(left) = room.checked_sub(key.len() + stored.len()) else {
                    return Ok(false);
                };
                room = left;
                kept.push(([key, stored].concat(), key.len()));
                continue;
            }
            room += PAGE as usize;
            if let Some(pointer) = Pointer::decode(stored) {
                change.remove(Row::long(key, pointer.length));
                pointers.push(pointer);
            } else if parts::may_go_on(key, stored) {
                // Only `Self::change` deletes the parts into which an older format has split a
                // value.
                return Ok(false);
            } else {
                change.remove(Row::inline(key, stored.len() as u64));
            }
        }
        self.rows.retain_in(range, |_, _| false).map_err(&failed)?;
        let mut cursor = self.rows.lower_bound_mut(Bound::Included(keys[0])).map_err(&failed)?;
        for (row, key_bytes) in &kept {
            let (key, stored) = row.split_at(*key_bytes);
            cursor.insert_before(key, stored).map_err(insert_failed(self.place, self.table))?;
        }
        cursor.close().map_err(&failed)?;
        *self.change = change;
        for pointer in pointers {
            self.values.remove(pointer);
        }
        Ok(true)
    }

    /// Puts a row, or deletes it if `value` is `None`.
    fn change(&mut self, key: &[u8], value: Option<&'b [u8]>) -> Result<(), EngineError> {
        let failed = failed(self.place);
        if let Some(value) = value {
            self.change.add(new_row(key, value));
        }
        let may_go_on = {
            let old = match value {
                Some(value) => self.rows.insert(key, &*self.values.store(value)?),
                None => self.rows.remove(key),
            };
            let Some(old) = old.map_err(&failed)? else { return Ok(()) };
            if let Some(pointer) = Pointer::decode(old.value()) {
                self.change.remove(Row::long(key, pointer.length));
                self.values.remove(pointer);
                return Ok(());
            }
            self.change.remove(Row::inline(key, old.value().len() as u64));
            parts::may_go_on(key, old.value())
        };
        if may_go_on {
            self.change.live -= parts::remove(self.parts()?, key).map_err(&failed)? as i64;
        }
        Ok(())
    }

    fn parts(&mut self) -> Result<&mut Rows<'w>, EngineError> {
        match &mut self.parts {
            Some(parts) => Ok(parts),
            none => Ok(none.insert(open(self.write, &parts::name(self.table), self.place)?)),
        }
    }
}

fn failed(place: &DbPath) -> impl Fn(StorageError) -> EngineError {
    |error| place.storage("write", error)
}

fn insert_failed(place: &DbPath, table: Table) -> impl Fn(CursorError) -> EngineError {
    move |error| match error {
        CursorError::Storage(error) => failed(place)(error),
        other => place.corrupt(format!("insert into table {table}: {other}")),
    }
}

/// Returns the keys of the ascending deletes at the start of `ops`, up to [`REPACK_MAX`].
fn delete_run<'ops>(ops: &[&'ops Op]) -> Vec<&'ops [u8]> {
    let mut keys: Vec<&[u8]> = Vec::new();
    for op in ops.iter().take(REPACK_MAX) {
        match op {
            Op::Delete { key, .. } if keys.last().is_none_or(|last| **last < **key) => {
                keys.push(key);
            }
            _ => break,
        }
    }
    keys
}

/// Returns the puts at the start of `ops` whose keys ascend and are greater than `highest`.
fn append_run<'ops: 'h, 'h>(
    ops: &[&'ops Op],
    mut highest: Option<&'h Bytes>,
) -> Vec<(&'ops Bytes, &'ops Bytes)> {
    let mut run = Vec::new();
    for op in ops {
        match op {
            Op::Put { key, value, .. } if highest.is_none_or(|highest| key > highest) => {
                run.push((key, value));
                highest = Some(key);
            }
            _ => break,
        }
    }
    run
}
