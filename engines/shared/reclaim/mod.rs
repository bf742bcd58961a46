//! Gives space back by copying an engine's rows into a new file, while commits go on.
//!
//! The new file is filled slice by slice, in the order of `ORDER` and of keys. Each slice has the newest view that can
//! be had without waiting: a view that stayed open would keep pages of the old file from being reused, and the file
//! would grow. The keys that commits change are noted ([`Changes`]), without values. When the view changes, the noted
//! keys at or below the position reached are read again from the new view and written to the new file. The noted keys
//! above it are dropped, because the copy will reach them. So after a slice:
//!
//! > up to the position, the new file equals the slice's view.
//!
//! The copy works in short slices, and its pages reach the disk a few at a time. So it holds up neither the commits
//! nor the write-ahead log on the same disk for long. While commits come, it also keeps to a pace: as slow as it can be
//! and still end while the caller waits. etcd's tools wait for a few seconds.
//!
//! An engine calls [`Copier::copy_all`] and then [`Copier::catch_up`], both while commits go on. Then it keeps commits
//! out and calls [`Copier::complete`] for the last small slice. The engine itself makes sure that a crash leaves the
//! old file or the new file.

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

/// The order of copying. The largest table comes last: it grows at its end, which the copy meets without
/// a note.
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

/// Bytes of rows copied in a slice, from one view: it bounds memory, the age of a view and how long a
/// CPU is taken (a millisecond or two, which a request may have to wait).
const SLICE_BYTES: u64 = 128 << 10;

/// Memory for a row within a slice beyond its bytes: the operation that carries it.
const SLICE_ROW_BYTES: u64 = 100;

/// The approximate bytes that a row takes in a file beyond its own bytes.
const ROW_BYTES: u64 = 8;

/// Bytes copied between two syncs of the first pass, so that no sync keeps the disk busy for long. redb also reuses the
/// pages that earlier slices have freed only after a sync. No view is open for longer than this.
const SYNC_BYTES: u64 = 32 << 20;

/// A round below this, in bytes, shows that the copy has caught up with the commits.
const CAUGHT_UP_BYTES: u64 = 256 << 10;

/// Bytes copied between two syncs of the rounds that catch up: few, because commits wait for the last sync.
const CATCH_UP_SYNC_BYTES: u64 = 4 << 20;

/// Rounds to catch up before the last slice. Each is shorter than the round before, unless commits are faster than the
/// copy, which then gives up.
const CATCH_UPS_MAX: usize = 16;

/// The end of the disk's space, in bytes. A reclaim leaves half of it.
const LAST_BYTES: u64 = 64 << 20;

/// Bytes copied between two looks at the space that the disk has left.
const LOOK_BYTES: u64 = 8 << 20;

/// Memory for the notes of changed keys. Beyond it commits have outrun the copy, which then gives up.
const NOTED_BYTES_MAX: usize = 64 << 20;

/// The option that sets the rate of an engine that reclaims by copying.
pub const RECLAIM_RATE: OptionSpec = OptionSpec {
    name: "reclaim-mib-per-second",
    kind: OptionKind::Number { min: 0, max: 1 << 20, unit: "MiB/s" },
    default: "0",
    help: "how fast reclaim copies, and a quarter of it while there are writes; 0: it chooses, to be done in a \
           few seconds",
};

/// The rate of a copy whose engine has no other user. It has no limit, and may take the disk's last space.
pub const ALONE: u64 = u64::MAX;

/// Bytes a second, as [`RECLAIM_RATE`] says; 0: chosen here.
///
/// # Panics
/// If the engine has no such option.
pub fn reclaim_rate(options: &Options) -> u64 {
    options.number(RECLAIM_RATE.name) << 20
}

/// Refuses to write `left` more bytes for a reclaim beside `path` if its disk, which has `free` bytes, would then be
/// nearly full. Commits go on meanwhile, and a commit that finds no space stops the member.
///
/// # Errors
/// `Io`.
pub fn check_space(path: &Path, free: u64, left: u64) -> Result<(), EngineError> {
    if free.saturating_sub(left) >= free.min(LAST_BYTES) / 2 {
        return Ok(());
    }
    let what = format!(
        "it takes about {} MiB more, and the disk has {} MiB left, which writes need",
        left.div_ceil(1 << 20),
        free >> 20
    );
    Err(failed("reclaim space in", path, io::Error::new(io::ErrorKind::StorageFull, what)))
}

/// Lets one reclaim of an engine run at a time, and end before its time.
#[derive(Default)]
pub struct ReclaimLock {
    running: Mutex<()>,
    cancelled: Mutex<bool>,
    changed: Condvar,
}

