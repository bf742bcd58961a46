//! Online defragmentation: copies an engine's rows into a new file while commits continue.
//!
//! Rows are copied in small slices, table by table (`ORDER`) and in key order. A long-lived view
//! would prevent page reuse and make the old file grow, so each slice uses the newest view that it
//! can get without waiting. Commits record the keys that they change ([`Changes`]). On each new
//! view, changed keys at or before the copy's position are copied again. Changed keys after that
//! position are ignored, since the copy will reach them. So this invariant holds after each slice:
//!
//! > up to the copy's position, the new file equals the slice's view.
//!
//! Slices are small and their pages are written back gradually, so the copy stalls neither commits
//! nor the WAL on the same disk for long. While there are commits, the copy is also throttled to
//! the slowest rate at which it finishes before the client times out. etcd's tools time out after a
//! few seconds.
//!
//! An engine calls [`Copier::copy_all`] and then [`Copier::catch_up`], both while commits continue.
//! Then it blocks commits and calls [`Copier::complete`] for the small remainder. The engine must
//! itself ensure that a crash leaves either the old file or the new one.

use std::cell::RefCell;
use std::io;
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use engine_api::{
    Batch, Durability, EngineError, Op, OptionKind, OptionSpec, Options, Table, View,
};
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::ONE_AT_A_TIME;
use crate::files::{failed, free_bytes};

/// The order in which tables are copied. The largest, the key table, comes last. Its new rows are
/// appended at the end, so the copy reaches them without copying anything twice.
const ORDER: [Table; Table::ALL.len()] = [
    Table::Alarm,
    Table::Auth,
    Table::AuthRoles,
    Table::AuthUsers,
    Table::Cluster,
    Table::Lease,
    Table::Members,
    Table::MembersRemoved,
    Table::Meta,
    Table::Key,
];

/// The bytes of rows per slice. This bounds memory, the age of a view, and how long a request may
/// have to wait for the CPU (a millisecond or two).
const SLICE_BYTES: u64 = 128 << 10;

/// The memory overhead of a row in a slice: its batch operation.
const SLICE_ROW_BYTES: u64 = 100;

/// The approximate overhead of a row in a file.
const ROW_BYTES: u64 = 8;

/// The bytes copied between syncs in the first pass. Regular syncs keep each sync short, and let
/// redb reuse the pages that earlier slices freed. No view stays open across a sync.
const SYNC_BYTES: u64 = 32 << 20;

/// The copy has caught up with the commits when a round copies fewer bytes than this.
const CAUGHT_UP_BYTES: u64 = 256 << 10;

/// The bytes copied between syncs while catching up. The value is small, to leave little for the
/// final sync, during which commits are blocked.
const CATCH_UP_SYNC_BYTES: u64 = 4 << 20;

/// The number of catch-up rounds after which the copy fails. Each round is shorter than the
/// previous one, unless commits outpace the copy.
const CATCH_UPS_MAX: usize = 16;

/// Below this much free space, a disk counts as nearly full. A reclaim must leave
/// `min(free, LOW_SPACE_BYTES) / 2` bytes free.
const LOW_SPACE_BYTES: u64 = 64 << 20;

/// The bytes copied between checks of the free disk space.
const SPACE_CHECK_BYTES: u64 = 8 << 20;

/// The memory limit for tracking changed keys. Exceeding it means that commits have outpaced the
/// copy, so the copy fails.
const NOTED_BYTES_MAX: usize = 64 << 20;

/// The option that sets the copy rate, for engines that reclaim space by copying.
pub const RECLAIM_RATE: OptionSpec = OptionSpec {
    name: "reclaim-mib-per-second",
    kind: OptionKind::Number { min: 0, max: 1 << 20, unit: "MiB/s" },
    default: "0",
    help: "how fast reclaim copies, and a quarter of it while there are writes; 0: it chooses, to be done in a \
           few seconds",
};

/// A special rate for an engine that nothing else is using. The copy is then unthrottled, and may
/// use all free disk space.
pub const ALONE: u64 = u64::MAX;

/// Returns the value of [`RECLAIM_RATE`] in bytes per second. 0 means that the rate is chosen
/// automatically.
///
/// # Panics
/// If the engine has no such option.
pub fn reclaim_rate(options: &Options) -> u64 {
    options.number(RECLAIM_RATE.name) << 20
}

