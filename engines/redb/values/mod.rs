//! Stores large values in a separate value file. Their rows in redb hold pointers.
//!
//! redb would zero a page for each such value, copy the value into it, cache it, write it
//! separately, and read it again to delete it. This module writes values in long runs, directly
//! from the batch's memory. A run fills complete sectors, and has no padding between its values. A
//! sector is free once its last value is removed.
//!
//! Only redb records which bytes of the value file are live, so a redb commit covers both files.
//! Two rules make this safe:
//!
//! - Values are written before the commit that stores their pointers, and synced before that commit
//!   becomes durable.
//! - The space of a removed value is reused only when the removal is durable, and no older view is
//!   open.
//!
//! The cost is that each read of a large value takes a system call and a checksum, and that neither
//! file can use the free space of the other.

mod file;
mod pointer;
mod space;

use std::borrow::Cow;
use std::collections::VecDeque;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use engine_api::{Durability, EngineError};
use engine_shared::shrink::Vacated;
use parking_lot::{Mutex, MutexGuard};
use redb::{
    ReadTransaction, ReadableTable, StorageError, TableDefinition, TableError, WriteTransaction,
};

pub(crate) use self::file::{ValueFile, any_filled, path, paths};
pub(crate) use self::pointer::Pointer;
use self::pointer::{LONG, SECTOR, sectors};
use self::space::FreeList;
use crate::store::DbPath;

/// The offset and length of each value. With this table, opening finds the free space without
/// scanning all rows.
const PLACES: TableDefinition<'static, u64, u64> = TableDefinition::new("quorate.values");

/// A run is written once it has this many bytes, while its values are still in the CPU cache from
/// checksumming.
const RUN: u64 = 1 << 20;

/// Prevents the current values from being overwritten. A view takes a pin before it starts its read
/// transaction.
#[derive(Clone, Default)]
pub(crate) struct ReadPin(Arc<()>);

/// The large values of a redb file.
pub(crate) struct Values {
    pub(crate) number: u64,
    pub(crate) file: ValueFile,
    /// The pin shared by all views created since the last removal.
    hold: Mutex<ReadPin>,
    allocator: Mutex<Allocator>,
    /// The bytes of the sectors that hold live values. It is kept outside `allocator`, which is
    /// locked for a whole commit.
    live_bytes: AtomicU64,
    /// The length of all live values.
    value_bytes: AtomicU64,
}

/// Tracks free space, and space that is waiting to become free.
struct Allocator {
    space: FreeList,
    /// For each commit that removed values, oldest first: the pin of the views that precede it, and
    /// the byte ranges to free.
    removals: VecDeque<(ReadPin, Vec<Range<u64>>)>,
    /// How many of the `removals` are durable.
    durable: usize,
    /// The bytes of all `removals`.
    removed_bytes: u64,
    /// How many removals have left the queue.
    freed: u64,
}

impl Allocator {
    /// Frees the space of durable removals that no view can read. Stops at the first pinned
    /// removal, because its views can also read everything that was removed later.
    fn free_unused(&mut self) {
        while self.durable > 0
            && let Some((_, removed)) =
                self.removals.pop_front_if(|(hold, _)| Arc::get_mut(&mut hold.0).is_some())
        {
            self.durable -= 1;
            self.freed += 1;
            for bytes in removed {
                self.removed_bytes -= bytes.end - bytes.start;
                self.space.free(bytes);
            }
        }
    }
}

impl Values {
    /// Opens value file `number` next to the redb file at `data`. `read` is a transaction on that
    /// redb file.
    pub(crate) fn open(
        data: &Path,
        number: u64,
        read: &ReadTransaction,
        place: &DbPath,
    ) -> Result<Self, EngineError> {
        let (space, value_bytes) = read_space(read, place)?;
        let file = ValueFile::open(data, number, space.end())?;
        let live_bytes = AtomicU64::new(space.taken());
        let allocator = Mutex::new(Allocator {
            space,
            removals: VecDeque::new(),
            durable: 0,
            removed_bytes: 0,
            freed: 0,
        });
        let value_bytes = AtomicU64::new(value_bytes);
        Ok(Values { number, file, hold: Mutex::default(), allocator, live_bytes, value_bytes })
    }

