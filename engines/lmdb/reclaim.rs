//! Online defragmentation. `engine_shared::reclaim` copies all rows into a new data file while
//! commits continue, and this module replaces the old file with the new one. LMDB's own copy would
//! hold a view from start to end, and the old file would grow meanwhile.
//!
//! Once the copy has caught up, commits block for one last small slice, a sync, and the update of
//! `head` to the new file. A crash before that update leaves the old file, which the reclaim does
//! not modify.

use std::sync::Arc;

use engine_api::{Batch, Durability, EngineError, Reclaimed};
use engine_shared::files::sync_dir;
use engine_shared::reclaim::{CommittedView, Copier};

use crate::head::HEAD_BYTES;
use crate::store::{self, Store};
use crate::{HEAD, Lmdb, Writer, data_name};

/// Commits `batch` to the new file, and syncs if it must be durable, because LMDB itself never
/// syncs.
fn write(target: &Store, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
    if !batch.is_empty() {
        target.commit(batch)?;
    }
    match durability {
        Durability::Buffered => Ok(()),
        Durability::Durable => target.sync(),
    }
}

impl Lmdb {
    /// Copies all rows into a new file at `rate` bytes per second, and replaces the old file with
    /// it. If `rate` is 0, [`Copier`] chooses the rate, which is unlimited while there are no
    /// commits.
    pub(crate) fn rebuild(&self, rate: u64) -> Result<Reclaimed, EngineError> {
        let _running = self.reclaiming.begin();
        self.poison.check()?;
        let before = self.store().file_bytes()? + HEAD_BYTES;
        let generation = self.writer.lock().generation + 1;
        let new = self.dir.join(data_name(generation));
        // An earlier attempt may have failed to remove its file.
        store::remove(&new)?;
        let result = self.copy_and_switch(generation, rate);
        self.writer.lock().changes.end();
        // If the engine is poisoned, `head` may name either file, so both must stay.
        if result.is_err() && self.poison.reason().is_none() {
            // If the removal fails, the file is removed when the engine is next opened.
            let _ = store::remove(&new);
        }
        Ok(Reclaimed { before, after: result? })
    }

    /// Copies the rows and switches to the new file. Returns the new size.
    fn copy_and_switch(&self, generation: u64, rate: u64) -> Result<u64, EngineError> {
        let target = Store::create(&self.dir.join(data_name(generation)), self.settings)?;
        self.writer.lock().changes.begin();
        let store = self.store();
        target.own_like(&store);
        let live = store.bytes_in_use()?;
        let mut copier = Copier::new(&self.reclaiming, store.path().to_path_buf(), live, rate);
        drop(store);
        let mut next = || self.committed(&mut self.writer.lock());
        let mut newer =
            || self.writer.try_lock().map(|mut now| self.committed(&mut now)).transpose();
        let mut commit = |batch: &Batch, durability| write(&target, batch, durability);
        copier.copy_all(&mut next, &mut newer, &mut commit)?;
        copier.catch_up(&mut next, &mut commit)?;
        self.switch(target, generation, copier)
    }

    /// Returns a view of the current rows, and the keys that have changed since the last call.
    fn committed(&self, writer: &mut Writer) -> Result<CommittedView<'_>, EngineError> {
        Ok(CommittedView { view: Box::new(self.store().view()?), changed: writer.changes.take() })
    }

    /// Completes the new file, switches to it and returns the new size. Blocks commits while it
    /// copies the few rows changed since the last slice, and for three syncs.
    fn switch(
        &self,
        target: Store,
        generation: u64,
        copier: Copier<'_>,
    ) -> Result<u64, EngineError> {
        let mut writer = self.writer.lock();
        let mut commit = |batch: &Batch, durability| write(&target, batch, durability);
        copier.complete(&mut || self.committed(&mut writer), &mut commit)?;
        // The file's directory entry must be durable before `head` names the file.
        sync_dir(&self.dir)?;
        let point = target.point(generation)?;
        let pin = target.read()?;
        // After a failed write, `head` may name either file, so the engine is poisoned.
        writer.head.write(&self.dir.join(HEAD), &point).map_err(|error| self.poison.stop(error))?;
        writer.generation = generation;
        // All buffered commits are durable in the new file.
        writer.dirty = false;
        writer.buffered = 0;
        writer.durable_bytes = target.used_bytes();
        let replaced = std::mem::replace(&mut *self.store.write(), Arc::new(target));
        let unpinned = std::mem::replace(&mut writer.pin, pin);
        drop(writer);
        drop(unpinned);
        // Views keep the unlinked file open. If the removal fails, the file is removed when the
        // engine is next opened.
        let _ = store::remove(replaced.path());
        Ok(point.file_bytes + HEAD_BYTES)
    }
}