/// Returns how many of `free` bytes a reclaim must leave to commits.
pub fn reserve(free: u64) -> u64 {
    free.min(LOW_SPACE_BYTES) / 2
}

/// Fails if writing `left` more bytes would nearly fill the disk of `path`, which has `free` bytes
/// available. Commits continue during a reclaim, and a commit that finds the disk full stops the
/// member.
pub fn check_space(path: &Path, free: u64, left: u64) -> Result<(), EngineError> {
    if free.saturating_sub(left) >= reserve(free) {
        return Ok(());
    }
    let what = format!(
        "it takes about {} MiB more, and the disk has {} MiB left, which writes need",
        left.div_ceil(1 << 20),
        free >> 20
    );
    Err(failed("reclaim space in", path, io::Error::new(io::ErrorKind::StorageFull, what)))
}

thread_local! {
    /// A hook that a copy on this thread calls after each slice. A test uses the hook to interleave
    /// commits with slices, so that its result does not depend on thread scheduling.
    pub static BETWEEN_SLICES: RefCell<Option<Box<dyn FnMut()>>> = const { RefCell::new(None) };
}

/// Allows one reclaim of an engine at a time, and lets it be cancelled.
#[derive(Default)]
pub struct ReclaimLock {
    running: Mutex<()>,
    cancelled: Mutex<bool>,
    changed: Condvar,
}

impl ReclaimLock {
    /// Waits for any running reclaim to finish, then starts a new one, which lasts until the guard
    /// is dropped.
    pub fn begin(&self) -> MutexGuard<'_, ()> {
        let running = self.running.lock();
        // Any earlier cancellation was meant for a previous reclaim.
        *self.cancelled.lock() = false;
        running
    }

    /// Makes the running reclaim fail with `Cancelled`.
    pub fn cancel(&self) {
        *self.cancelled.lock() = true;
        self.changed.notify_all();
    }

    /// Fails with `Cancelled` if the reclaim was cancelled.
    pub fn check(&self) -> Result<(), EngineError> {
        if *self.cancelled.lock() { Err(EngineError::Cancelled) } else { Ok(()) }
    }

    /// Waits until `deadline`.
    ///
    /// # Errors
    /// `Cancelled` if the reclaim is cancelled, even if the deadline has already passed.
    pub fn wait_until(&self, deadline: Instant) -> Result<(), EngineError> {
        let mut cancelled = self.cancelled.lock();
        while !*cancelled && !self.changed.wait_until(&mut cancelled, deadline).timed_out() {}
        if *cancelled { Err(EngineError::Cancelled) } else { Ok(()) }
    }
}

/// Tracks the keys that commits change during a reclaim. The engine must hold its commit lock to
/// access this struct.
#[derive(Default)]
pub struct Changes(Option<DirtyKeys>);

/// Keys that commits have changed between two slices.
#[derive(Default)]
pub struct DirtyKeys {
    keys: Vec<(Table, Bytes)>,
    bytes: usize,
    overflowed: bool,
}

impl DirtyKeys {
    /// Returns the keys, or `None` if they were too many to track.
    pub fn into_keys(self) -> Option<Vec<(Table, Bytes)>> {
        (!self.overflowed).then_some(self.keys)
    }
}

impl Changes {
    /// Starts tracking.
    pub fn begin(&mut self) {
        self.0 = Some(DirtyKeys::default());
    }

    /// Stops tracking, and discards the recorded keys.
    pub fn end(&mut self) {
        self.0 = None;
    }

    /// Records the keys of a committed batch.
    pub fn note(&mut self, batch: &Batch) {
        let Some(noted) = self.0.as_mut().filter(|noted| !noted.overflowed) else { return };
        for op in &batch.ops {
            let (Op::Put { table, key, .. } | Op::Delete { table, key }) = op;
            noted.bytes += key.len() + size_of::<(Table, Bytes)>();
            // Copy the key, which may otherwise keep a whole request's buffer alive.
            noted.keys.push((*table, Bytes::copy_from_slice(key)));
        }
        if noted.bytes > NOTED_BYTES_MAX {
            *noted = DirtyKeys { overflowed: true, ..DirtyKeys::default() };
        }
    }