    pub(crate) fn value_bytes(&self) -> u64 {
        self.value_bytes.load(Ordering::Relaxed)
    }

    /// Begins a shrink at the start of the file, or ends it.
    pub(crate) fn set_shrinking(&self, is_shrinking: bool) {
        self.allocator.lock().space.vacated = is_shrinking.then(|| Vacated::at(0));
    }

    /// The offset up to which the running shrink has packed the values.
    pub(crate) fn frontier(&self) -> u64 {
        self.allocator.lock().space.vacated.map_or(0, |vacated| vacated.frontier)
    }

    /// Records that the next commit removes the last values before `end` and behind the frontier.
    pub(crate) fn vacate_to(&self, end: u64) {
        if let Some(vacated) = &mut self.allocator.lock().space.vacated {
            vacated.end = vacated.end.max(end);
        }
    }

    /// How many commits have removed values.
    pub(crate) fn removals(&self) -> u64 {
        let allocator = self.allocator.lock();
        allocator.freed + allocator.removals.len() as u64
    }

    /// Whether the space of the first `removals` can be reused.
    pub(crate) fn has_freed(&self, removals: u64) -> bool {
        let mut allocator = self.allocator.lock();
        allocator.free_unused();
        allocator.freed >= removals
    }

    /// Cuts off the free end of the file, which neither the durable state nor a view needs.
    pub(crate) fn truncate(&self) -> Result<(), EngineError> {
        let allocator = self.allocator.lock();
        self.file.truncate(allocator.space.end())
    }

    /// `size` and `used` are those of both files, and `used` assumes full pages.
    pub(crate) fn state(&self, size: u64, used: u64) -> engine_api::ValueFile {
        let (length, live) = (self.file.length(), self.live_bytes.load(Ordering::Relaxed));
        // redb merges a page only once less than a third of it is used.
        let pages_max = 3 * used.saturating_sub(live);
        engine_api::ValueFile {
            value_bytes_min: LONG,
            free_bytes: length.saturating_sub(live),
            other_free_bytes: size.saturating_sub(length + pages_max),
        }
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
            freed: Vec::new(),
        }
    }
}

/// Returns the free space, and the length of all values.
fn read_space(read: &ReadTransaction, place: &DbPath) -> Result<(FreeList, u64), EngineError> {
    let (mut space, mut value_bytes) = (FreeList::default(), 0);
    let places = match read.open_table(PLACES) {
        Ok(places) => places,
        Err(TableError::TableDoesNotExist(_)) => return Ok((space, 0)),
        Err(error) => return Err(place.table("read", error)),
    };
    let failed = |error| place.storage("read", error);
    let mut end = 0;
    for row in places.iter().map_err(failed)? {
        let (offset, length) =
            row.map(|(key, value)| (key.value(), value.value())).map_err(failed)?;
        let bytes = sectors(offset, length).filter(|_| offset >= end);
        let bytes = bytes.ok_or_else(|| misplaced(offset, length, place))?;
        space.take_behind(bytes.start.max(space.end())..bytes.end);
        end = offset + length;
        value_bytes += length;
    }
    Ok((space, value_bytes))
}

/// Returns the sectors that the `removed` bytes cover, except for a first or last sector that is
/// shared with another value.
fn unused_sectors(
    places: &impl ReadableTable<u64, u64>,
    removed: Range<u64>,
) -> Result<Range<u64>, StorageError> {
    let mut unused = removed.start - removed.start % SECTOR..removed.end.next_multiple_of(SECTOR);
    if let Some((offset, length)) = places.range(..removed.start)?.next_back().transpose()?
        && offset.value().saturating_add(length.value()) > unused.start
    {
        unused.start += SECTOR;
    }
    if let Some((offset, _)) = places.range(removed.end..)?.next().transpose()?
        && offset.value() < unused.end
    {
        unused.end -= SECTOR;
    }
    Ok(unused)
}

fn misplaced(offset: u64, length: u64, place: &DbPath) -> EngineError {
    place.corrupt(format!("a large value of {length} bytes cannot lie at {offset}"))
}