impl ReclaimLock {
    /// Waits for the running reclaim, and begins the next, which runs until the guard is dropped.
    pub fn begin(&self) -> MutexGuard<'_, ()> {
        let running = self.running.lock();
        // a cancel was meant for an earlier reclaim
        *self.cancelled.lock() = false;
        running
    }

    /// Lets the reclaim that is under way end with `Cancelled`.
    pub fn cancel(&self) {
        *self.cancelled.lock() = true;
        self.changed.notify_all();
    }

    /// # Errors
    /// `Cancelled` if the reclaim is to end.
    pub fn check(&self) -> Result<(), EngineError> {
        if *self.cancelled.lock() { Err(EngineError::Cancelled) } else { Ok(()) }
    }

    /// Waits until `deadline`.
    ///
    /// # Errors
    /// `Cancelled`, also when that is past.
    pub fn wait_until(&self, deadline: Instant) -> Result<(), EngineError> {
        let mut cancelled = self.cancelled.lock();
        while !*cancelled && !self.changed.wait_until(&mut cancelled, deadline).timed_out() {}
        if *cancelled { Err(EngineError::Cancelled) } else { Ok(()) }
    }
}

/// The keys that commits change, while a reclaim needs them. An engine guards this value with the lock of its
/// committer.
#[derive(Default)]
pub struct Changes(Option<DirtyKeys>);

/// Keys that commits have changed between two slices.
#[derive(Default)]
pub struct DirtyKeys {
    keys: Vec<(Table, Bytes)>,
    bytes: usize,
    overflowed: bool,
}

impl Changes {
    /// Notes all commits from now on.
    pub fn begin(&mut self) {
        self.0 = Some(DirtyKeys::default());
    }

    /// Forgets all notes, and stops taking notes.
    pub fn end(&mut self) {
        self.0 = None;
    }

    /// Notes the keys of a committed batch.
    pub fn note(&mut self, batch: &Batch) {
        let Some(noted) = self.0.as_mut().filter(|noted| !noted.overflowed) else { return };
        for op in &batch.ops {
            let (Op::Put { table, key, .. } | Op::Delete { table, key }) = op;
            noted.bytes += key.len() + size_of::<(Table, Bytes)>();
            // a copy: the key may share its buffer with a whole request
            noted.keys.push((*table, Bytes::copy_from_slice(key)));
        }
        if noted.bytes > NOTED_BYTES_MAX {
            *noted = DirtyKeys { overflowed: true, ..DirtyKeys::default() };
        }
    }

    /// The changes that were noted since the last call.
    ///
    /// # Panics
    /// Without a [`Changes::begin`] before.
    pub fn take(&mut self) -> DirtyKeys {
        std::mem::take(self.0.as_mut().expect("changes are noted while a reclaim runs"))
    }
}

/// All committed rows, and the keys that have changed since the previous call. Both are taken together, while no
/// commit runs.
pub struct CommittedView<'v> {
    pub view: Box<dyn View + 'v>,
    pub changed: DirtyKeys,
}

/// The progress of the copy: all tables before `ORDER[table]`, and the keys up to `key` of that table.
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

/// The rate is divided by this number while commits come.
const GIVEN_WAY: u64 = 4;

/// Commits count as going on until this long after the last commit. There are many slices between two commits.
const CALM: Duration = Duration::from_secs(1);

/// The duration of a copy beside commits if no rate is set. Clients wait for five seconds. A busy machine needs twice
/// as long as a calm one, and the copy still has to catch up with the commits made meanwhile. A slower copy disturbs
/// calls less.
const TAKES: Duration = Duration::from_millis(1500);

/// The highest rate beside commits, in bytes a second, if no rate is set. Data that is too large for [`TAKES`] takes
/// longer.
const RATE_MAX: u64 = 256 << 20;

/// The longest time that a copy keeps to its own pace. The rest is copied at full speed, because clients give up soon.
const PACED_MAX: Duration = Duration::from_secs(2);

/// The pace of a copy: decides when the next slice may begin.
struct CopyThrottle {
    /// Bytes a second without commits; 0 if no rate is set.
    rate: u64,
    began: Instant,
    /// The bytes to copy at the start. Beyond this, commits outrun the lower rate, and beyond twice as much the full
    /// rate.
    live: u64,
    copied: u64,
    /// The time at which a slice last met a commit.
    disturbed: Option<Instant>,
    due: Instant,
}

impl CopyThrottle {
    fn new(rate: u64, live: u64, now: Instant) -> Self {
        CopyThrottle { rate, began: now, live, copied: 0, disturbed: None, due: now }
    }

    /// The time at which the next slice may begin, after a slice that began at `began`.
    fn next(&mut self, slice: &Slice, began: Instant) -> Instant {
        self.copied += slice.bytes;
        if slice.met_commits {
            self.disturbed = Some(began);
        }
        if self.copied / 2 > self.live {
            return began;
        }
        let calm = self.disturbed.is_none_or(|last| began - last >= CALM);
        if self.rate == 0 {
            // by the share that is done: a slice that took long is made up for
            let takes = TAKES.max(Duration::from_secs(self.live / RATE_MAX));
            let share = self.copied.min(self.live) as f64 / self.live as f64;
            return if calm { began } else { self.began + takes.mul_f64(share).min(PACED_MAX) };
        }
        let weight = if calm || self.copied > self.live { 1 } else { GIVEN_WAY };
        let takes = Duration::from_secs_f64((slice.bytes * weight) as f64 / self.rate as f64);
        self.due = self.due.max(began) + takes;
        self.due
    }
}

