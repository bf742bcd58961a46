//! Online defragmentation. `engine_shared::reclaim` copies all rows into a new file while commits
//! continue, and this module replaces the old file with the new one.
//!
//! Once the copy has caught up, commits block for one last small slice and for the rename. The new
//! file is complete and synced before the rename. A crash before the rename leaves the old file,
//! which the reclaim does not modify. Each redb file refers to its own value file, so the rename
//! switches value files too.

use std::fs;
use std::sync::Arc;

use engine_api::{Batch, Durability, Engine, EngineError, Reclaimed};
use engine_shared::files::{failed, remove_if_there, sync_dir};
use engine_shared::reclaim::{ALONE, Changes, CommittedView, Copier};
use failpoint::failpoint;

use crate::store::Store;
use crate::{DATA, NEW, Redb, Shared, values};

/// The cache size of the new file while it is filled. Half of the cache buffers dirty pages until a
/// sync, so this also bounds the work of a sync.
const COPY_CACHE_BYTES: usize = 8 << 20;

impl Redb {
    /// Copies all rows into a new file at `rate` bytes per second, and replaces the old file with
    /// it. If `rate` is 0, [`Copier`] chooses the rate, which is unlimited while there are no
    /// commits.
    pub(crate) fn rebuild(&self, rate: u64) -> Result<Reclaimed, EngineError> {
        let _running = self.reclaiming.begin();
        self.poison.check()?;
        let before = self.store().size()?;
        let new = self.dir.join(NEW);
        let number = self.store().values().number.wrapping_add(1);
        let remove_copy =
            || remove_if_there(&new).and(remove_if_there(&values::path(&self.dir, number)));
        remove_copy()?;
        let result = self.copy_and_switch(number, rate);
        self.writer.lock().end();
        // If the rename has happened, the new value file is in use and must stay.
        if result.is_err() && new.exists() {
            // If the removal fails, the files are removed when the engine is next opened.
            let _ = remove_copy();
        }
        Ok(Reclaimed { before, after: result? })
    }

    /// Copies the rows and switches to the new files. `values` is the number of the new value file.
    /// Returns the size of the new files.
    fn copy_and_switch(&self, values: u64, rate: u64) -> Result<u64, EngineError> {
        let (data, new) = (self.dir.join(DATA), self.dir.join(NEW));
        let target = Store::create(&new, values, self.cache_bytes.min(COPY_CACHE_BYTES))?;
        if rate == ALONE {
            target.start_bulk_load();
        }
        self.writer.lock().begin();
        let live = self.store().live_bytes();
        let mut copier = Copier::new(&self.reclaiming, data.clone(), live, rate);
        let mut next = || self.committed(&mut self.writer.lock());
        let mut newer =
            || self.writer.try_lock().map(|mut now| self.committed(&mut now)).transpose();
        let mut padded_max = 0;
        target.with_background_flush(|written| {
            copier.copy_all(&mut next, &mut newer, &mut |batch, durability| {
                target.commit(batch, durability)?;
                padded_max = target.usage().padded().max(padded_max);
                written();
                Ok(())
            })
        })?;
        // Closing trims the file, and reopening shows that it is intact. Both happen while commits
        // continue, to keep the switch short.
        drop(target);
        let target = Store::open(&new, &data, self.cache_bytes)?;
        target.record_reclaim(padded_max)?;
        copier.catch_up(&mut next, &mut |batch, durability| target.commit(batch, durability))?;
        self.switch(target, copier)
    }

    /// Returns a view of the current rows, and the keys that have changed since the last call.
    fn committed(&self, changes: &mut Changes) -> Result<CommittedView<'_>, EngineError> {
        Ok(CommittedView { view: self.view()?, changed: changes.take() })
    }

    /// Completes the new file, renames it over the old one and returns its size. Blocks commits
    /// while it copies the rows changed since the last slice, syncs the file twice and syncs the
    /// directory.
    fn switch(&self, target: Store, copier: Copier<'_>) -> Result<u64, EngineError> {
        let mut changes = self.writer.lock();
        let mut commit = |batch: &Batch, durability: Durability| target.commit(batch, durability);
        copier.complete(&mut || self.committed(&mut changes), &mut commit)?;
        let size = target.size()?;
        let (data, new) = (self.dir.join(DATA), self.dir.join(NEW));
        failpoint!("defragBeforeRename");
        fs::rename(&new, &data).map_err(|error| failed("rename", &new, error))?;
        // Until the directory is synced, a crash can undo the rename, so no commit may succeed
        // before then.
        sync_dir(&self.dir).map_err(|error| self.poison.stop(error))?;
        target.disk().put_in_use();
        let mut shared = self.shared.write();
        shared.store.disk().retire();
        let replaced =
            std::mem::replace(&mut *shared, Shared { store: Arc::new(target), snapshot: None });
        drop(shared);
        drop(changes);
        // If the removal fails, the file is removed when the engine is next opened.
        let _ = fs::remove_file(replaced.store.values().file.path());
        // This closes the old files, unless a view has them open.
        drop(replaced);
        Ok(size)
    }
}
