//! Simulates corrupt engine rows. A row stays corrupt until it is written again.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{self, Unbounded};
use std::ops::{ControlFlow, RangeBounds};
use std::sync::Arc;

use bytes::Bytes;
use engine_api::{Batch, Durability, Engine, EngineError, Op, Table, View};
use engine_checked::is_hidden;

use super::Rows;

/// This many puts are remembered, to bring them back as stale rows.
const PAST_PUTS: usize = 300;
const INFALLIBLE: &str = "engines in memory do not fail";

thread_local! {
    static SUSPENDED: Cell<bool> = const { Cell::new(false) };
}

/// Lets `read` see the rows as they were written. The simulator's own reads must not find the
/// damage for a member.
pub fn without_faults<T>(read: impl FnOnce() -> T) -> T {
    let before = SUSPENDED.replace(true);
    let result = read();
    SUSPENDED.set(before);
    result
}

/// What a read finds under a key.
#[derive(Clone, Debug)]
pub enum RowFault {
    Value(Bytes),
    Missing,
    Unreadable,
}

impl RowFault {
    fn read(&self) -> Result<Option<Bytes>, EngineError> {
        match self {
            RowFault::Value(value) => Ok(Some(value.clone())),
            RowFault::Missing => Ok(None),
            RowFault::Unreadable => {
                let source = std::io::Error::from_raw_os_error(5);
                Err(EngineError::Io { what: "read a row".into(), source })
            }
        }
    }
}

type FaultyRows = Arc<BTreeMap<(Table, Bytes), RowFault>>;

#[derive(Clone, Default, Debug)]
pub(super) struct Faults {
    rows: FaultyRows,
    past: VecDeque<(Table, Bytes, Bytes)>,
}

impl Faults {
    pub(super) fn overwrite(&mut self, batch: &Batch) {
        for op in &batch.ops {
            let (Op::Put { table, key, .. } | Op::Delete { table, key }) = op;
            Arc::make_mut(&mut self.rows).remove(&(*table, key.clone()));
            if let Op::Put { value, .. } = op {
                self.past.push_front((*table, key.clone(), value.clone()));
            }
        }
        self.past.truncate(PAST_PUTS);
    }

    pub(super) fn over<'e>(&self, sound: Box<dyn View + 'e>) -> Box<dyn View + 'e> {
        if self.rows.is_empty() || SUSPENDED.get() {
            return sound;
        }
        Box::new(FaultyView { sound, faults: self.rows.clone() })
    }
}

impl Rows {
    /// The rows of a table as they were written, with those of the checksums.
    pub fn of(&self, table: Table) -> Vec<(Bytes, Bytes)> {
        let view = self.live.view().expect(INFALLIBLE);
        collect(&*view, table, Unbounded, Unbounded).expect(INFALLIBLE)
    }

    /// Rows that were overwritten or deleted since.
    pub fn stale(&self) -> Vec<(Table, Bytes, Bytes)> {
        let view = self.live.view().expect(INFALLIBLE);
        let mut past = Vec::from(self.faults.lock().past.clone());
        past.retain(|(table, key, value)| {
            view.get(*table, key).expect(INFALLIBLE).as_ref() != Some(value)
        });
        past
    }

    /// Damages a row. All commits reach the disk first, so that no crash goes back behind its
    /// checksum.
    pub fn damage(&self, table: Table, key: Bytes, fault: RowFault) {
        self.commit(&Batch::default(), Durability::Durable).expect(INFALLIBLE);
        Arc::make_mut(&mut self.faults.lock().rows).insert((table, key), fault);
    }

    /// A row that is still damaged. A surplus row among the checksums does not count, because
    /// nothing leads to it.
    pub fn damaged(&self) -> Option<(Table, Bytes)> {
        let view = self.live.view().expect(INFALLIBLE);
        let counts = |(table, key): &&(Table, Bytes)| {
            !is_hidden(*table, key) || view.get(*table, key).expect(INFALLIBLE).is_some()
        };
        self.faults.lock().rows.keys().find(counts).cloned()
    }
}

fn collect(
    view: &dyn View,
    table: Table,
    from: Bound<&[u8]>,
    to: Bound<&[u8]>,
) -> Result<Vec<(Bytes, Bytes)>, EngineError> {
    let mut rows = Vec::new();
    view.scan(table, from, to, &mut |key, value| {
        rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        ControlFlow::Continue(())
    })?;
    Ok(rows)
}

struct FaultyView<'e> {
    sound: Box<dyn View + 'e>,
    faults: FaultyRows,
}

impl View for FaultyView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        match self.faults.get(&(table, Bytes::copy_from_slice(key))) {
            Some(fault) => fault.read(),
            None => self.sound.get(table, key),
        }
    }

    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        let sound = collect(&*self.sound, table, from, to)?.into_iter();
        let mut rows: BTreeMap<_, _> =
            sound.map(|(key, value)| (key, RowFault::Value(value))).collect();
        for ((of, key), fault) in &*self.faults {
            if *of == table && RangeBounds::<[u8]>::contains(&(from, to), &key[..]) {
                rows.insert(key.clone(), fault.clone());
            }
        }
        for (key, row) in rows {
            if row.read()?.is_some_and(|value| visit(&key, &value).is_break()) {
                break;
            }
        }
        Ok(())
    }

    fn last(&self, table: Table) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        Ok(collect(self, table, Unbounded, Unbounded)?.pop())
    }
}