/// The work of a slice.
struct Slice {
    /// Bytes of rows written to the new file.
    bytes: u64,
    /// There were commits since the slice before.
    met_commits: bool,
    at_end: bool,
}

/// Answers the rows as they are now. It waits for a commit that is under way.
pub type NextView<'a, 'v> = &'a mut dyn FnMut() -> Result<CommittedView<'v>, EngineError>;

/// Answers the rows as they are now, or `None` while a commit is under way.
pub type TryNextView<'a, 'v> =
    &'a mut dyn FnMut() -> Result<Option<CommittedView<'v>>, EngineError>;

/// Commits a batch to the new file, as [`Engine::commit`](engine_api::Engine::commit) does. No view sees it yet.
pub type Commit<'a> = &'a mut dyn FnMut(&Batch, Durability) -> Result<(), EngineError>;

/// Copies an engine's rows into a new file; see the module.
pub struct Copier<'t> {
    turn: &'t ReclaimLock,
    /// The old file, for messages.
    path: PathBuf,
    position: Position,
    pace: CopyThrottle,
    /// The bytes of the rows at the start.
    live: u64,
    /// A copy that takes more than this runs behind commits that are faster.
    bytes_max: u64,
    /// Answers the bytes that the disk has left. `None`: the system does not know them, or no writes need them.
    free: Box<dyn Fn() -> Option<u64> + 't>,
}

impl<'t> Copier<'t> {
    /// Begins a copy of the file at `path`, whose rows take `live` bytes, at `rate` bytes a second, or with 0 at a pace
    /// of its own choice; see also [`ALONE`]. The copy ends early when `turn` is cancelled.
    pub fn new(turn: &'t ReclaimLock, path: PathBuf, live: u64, rate: u64) -> Self {
        let file = path.clone();
        Copier {
            turn,
            path,
            position: Position::default(),
            // some more, for the rows that change during a short copy
            pace: CopyThrottle::new(rate, live.saturating_add(32 << 20), Instant::now()),
            live,
            bytes_max: live.saturating_mul(4).saturating_add(1 << 30),
            free: match rate {
                ALONE => Box::new(|| None),
                _ => Box::new(move || free_bytes(&file)),
            },
        }
    }

    /// Copies all rows, while commits go on. The copied rows are durable when this returns.
    ///
    /// # Errors
    /// `Cancelled`; `Io` if commits are faster than the copy, or if the disk has too little space for both; the errors
    /// of `next`, `newer` and `commit`.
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
                look_at = self.pace.copied + LOOK_BYTES;
            }
            let began = Instant::now();
            let committed = match last.take() {
                // without a wait for a commit, which takes as long as its sync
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
            // during a wait it would keep pages of the old file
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
            self.turn.wait_until(due)?;
        }
    }

    /// Copies the changes that were committed meanwhile, until so little is left that commits can wait for it. Commits
    /// go on until then.
    ///
    /// # Errors
    /// As [`copy_all`](Copier::copy_all).
    pub fn catch_up(
        &mut self,
        next: NextView<'_, '_>,
        commit: Commit<'_>,
    ) -> Result<(), EngineError> {
        let mut unsynced = 0;
        for _ in 0..CATCH_UPS_MAX {
            let bytes = self.round(next, commit)?;
            unsynced += bytes;
            // many commits may come during a sync, so the last changes are copied without a sync
            if unsynced >= CATCH_UP_SYNC_BYTES {
                commit(&Batch::default(), Durability::Durable)?;
                unsynced = 0;
            } else if bytes < CAUGHT_UP_BYTES {
                return Ok(());
            }
        }
        Err(self.outrun())
    }

    /// Copies the changes since the last slice, slice by slice up to the end, without a sync. Returns the number of
    /// bytes.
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

    /// Copies the rest; all is durable when this returns. The caller keeps commits out from before this call until the
    /// new file has taken the place of the old file.
    ///
    /// # Errors
    /// The errors of `next` and `commit`.
    pub fn complete(
        mut self,
        next: NextView<'_, '_>,
        commit: Commit<'_>,
    ) -> Result<(), EngineError> {
        while !self.copy_next(next, commit)?.at_end {}
        commit(&Batch::default(), Durability::Durable)
    }

    /// Adds a slice of the rows as they are now.
    fn copy_next(
        &mut self,
        next: NextView<'_, '_>,
        commit: Commit<'_>,
    ) -> Result<Slice, EngineError> {
        let CommittedView { view, changed } = next()?;
        self.copy_slice(&*view, changed, commit)
    }

    /// Adds a slice, without a sync: the changes up to `view`, and further rows that take at most
    /// [`SLICE_BYTES`] of memory. The memory never holds more than twice that, and a row.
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
            // half a slice is visible to no reader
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

    /// Ends a copy that takes the space that commits need meanwhile.
    fn check_space(&self) -> Result<(), EngineError> {
        let left = self.live.saturating_sub(self.pace.copied);
        match (self.free)() {
            // A copy can be much smaller than the old file, so it is ended no earlier.
            Some(free) if free < LAST_BYTES => check_space(&self.path, free, left),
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
