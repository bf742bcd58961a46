//! Wraps an engine, so that a read returns what was committed or fails with `Corrupt`.
//!
//! Rows are stored unchanged. Each table has a Merkle B-tree of its keys and their checksums. The
//! tree's nodes are hidden rows in the same engine, and are updated in the same commit as the rows.
//! A checksum inside a row could not reveal that the row is missing or stale.
//!
//! The root is read when the engine is opened and then kept in memory, so only the latest state
//! passes verification while the engine is open. A closed engine can roll back entirely to an
//! earlier commit, as it does in a crash.
//!
//! The wrapper has no thread and reads no clock, so the simulator can run it.
//!
//! The trees for existing data are built without rewriting the rows. `bbolt` is not wrapped: its
//! file must hold only etcd's rows, so it keeps page checksums in a second file.

#![forbid(unsafe_code)]

mod format;
mod guard;
mod raw;
mod tree;
mod update;
mod view;

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use engine_api::{
    Abilities, About, Batch, Checksums, Durability, Engine, EngineError, EngineExt, Files, InPlace,
    Op, Pace, Reclaimed, Reclaiming, Shrink, Space, Table, View, scan_in_slices,
};
use engine_shared::ONE_AT_A_TIME;
use engine_shared::poison::Poison;
use engine_shared::reclaim::ReclaimLock;
use parking_lot::{FairMutexGuard, Mutex, RwLock};

use format::ROOT;
pub use format::{COMPRESSION_KEY, fuzz, is_hidden};
use raw::{MISMATCH, RawView};
use tree::Root;
use update::Update;
use view::CheckedView;

/// The number of bytes that the migration reads between two durable commits. On an idle member,
/// these are the only durable commits.
const MIGRATION_SYNC_BYTES: u64 = 128 << 20;

/// An engine with checksums.
pub struct Checked {
    inner: Arc<dyn Engine>,
    place: String,
    /// Held while the root is updated. The value is the number of bytes migrated since the
    /// migration's last durable commit.
    writer: Mutex<u64>,
    roots: RwLock<Roots>,
    damage: Damage,
    poison: Poison,
    reclaiming: ReclaimLock,
}

#[derive(Clone)]
struct Roots {
    current: Arc<Root>,
    /// The root of the commit in progress. A view may see that commit before the commit call
    /// returns.
    next: Option<Arc<Root>>,
}

/// The first corruption that a read has found. The next commit fails with this error, even if the
/// reader only logged it.
#[derive(Default)]
struct Damage(OnceLock<(String, String)>);

impl Damage {
    fn note<T>(&self, result: Result<T, EngineError>) -> Result<T, EngineError> {
        if let Err(EngineError::Corrupt { at, what }) = &result {
            self.0.get_or_init(|| (at.clone(), what.clone()));
        }
        result
    }

    fn check(&self) -> Result<(), EngineError> {
        self.0.get().cloned().map_or(Ok(()), |(at, what)| Err(EngineError::Corrupt { at, what }))
    }
}

impl Checked {
    /// Wraps `inner`, which must not be committed to directly afterwards. Opening reads a few rows
    /// and writes none.
    ///
    /// # Errors
    /// `Corrupt` if the root of the checksums is damaged or lost; `Unusable` if a newer release
    /// wrote it.
    pub fn open(inner: Arc<dyn Engine>) -> Result<Checked, EngineError> {
        let place = format!("engine {}", inner.about().name);
        Checked::named(inner, place)
    }

    /// Like [`Checked::open`], but errors name `dir`, the directory of `inner`.
    pub fn open_in(inner: Arc<dyn Engine>, dir: &Path) -> Result<Checked, EngineError> {
        Checked::named(inner, dir.display().to_string())
    }

    fn named(inner: Arc<dyn Engine>, place: String) -> Result<Checked, EngineError> {
        let root = RawView { rows: inner.view()?, place: &place }.root()?;
        Ok(Checked {
            inner,
            place,
            writer: Mutex::new(0),
            roots: RwLock::new(Roots { current: Arc::new(root), next: None }),
            damage: Damage::default(),
            poison: Poison::default(),
            reclaiming: ReclaimLock::default(),
        })
    }

