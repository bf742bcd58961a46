//! Defragmentation in place, for a disk that has no room for a copy.
//!
//! A shrink passes through a file once, from its start to its end. Each step rewrites the next few
//! MiB of live data directly behind the data of the step before. So the gaps that it passes merge
//! into one free range, which grows and moves towards the end of the file, where it is cut off:
//!
//! ```text
//! | packed | vacated        | not yet moved, with gaps |
//!          ^ frontier       ^ end
//! ```
//!
//! Data that does not fit the vacated range yet, as in the first step, goes to a later gap or to
//! the end of the file, and moves again when the pass gets there. So a file grows by about one step
//! at most. Moving only the end of a file into its gaps would write less, but it fails once a value
//! fits no gap, and it keeps the space that deleted values leave within pages.
//!
//! Each step is an ordinary durable commit that changes no row, so a crash needs no recovery of its
//! own. The next step waits until no view reads the old places.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use engine_api::EngineError;

use crate::files::failed;
use crate::free_space::{FileSystem, free_bytes, show_freed_blocks_at};
use crate::reclaim::{ALONE, BETWEEN_SLICES, ReclaimLock, reserve};

/// The bounds of a step. Commits wait while one is read, written and synced.
const STEP_BYTES_MIN: u64 = 64 << 10;
const STEP_BYTES_MAX: u64 = 4 << 20;
/// The disk space that a step may take besides its data, for branches and checksums.
const COMMIT_BYTES: u64 = 1 << 20;
/// A view that stays open for this long ends a shrink.
const VIEW_PATIENCE: Duration = Duration::from_secs(60);
const VIEW_POLL: Duration = Duration::from_millis(2);
/// A pass ends once it has reached the end of the file this often. Commits that fill the vacated
/// range could otherwise keep it going.
pub const ENDS_MAX: u32 = 4;

/// The range of a file that a shrink has emptied, in the units of the file's allocator.
#[derive(Clone, Copy, Debug)]
pub struct Vacated {
    pub frontier: u64,
    pub end: u64,
}

impl Vacated {
    pub fn at(start: u64) -> Self {
        Vacated { frontier: start, end: start }
    }

    /// Whether an allocation may begin at `start`. Parts of the range become free at different
    /// times, and data in its middle would keep the file from being cut there.
    pub fn allows(self, start: u64) -> bool {
        start <= self.frontier || start >= self.end
    }

    /// Records an allocation.
    pub fn note(&mut self, taken: Range<u64>) {
        if taken.start <= self.frontier {
            self.frontier = self.frontier.max(taken.end);
            self.end = self.end.max(self.frontier);
        }
    }
}

/// Sizes and paces the steps of a shrink, and ends it before it takes the space that commits need.
pub struct Steps<'t> {
    turn: &'t ReclaimLock,
    path: &'t Path,
    bytes_max: u64,
    /// In bytes per second. With 0 or [`ALONE`], there is no limit.
    rate: u64,
    due: Instant,
    /// The free space that has to remain.
    free_min: u64,
    /// The free space after the last sync of the file system.
    synced_free: u64,
}

impl<'t> Steps<'t> {
    /// Begins to shrink the file at `path`, which has `size` bytes.
    pub fn new(turn: &'t ReclaimLock, path: &'t Path, size: u64, rate: u64) -> Self {
        let free = free_after_sync(path).unwrap_or(0);
        Steps {
            turn,
            path,
            bytes_max: STEP_BYTES_MAX.min(size / 16),
            rate,
            due: Instant::now(),
            free_min: if rate == ALONE { 0 } else { reserve(free) },
            synced_free: free,
        }
    }

    /// Waits until the next step is due, and returns how many bytes it should move.
    ///
    /// # Errors
    /// `Cancelled`, or `Io` if the disk has no room for a step.
    pub fn begin(&mut self) -> Result<u64, EngineError> {
        BETWEEN_SLICES.with_borrow_mut(|hook| hook.iter_mut().for_each(|hook| hook()));
        self.turn.wait_until(self.due)?;
        if let Some(disk) = self.disk().filter(|disk| disk.is_copy_on_write)
            && disk.free_bytes + self.bytes_max.min(disk.free_bytes / 8) < self.synced_free
        {
            self.synced_free = free_after_sync(self.path).unwrap_or(0);
        }
        let free = self.disk().map_or(u64::MAX, |disk| disk.free_bytes);
        self.synced_free = self.synced_free.max(free);
        let bytes = self.bytes_max.min(free / 16).max(STEP_BYTES_MIN);
        self.check_room(bytes)?;
        if self.rate > 0 {
            self.due = Instant::now() + Duration::from_secs_f64(bytes as f64 / self.rate as f64);
        }
        Ok(bytes)
    }

    /// Fails unless the disk has room for a commit of `bytes`. A commit that found the disk full
    /// would stop the engine.
    pub fn check_room(&self, bytes: u64) -> Result<(), EngineError> {
        let needed = bytes + COMMIT_BYTES + self.free_min;
        let short = self.disk().filter(|disk| disk.free_bytes < needed);
        let free = short.and_then(|_| free_after_sync(self.path));
        let Some(free) = free.filter(|free| *free < needed) else { return Ok(()) };
        let why = format!(
            "the next step needs {} MiB, and the disk has {} MiB left; make room on the disk, or \
             delete the snapshots and reflink copies that share the blocks of this file",
            needed.div_ceil(1 << 20),
            free >> 20
        );
        Err(failed("shrink", self.path, io::Error::new(io::ErrorKind::StorageFull, why)))
    }

    /// Waits until the views that are older than the last step `are_closed`.
    ///
    /// # Errors
    /// `Cancelled`, or `Io` if one stays open.
    pub fn wait_for_views(&self, are_closed: impl Fn() -> bool) -> Result<(), EngineError> {
        let deadline = Instant::now() + VIEW_PATIENCE;
        while !are_closed() {
            if Instant::now() >= deadline {
                let why = "a long read, such as a snapshot that is being sent, holds its pages; \
                           try again when that has ended";
                return Err(failed("shrink", self.path, io::Error::other(why)));
            }
            self.turn.wait_until(Instant::now() + VIEW_POLL)?;
        }
        Ok(())
    }

    fn disk(&self) -> Option<FileSystem> {
        FileSystem::of(self.path).ok().filter(|disk| disk.size_bytes > 0)
    }
}

/// Returns the free space, with the blocks that earlier overwrites have left.
fn free_after_sync(path: &Path) -> Option<u64> {
    show_freed_blocks_at(path);
    free_bytes(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_start_of_the_vacated_range_is_given_out() {
        let mut vacated = Vacated { frontier: 10, end: 20 };
        let allowed = [9, 10, 11, 19, 20].map(|start| vacated.allows(start));
        assert_eq!(allowed, [true, true, false, false, true]);
        let mut after = |taken| {
            vacated.note(taken);
            (vacated.frontier, vacated.end)
        };
        let found = [2..4, 20..30, 8..12, 12..25].map(&mut after);
        assert_eq!(found, [(10, 20), (10, 20), (12, 20), (25, 25)]);
    }
}
