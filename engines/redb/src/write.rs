//! Writes a batch into the tables of a transaction.

use std::ops::Bound;

use bytes::Bytes;
use engine_api::{Batch, EngineError, Op, Table};
use redb::{CursorError, ReadableTable, StorageError, TableDefinition, WriteTransaction};

use crate::parts::{self, Rows};
use crate::store::Place;

/// The least number of ascending puts that are worth moving a cursor to the table's end.
const APPEND_MIN: usize = 4;

/// Bytes that redb adds to a row in a leaf: the ends of key and value.
const ROW_OVERHEAD: usize = 8;

/// What a batch has done to a file.
#[derive(Default)]
pub(crate) struct Applied {
    /// By how much the live bytes change.
    pub change: i64,
    /// Whether a value was stored in parts.
    pub has_cut: bool,
}

/// Applies the operations of each table in their order.
pub(crate) fn apply(
    write: &WriteTransaction,
    batch: &Batch,
    place: &Place,
) -> Result<Applied, EngineError> {
    let table_of = |op: &Op| match op {
        Op::Put { table, .. } | Op::Delete { table, .. } => *table,
    };
    let mut touched = [false; Table::ALL.len()];
    for op in &batch.ops {
        touched[table_of(op) as usize] = true;
    }
    let mut applied = Applied::default();
    let mut ops = Vec::new();
    for table in Table::ALL.into_iter().filter(|table| touched[*table as usize]) {
        ops.clear();
        ops.extend(batch.ops.iter().filter(|op| table_of(op) == table));
        let rows = open(write, table.name(), place)?;
        Writer { write, place, table, rows, parts: None, applied: &mut applied }.apply(&ops)?;
    }
    Ok(applied)
}

fn open<'w>(
    write: &'w WriteTransaction,
    name: &str,
    place: &Place,
) -> Result<Rows<'w>, EngineError> {
    write.open_table(TableDefinition::new(name)).map_err(|error| place.table("write", error))
}

fn row_bytes(key: &[u8], value: &[u8]) -> i64 {
    (key.len() + value.len() + ROW_OVERHEAD) as i64
}

/// Changes a table.
struct Writer<'w> {
    write: &'w WriteTransaction,
    place: &'w Place,
    table: Table,
    rows: Rows<'w>,
    /// The later parts of its values, once they are needed.
    parts: Option<Rows<'w>>,
    applied: &'w mut Applied,
}

impl<'w> Writer<'w> {
    fn apply(&mut self, mut ops: &[&Op]) -> Result<(), EngineError> {
        // no key of the table is above it; deletes may leave it too high, which only costs speed
        let mut highest: Option<Bytes> = None;
        // A cursor copies its rows into a buffer first, and rewrites the page that it begins behind.
        let mut is_behind_long = false;
        if let Some((key, value)) = self.rows.last().map_err(failed(self.place))? {
            highest = Some(Bytes::copy_from_slice(key.value()));
            is_behind_long = parts::is_long(key.value(), value.value());
        }
        while let [op, rest @ ..] = ops {
            let run = if is_behind_long { Vec::new() } else { append_run(ops, highest.as_ref()) };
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
                        is_behind_long = parts::is_long(key, value);
                    }
                }
                Op::Delete { key, .. } => self.change(key, None)?,
            }
            ops = rest;
        }
        Ok(())
    }

    /// Puts rows behind all others.
    fn append(&mut self, run: &[(&Bytes, &Bytes)]) -> Result<(), EngineError> {
        let (place, table) = (self.place, self.table);
        let end: Bound<&[u8]> = Bound::Unbounded;
        let mut cursor = self.rows.upper_bound_mut(end).map_err(failed(place))?;
        for (key, value) in run {
            cursor.insert_before(&key[..], &value[..]).map_err(|error| match error {
                CursorError::Storage(error) => failed(place)(error),
                other => place.corrupt(format!("append to table {table}: {other}")),
            })?;
            self.applied.change += row_bytes(key, value);
        }
        cursor.close().map_err(failed(place))
    }

    /// Puts a row, or deletes it if `value` is `None`.
    fn change(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), EngineError> {
        let failed = failed(self.place);
        let (first, rest) = parts::cut(key, value.unwrap_or_default());
        let old = match value {
            Some(_) => self.rows.insert(key, first),
            None => self.rows.remove(key),
        };
        let old = old.map_err(&failed)?;
        let old = old.map(|old| (row_bytes(key, old.value()), parts::may_go_on(key, old.value())));
        if let Some((bytes, may_go_on)) = old {
            self.applied.change -= bytes;
            if may_go_on {
                self.applied.change -= parts::remove(self.parts()?, key).map_err(&failed)? as i64;
            }
        }
        self.applied.change += value.map_or(0, |value| row_bytes(key, value));
        if !rest.is_empty() {
            parts::insert(self.parts()?, key, rest).map_err(&failed)?;
            self.applied.has_cut = true;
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

fn failed(place: &Place) -> impl Fn(StorageError) -> EngineError {
    |error| place.storage("write", error)
}

/// The puts at the start of `ops` whose rows are not long, and whose keys rise from above `highest`.
fn append_run<'ops: 'h, 'h>(
    ops: &[&'ops Op],
    mut highest: Option<&'h Bytes>,
) -> Vec<(&'ops Bytes, &'ops Bytes)> {
    let mut run = Vec::new();
    for op in ops {
        match op {
            Op::Put { key, value, .. }
                if !parts::is_long(key, value) && highest.is_none_or(|highest| key > highest) =>
            {
                run.push((key, value));
                highest = Some(key);
            }
            _ => break,
        }
    }
    run
}