    fn raw(&self) -> Result<RawView<'_>, EngineError> {
        Ok(RawView { rows: self.inner.view()?, place: &self.place })
    }

    fn root(&self) -> Arc<Root> {
        Arc::clone(&self.roots.read().current)
    }

    /// Runs `work` under the writer lock. If `work` fails, no later commit may succeed.
    fn as_writer<T>(
        &self,
        work: impl FnOnce(&mut u64, &Root) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let mut writer = self.writer.lock();
        self.poison.check()?;
        let result = self.damage.check().and_then(|()| work(&mut writer, &self.root()));
        result.map_err(|error| self.poison.stop(error))
    }

    fn write(&self, root: Root, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
        let root = Arc::new(root);
        self.roots.write().next = Some(Arc::clone(&root));
        // On error, both roots are kept, because the inner engine may be in either state.
        self.inner.commit(batch, durability)?;
        *self.roots.write() = Roots { current: root, next: None };
        Ok(())
    }

    /// Verifies the root's row, and drops all cached nodes, so that the next scan verifies their
    /// rows too.
    fn reload(&self) -> Result<(), EngineError> {
        // Holding a reference defers freeing the old tree until the locks are released.
        let _old = self.root();
        let _writer = self.writer.lock();
        self.damage.check()?;
        self.poison.check()?;
        let (raw, current) = (self.raw()?, self.root());
        let stored = raw.root()?;
        if stored.row != current.row {
            return Err(raw.corrupt(Table::Meta, ROOT, MISMATCH));
        }
        if stored.row.is_some() {
            self.roots.write().current = Arc::new(stored);
        }
        Ok(())
    }

    /// Verifies all rows, and then reclaims. The inner engine copies rows and checksums unchanged,
    /// so later corruption stays detectable.
    fn verify_and(
        &self,
        reclaim: impl FnOnce() -> Result<Reclaimed, EngineError>,
    ) -> Result<Reclaimed, EngineError> {
        let _running = self.reclaiming.begin();
        self.damage.note(self.reload())?;
        let mut alone = ONE_AT_A_TIME.lock();
        scan_in_slices(self, &mut |_| {
            FairMutexGuard::bump(&mut alone);
            self.reclaiming.check().map_or(ControlFlow::Break(()), ControlFlow::Continue)
        })?;
        drop(alone);
        self.reclaiming.check()?;
        reclaim()
    }
}

impl Engine for Checked {
    fn about(&self) -> &'static About {
        self.inner.about()
    }

    fn view(&self) -> Result<Box<dyn View + '_>, EngineError> {
        // The view is opened under the lock, so that it matches one of these two roots.
        let (raw, Roots { current, next }) = {
            let roots = self.roots.read();
            (self.raw()?, roots.clone())
        };
        // If the root row is corrupt, the wrong root may be chosen. Rows then fail verification,
        // and reads return an error.
        let root = match next {
            Some(next) if raw.rows.get(Table::Meta, ROOT)? == next.row => next,
            _ => current,
        };
        Ok(Box::new(CheckedView { raw, root, damage: &self.damage }))
    }

    fn commit(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
        self.as_writer(|_, root| {
            batch.refuse_empty_keys()?;
            refuse_hidden_keys(batch)?;
            // An engine in the old format stays in that format until the migration starts.
            if batch.is_empty() || (root.row.is_none() && !root.is_complete()) {
                return self.inner.commit(batch, durability);
            }
            let (root, batch) = Update::new(self.raw()?, root.clone()).commit(batch)?;
            self.write(root, &batch, durability)
        })
    }

    fn space(&self) -> Result<Space, EngineError> {
        let (space, nodes) = (self.inner.space()?, self.root().node_bytes);
        // The checksums do not count, so that migrating to them cannot exceed the quota. A quarter
        // is added for partly filled pages. The cap is for engines that compress their data.
        Ok(Space { in_use: space.in_use - (nodes + nodes / 4).min(space.in_use / 2), ..space })
    }

    fn reclaim(&self) -> Result<Reclaimed, EngineError> {
        self.verify_and(|| self.inner.reclaim())
    }

    fn abilities(&self) -> Abilities<'_> {
        let inner = self.inner.abilities();
        Abilities {
            files: Some(self),
            reclaiming: Some(self),
            shrink: inner.shrink.and(Some(self)),
            checksums: Some(self),
            ..inner
        }
    }
}

impl Files for Checked {
    fn row_paths(&self) -> Vec<PathBuf> {
        self.inner.row_files()
    }

    fn verify(&self, pace: Pace<'_>) -> Result<ControlFlow<()>, EngineError> {
        let flow = self.inner.scrub_files(pace)?;
        self.damage.note(self.reload()).map(|()| flow)
    }
}

impl Reclaiming for Checked {
    fn cancel(&self) {
        self.reclaiming.cancel();
        self.inner.cancel_reclaim();
    }

    fn run_alone(&self) -> Result<Reclaimed, EngineError> {
        self.verify_and(|| self.inner.reclaim_alone())
    }

    fn room(&self) -> Option<u64> {
        self.inner.reclaim_room()
    }
}

impl Shrink for Checked {
    fn estimate(&self) -> InPlace {
        self.inner.in_place().unwrap_or_default()
    }

    fn run(&self, is_alone: bool) -> Result<Reclaimed, EngineError> {
        self.verify_and(|| self.inner.shrink(is_alone))
    }
}

impl Checksums for Checked {
    fn are_complete(&self) -> bool {
        self.root().is_complete()
    }

    fn extend(&self, bytes: u64) -> Result<ControlFlow<()>, EngineError> {
        if self.are_complete() {
            return Ok(ControlFlow::Break(()));
        }
        self.as_writer(|unsynced, root| {
            let (root, batch) = Update::new(self.raw()?, root.clone()).migrate(bytes)?;
            let (done, mut durability) = (root.is_complete(), Durability::Buffered);
            *unsynced = unsynced.saturating_add(bytes);
            if done || *unsynced >= MIGRATION_SYNC_BYTES {
                (*unsynced, durability) = (0, Durability::Durable);
            }
            self.write(root, &batch, durability)?;
            Ok(if done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })
    }
}

fn refuse_hidden_keys(batch: &Batch) -> Result<(), EngineError> {
    for Op::Put { table, key, .. } | Op::Delete { table, key } in &batch.ops {
        if is_hidden(*table, key) {
            return Err(EngineError::Unusable(format!(
                "the key {} of table {table} is reserved for checksums",
                key.escape_ascii()
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
