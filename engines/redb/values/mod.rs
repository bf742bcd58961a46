//! Keeps large values in a file beside redb's. Their rows have pointers.
//!
//! redb would clear a page for each such value, copy the value into it, hold it in its cache, write it alone, and read it
//! again to delete it. Here, values go to their file in long runs, from the memory of the batch.
//!
//! redb alone says which bytes of the file count, so its commit is the commit of both files. Two rules make this safe:
//!
//! - Values are written before the commit with their pointers, and synced before this commit becomes durable.
//! - The space of a removed value is reused only when the removal is durable, and no view from before it is open.

mod file;
mod pointer;
mod space;

use std::borrow::Cow;
use std::collections::VecDeque;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use engine_api::{Durability, EngineError};
use parking_lot::{Mutex, MutexGuard};
use redb::{ReadTransaction, ReadableTable, TableDefinition, TableError, WriteTransaction};

pub(crate) use self::file::{ValueFile, any_filled, path, paths};
use self::pointer::sectors;
pub(crate) use self::pointer::{Pointer, SECTOR};
use self::space::FreeList;
use crate::store::DbPath;

/// Offset and length of each value. With this table, opening finds the free space without a walk of all rows.
const PLACES: TableDefinition<'static, u64, u64> = TableDefinition::new("quorate.values");

/// Bytes after which values are written, while their checksums have left them in the CPU cache.
const RUN: u64 = 1 << 20;

/// Keeps the values that are there now from being overwritten. A view takes it before it begins.
#[derive(Clone, Default)]
pub(crate) struct ReadPin(Arc<()>);

/// The large values of a redb file.
pub(crate) struct Values {
    pub(crate) number: u64,
    pub(crate) file: ValueFile,
    /// For the views since the last removal.
    hold: Mutex<ReadPin>,
    allocator: Mutex<Allocator>,
}

/// The space that is free, or will be.
struct Allocator {
    space: FreeList,
    /// For each commit that has removed values, oldest first: the hold of the views before it, and the space.
    removals: VecDeque<(ReadPin, Vec<Range<u64>>)>,
    /// How many of them are durable.
    durable: usize,
}

impl Allocator {
    /// Frees space in the order of its removal, because a view may also read all that was removed later.
    fn free_unused(&mut self) {
        while self.durable > 0
            && let Some((_, removed)) =
                self.removals.pop_front_if(|(hold, _)| Arc::get_mut(&mut hold.0).is_some())
        {
            self.durable -= 1;
            removed.into_iter().for_each(|bytes| self.space.free(bytes));
        }
    }
}

impl Values {
    /// Opens the file with this number, beside the redb file at `data`, which `read` is of.
    pub(crate) fn open(
        data: &Path,
        number: u64,
        read: &ReadTransaction,
        place: &DbPath,
    ) -> Result<Self, EngineError> {
        let space = read_space(read, place)?;
        let file = ValueFile::open(data, number, space.end())?;
        let allocator = Mutex::new(Allocator { space, removals: VecDeque::new(), durable: 0 });
        Ok(Values { number, file, hold: Mutex::default(), allocator })
    }

    pub(crate) fn hold(&self) -> ReadPin {
        self.hold.lock().clone()
    }

    /// Begins the changes of a commit.
    pub(crate) fn edit(&self) -> Edit<'_> {
        let mut allocator = self.allocator.lock();
        allocator.free_unused();
        Edit {
            values: self,
            allocator,
            run: Vec::new(),
            at: 0..0,
            added: Vec::new(),
            removed: Vec::new(),
        }
    }
}

fn read_space(read: &ReadTransaction, place: &DbPath) -> Result<FreeList, EngineError> {
    let mut space = FreeList::default();
    let places = match read.open_table(PLACES) {
        Ok(places) => places,
        Err(TableError::TableDoesNotExist(_)) => return Ok(space),
        Err(error) => return Err(place.table("read", error)),
    };
    let failed = |error| place.storage("read", error);
    for row in places.iter().map_err(failed)? {
        let (offset, length) =
            row.map(|(key, value)| (key.value(), value.value())).map_err(failed)?;
        let bytes = sectors(offset, length).filter(|bytes| bytes.start >= space.end());
        space.take_behind(bytes.ok_or_else(|| misplaced(offset, length, place))?);
    }
    Ok(space)
}

fn misplaced(offset: u64, length: u64, place: &DbPath) -> EngineError {
    place.corrupt(format!("a long value of {length} bytes cannot lie at {offset}"))
}

/// The values that a commit adds and removes. If the commit fails, their space stays taken until the next opening.
pub(crate) struct Edit<'e> {
    values: &'e Values,
    allocator: MutexGuard<'e, Allocator>,
    /// Values and their padding that are still to be written, and where.
    run: Vec<&'e [u8]>,
    at: Range<u64>,
    added: Vec<Pointer>,
    removed: Vec<Pointer>,
}

impl<'e> Edit<'e> {
    /// What the row of this value has to store: the value, or a pointer to it.
    pub(crate) fn store(&mut self, value: &'e [u8]) -> Result<Cow<'e, [u8]>, EngineError> {
        if !Pointer::is_needed(value) {
            return Ok(value.into());
        }
        let padded = (value.len() as u64).next_multiple_of(SECTOR);
        let offset = self.allocator.space.take(padded);
        if offset != self.at.end || self.at.end - self.at.start >= RUN {
            self.write_run()?;
            self.at.start = offset;
        }
        self.at.end = offset + padded;
        self.run.push(value);
        let padding = &[0; SECTOR as usize][..padded as usize - value.len()];
        self.run.extend(Some(padding).filter(|padding| !padding.is_empty()));
        let pointer = Pointer::to(value, offset);
        self.added.push(pointer);
        Ok(pointer.encode().into())
    }

    fn write_run(&mut self) -> Result<(), EngineError> {
        if !self.run.is_empty() {
            self.values.file.write(self.at.start, &self.run)?;
            self.run.clear();
        }
        Ok(())
    }

    /// Takes note that the row with this pointer is gone.
    pub(crate) fn remove(&mut self, pointer: Pointer) {
        self.removed.push(pointer);
    }

    pub(crate) fn has_added(&self) -> bool {
        !self.added.is_empty()
    }

    /// Writes the last values, and enters all changes into the transaction.
    pub(crate) fn complete(
        &mut self,
        write: &WriteTransaction,
        place: &DbPath,
    ) -> Result<(), EngineError> {
        if self.added.is_empty() && self.removed.is_empty() {
            return Ok(());
        }
        self.write_run()?;
        let failed = |error| place.storage("write", error);
        let mut places = write.open_table(PLACES).map_err(|error| place.table("write", error))?;
        for Pointer { offset, length, .. } in &self.added {
            places.insert(offset, length).map_err(failed)?;
        }
        for &Pointer { offset, length, .. } in &self.removed {
            if places.remove(offset).map_err(failed)?.is_none_or(|known| known.value() != length) {
                return Err(misplaced(offset, length, place));
            }
        }
        Ok(())
    }

    /// To be called once the transaction is committed.
    pub(crate) fn committed(mut self, durability: Durability) {
        if !self.removed.is_empty() {
            let bytes = self.removed.iter().filter_map(|gone| sectors(gone.offset, gone.length));
            let hold = std::mem::take(&mut *self.values.hold.lock());
            self.allocator.removals.push_back((hold, bytes.collect()));
        }
        if durability == Durability::Durable {
            self.allocator.durable = self.allocator.removals.len();
        }
    }
}