    /// Returns the keys recorded since the last call.
    ///
    /// # Panics
    /// If tracking was not started with [`Changes::begin`].
    pub fn take(&mut self) -> DirtyKeys {
        std::mem::take(self.0.as_mut().expect("changes are noted while a reclaim runs"))
    }
}

/// A view of all committed rows, and the keys changed since the previous view. No commit may run
/// between opening the view and taking the keys.
pub struct CommittedView<'v> {
    pub view: Box<dyn View + 'v>,
    pub changed: DirtyKeys,
}

/// The progress of the copy. All tables before `ORDER[table]` have been copied, as have the keys of
/// `ORDER[table]` up to and including `key`.
#[derive(Default)]
struct Position {
    table: usize,
    key: Option<Bytes>,
}

impl Position {
    fn covers(&self, table: Table, key: &[u8]) -> bool {
        let table = ORDER.iter().position(|t| *t == table).expect("the order holds every table");
        table < self.table
            || (table == self.table && self.key.as_ref().is_some_and(|last| key <= &last[..]))
    }
}

/// A configured rate is divided by this while there are commits.
const BUSY_RATE_DIVISOR: u64 = 4;

/// The engine counts as busy for this long after a commit. One slice without a commit does not show
/// that it is idle, since many slices fit between two commits.
const IDLE_AFTER: Duration = Duration::from_secs(1);

/// The target duration of a copy on a busy engine, if no rate is set. A slower copy would disturb
/// requests less. But clients time out after five seconds, the copy takes twice as long on a loaded
/// machine, and the catch-up needs time too.
const TARGET_DURATION: Duration = Duration::from_millis(1500);

/// The highest automatic rate on a busy engine, in bytes per second. If this rate is too low to
/// finish within [`TARGET_DURATION`], the copy takes longer.
const RATE_MAX: u64 = 256 << 20;

/// Automatic throttling ends this long after the start of the copy. The remaining rows are copied
/// at full speed, because the client will soon time out.
const PACED_MAX: Duration = Duration::from_secs(2);

/// Throttles a copy by deciding when the next slice may begin.
struct CopyThrottle {
    /// The configured rate in bytes per second, which applies while there are no commits. 0 if no
    /// rate is set.
    rate: u64,
    began: Instant,
    /// The expected number of bytes to copy. If `copied` exceeds it, commits are outpacing the
    /// copy, so `BUSY_RATE_DIVISOR` no longer applies. Above `2 * live`, the copy is not throttled
    /// at all.
    live: u64,
    copied: u64,
    /// The start time of the last slice that saw a new commit.
    disturbed: Option<Instant>,
    due: Instant,
}

impl CopyThrottle {
    fn new(rate: u64, live: u64, now: Instant) -> Self {
        CopyThrottle { rate, began: now, live, copied: 0, disturbed: None, due: now }
    }

    /// Accounts for `slice`, which began at `began`, and returns the time at which the next slice
    /// may begin.
    fn next(&mut self, slice: &Slice, began: Instant) -> Instant {
        self.copied += slice.bytes;
        if slice.met_commits {
            self.disturbed = Some(began);
        }
        if self.copied / 2 > self.live {
            return began;
        }
        let calm = self.disturbed.is_none_or(|last| began - last >= IDLE_AFTER);
        if self.rate == 0 {
            // Schedule by the fraction copied, so that later slices make up for a slow one.
            let takes = TARGET_DURATION.max(Duration::from_secs(self.live / RATE_MAX));
            let share = self.copied.min(self.live) as f64 / self.live as f64;
            return if calm { began } else { self.began + takes.mul_f64(share).min(PACED_MAX) };
        }
        let weight = if calm || self.copied > self.live { 1 } else { BUSY_RATE_DIVISOR };
        let takes = Duration::from_secs_f64((slice.bytes * weight) as f64 / self.rate as f64);
        self.due = self.due.max(began) + takes;
        self.due
    }
}

/// The result of copying a slice.
struct Slice {
    /// Bytes of rows written to the new file.
    bytes: u64,
    /// Whether there were commits since the previous slice.
    met_commits: bool,
    at_end: bool,
}

/// Returns a current view. Waits if a commit is in progress.
pub type NextView<'a, 'v> = &'a mut dyn FnMut() -> Result<CommittedView<'v>, EngineError>;

/// Returns a current view, or `None` if a commit is in progress.
pub type TryNextView<'a, 'v> =
    &'a mut dyn FnMut() -> Result<Option<CommittedView<'v>>, EngineError>;