/// The values that a commit adds and removes. If the commit fails, their space stays allocated
/// until the engine is reopened.
pub(crate) struct Edit<'e> {
    values: &'e Values,
    allocator: MutexGuard<'e, Allocator>,
    /// The values that are not yet written, and their byte range in the file.
    run: Vec<&'e [u8]>,
    at: Range<u64>,
    added: Vec<Pointer>,
    removed: Vec<Pointer>,
    /// The sectors that have lost their last value.
    freed: Vec<Range<u64>>,
}

impl<'e> Edit<'e> {
    /// Returns the bytes to store in the row: the value itself, or a pointer if the value goes to
    /// the value file.
    pub(crate) fn store(&mut self, value: &'e [u8]) -> Result<Cow<'e, [u8]>, EngineError> {
        if !Pointer::is_needed(value) {
            return Ok(value.into());
        }
        let length = value.len() as u64;
        let more =
            self.at.end.next_multiple_of(SECTOR)..(self.at.end + length).next_multiple_of(SECTOR);
        let is_open = (1..RUN).contains(&(self.at.end - self.at.start));
        if !(is_open && self.allocator.space.try_extend(more, length)) {
            self.write_run()?;
            let start = self.allocator.space.take(length.next_multiple_of(SECTOR));
            self.at = start..start;
        }
        let pointer = Pointer::to(value, self.at.end);
        self.at.end += length;
        self.run.push(value);
        self.added.push(pointer);
        Ok(pointer.encode().into())
    }

    fn write_run(&mut self) -> Result<(), EngineError> {
        if !self.run.is_empty() {
            let padding = (self.at.end.next_multiple_of(SECTOR) - self.at.end) as usize;
            if padding > 0 {
                self.run.push(&[0; SECTOR as usize][..padding]);
            }
            self.values.file.write(self.at.start, &self.run)?;
            self.run.clear();
        }
        Ok(())
    }

    /// Records that the row with this pointer has been deleted or overwritten.
    pub(crate) fn remove(&mut self, pointer: Pointer) {
        self.removed.push(pointer);
    }

    pub(crate) fn has_added(&self) -> bool {
        !self.added.is_empty()
    }

    /// Writes the remaining values, and records all changes in the transaction's `PLACES` table.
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
        self.removed.sort_unstable_by_key(|gone| gone.offset);
        let adjoin = |a: &Pointer, b: &Pointer| b.offset - a.offset == a.length;
        for run in self.removed.chunk_by(adjoin) {
            let (start, mut end) = (run[0].offset, 0);
            for &Pointer { offset, length, .. } in run {
                if places
                    .remove(offset)
                    .map_err(failed)?
                    .is_none_or(|known| known.value() != length)
                {
                    return Err(misplaced(offset, length, place));
                }
                end = offset + length;
            }
            let unused = unused_sectors(&places, start..end).map_err(failed)?;
            self.freed.extend(Some(unused).filter(|unused| !unused.is_empty()));
        }
        Ok(())
    }

    /// Queues the space of the removed values for reuse. Call this once the transaction is
    /// committed.
    pub(crate) fn committed(mut self, durability: Durability) {
        let length = |values: &[Pointer]| values.iter().map(|it| it.length).sum::<u64>();
        let value_bytes = self.values.value_bytes() + length(&self.added) - length(&self.removed);
        self.values.value_bytes.store(value_bytes, Ordering::Relaxed);
        if !self.removed.is_empty() {
            let hold = std::mem::take(&mut *self.values.hold.lock());
            let freed: u64 = self.freed.iter().map(|bytes| bytes.end - bytes.start).sum();
            self.allocator.removed_bytes += freed;
            self.allocator.removals.push_back((hold, std::mem::take(&mut self.freed)));
        }
        if durability == Durability::Durable {
            self.allocator.durable = self.allocator.removals.len();
        }
        let live_bytes = self.allocator.space.taken().saturating_sub(self.allocator.removed_bytes);
        self.values.live_bytes.store(live_bytes, Ordering::Relaxed);
    }
}