/// Commits a batch to the new file, like [`Engine::commit`](engine_api::Engine::commit). Readers do
/// not see the new file yet.
pub type Commit<'a> = &'a mut dyn FnMut(&Batch, Durability) -> Result<(), EngineError>;

/// Copies an engine's rows into a new file, as the module documentation describes.
pub struct Copier<'t> {
    turn: &'t ReclaimLock,
    /// The path of the old file, for error messages.
    path: PathBuf,
    position: Position,
    pace: CopyThrottle,
    /// The total size of the rows when the copy started.
    live: u64,
    /// The copy fails after this many bytes, because commits are then outpacing it.
    bytes_max: u64,
    /// Returns the free disk space, or `None` if it is unknown or the copy may use all of it.
    free: Box<dyn Fn() -> Option<u64> + 't>,
}

impl<'t> Copier<'t> {
    /// Starts a copy of the file at `path`, whose rows take `live` bytes. `rate` is in bytes per
    /// second, 0 for automatic, or [`ALONE`]. Cancelling `turn` aborts the copy.
    pub fn new(turn: &'t ReclaimLock, path: PathBuf, live: u64, rate: u64) -> Self {
        let file = path.clone();
        Copier {
            turn,
            path,
            position: Position::default(),
            // Add a fixed margin to the expected size, for rows that change during a short copy.
            pace: CopyThrottle::new(rate, live.saturating_add(32 << 20), Instant::now()),
            live,
            bytes_max: live.saturating_mul(4).saturating_add(1 << 30),
            free: match rate {
                ALONE => Box::new(|| None),
                _ => Box::new(move || free_bytes(&file)),
            },
        }
    }

    /// Copies all rows while commits continue. The copied rows are durable when this returns.
    ///
    /// # Errors
    /// `Cancelled`, or `Io` if commits outpace the copy or the copy would leave too little disk
    /// space for commits.
    pub fn copy_all<'v>(
        &mut self,
        next: NextView<'_, 'v>,
        newer: TryNextView<'_, 'v>,
        commit: Commit<'_>,
    ) -> Result<(), EngineError> {
        let mut unsynced = 0;
        let mut last = None;
        let mut look_at = 0;
        loop {
            if self.pace.copied >= look_at {
                self.check_space()?;
                look_at = self.pace.copied + SPACE_CHECK_BYTES;
            }
            let began = Instant::now();
            let committed = match last.take() {
                // Reuse the last view rather than wait for a running commit and its sync.
                Some(view) => {
                    newer()?.unwrap_or(CommittedView { view, changed: DirtyKeys::default() })
                }
                None => next()?,
            };
            let alone = ONE_AT_A_TIME.lock();
            let slice = self.copy_slice(&*committed.view, committed.changed, commit)?;
            drop(alone);
            unsynced += slice.bytes;
            let due = self.pace.next(&slice, began);
            let sync = slice.at_end || unsynced >= SYNC_BYTES;
            // Drop the view before any wait, since it pins pages of the old file.
            last = (!sync && due <= Instant::now()).then_some(committed.view);
            if sync {
                commit(&Batch::default(), Durability::Durable)?;
                unsynced = 0;
            }
            if slice.at_end {
                return Ok(());
            }
            if self.pace.copied > self.bytes_max {
                return Err(self.outrun());
            }
            BETWEEN_SLICES.with_borrow_mut(|hook| hook.iter_mut().for_each(|hook| hook()));
            self.turn.wait_until(due)?;
        }
    }

    /// Copies the changes committed since the first pass, until the remainder is small enough to
    /// copy with commits blocked.
    ///
    /// # Errors
    /// `Cancelled`, or `Io` if commits outpace the copy.
    pub fn catch_up(
        &mut self,
        next: NextView<'_, '_>,
        commit: Commit<'_>,
    ) -> Result<(), EngineError> {
        let mut unsynced = 0;
        for _ in 0..CATCH_UPS_MAX {
            let bytes = self.round(next, commit)?;
            unsynced += bytes;
            // Many commits may arrive during a sync, so a round that syncs is never the last.
            if unsynced >= CATCH_UP_SYNC_BYTES {
                commit(&Batch::default(), Durability::Durable)?;
                unsynced = 0;
            } else if bytes < CAUGHT_UP_BYTES {
                return Ok(());
            }
        }
        Err(self.outrun())
    }

    /// Runs one catch-up round: copies slices until the end of the last table, without a sync.
    /// Returns the number of bytes copied.
    fn round(&mut self, next: NextView<'_, '_>, commit: Commit<'_>) -> Result<u64, EngineError> {
        let mut bytes = 0;
        loop {
            self.turn.check()?;
            let slice = self.copy_next(next, commit)?;
            bytes += slice.bytes;
            if slice.at_end {
                return Ok(bytes);
            }
            if bytes > self.bytes_max {
                return Err(self.outrun());
            }
        }
    }

    /// Copies the remainder, and makes the new file durable. The caller must block commits from
    /// before this call until the new file has replaced the old one.
    pub fn complete(
        mut self,
        next: NextView<'_, '_>,
        commit: Commit<'_>,
    ) -> Result<(), EngineError> {
        while !self.copy_next(next, commit)?.at_end {}
        commit(&Batch::default(), Durability::Durable)
    }

    /// Copies one slice from a current view.
    fn copy_next(
        &mut self,
        next: NextView<'_, '_>,
        commit: Commit<'_>,
    ) -> Result<Slice, EngineError> {
        let CommittedView { view, changed } = next()?;
        self.copy_slice(&*view, changed, commit)
    }

    /// Copies one slice, without a sync: first the `changed` keys, then up to [`SLICE_BYTES`] of
    /// further rows. It holds at most `2 * SLICE_BYTES` in memory, plus one row.
    fn copy_slice(
        &mut self,
        view: &dyn View,
        changed: DirtyKeys,
        commit: Commit<'_>,
    ) -> Result<Slice, EngineError> {
        if changed.overflowed {
            return Err(self.outrun());
        }
        let position = &mut self.position;
        let mut keys = changed.keys;
        let met_commits = !keys.is_empty();
        keys.retain(|(table, key)| position.covers(*table, key));
        keys.sort();
        keys.dedup();
        let mut batch = Batch::default();
        let (mut bytes, mut held) = (0, 0);
        for (table, key) in keys {
            let value = view.get(table, &key)?;
            let row = (key.len() + value.as_ref().map_or(0, Bytes::len)) as u64;
            bytes += row + ROW_BYTES;
            held += row + SLICE_ROW_BYTES;
            match value {
                Some(value) => batch.put(table, key, value),
                None => batch.delete(table, key),
            }
            // Committing part of a slice is safe: nobody reads the new file yet.
            if held >= SLICE_BYTES {
                commit(&std::mem::take(&mut batch), Durability::Buffered)?;
                held = 0;
            }
        }
        let mut held = 0;
        let at_end = loop {
            let table = ORDER[position.table];
            let from = match &position.key {
                Some(key) => Bound::Excluded(&key[..]),
                None => Bound::Unbounded,
            };
            let before = batch.len();
            let mut full = false;
            view.scan(table, from, Bound::Unbounded, &mut |key, value| {
                let row = (key.len() + value.len()) as u64;
                bytes += row + ROW_BYTES;
                held += row + SLICE_ROW_BYTES;
                batch.put(table, Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
                full = held >= SLICE_BYTES;
                if full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
            if let Some(Op::Put { key, .. }) = batch.ops[before..].last() {
                position.key = Some(key.clone());
            }
            if full {
                break false;
            }
            if position.table + 1 == ORDER.len() {
                break true;
            }
            *position = Position { table: position.table + 1, key: None };
        };
        commit(&batch, Durability::Buffered)?;
        Ok(Slice { bytes, met_commits, at_end })
    }

    /// Fails if the copy would use up the disk space that commits need.
    fn check_space(&self) -> Result<(), EngineError> {
        let left = self.live.saturating_sub(self.pace.copied);
        match (self.free)() {
            // The new file may be much smaller than `live` suggests, so fail only once the disk is
            // nearly full.
            Some(free) if free < LOW_SPACE_BYTES => check_space(&self.path, free, left),
            _ => Ok(()),
        }
    }

    fn outrun(&self) -> EngineError {
        let source =
            io::Error::other("commits are faster than the copy; try again at a calmer time");
        failed("reclaim space in", &self.path, source)
    }
}

#[cfg(test)]
mod tests;
