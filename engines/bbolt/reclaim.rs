//! Online defragmentation. `engine_shared::reclaim` copies all rows into a new file while commits
//! continue, and this module replaces the old file with the new one.
//!
//! Once the copy has caught up, commits block for one last small slice and for the rename. The new
//! file is complete and synced before the rename. A crash before the rename leaves the old file,
//! which the reclaim does not modify.

use std::fs::File;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use engine_api::{Batch, Durability, EngineError, Reclaimed, Table};
use engine_shared::files::{failed, remove_if_there};
use engine_shared::reclaim::{CommittedView, Copier};
use engine_shared::replace::{beside, dir_of, own_like};
use failpoint::failpoint;

use crate::checksums::log::{self, ChecksumLog};
use crate::committer::Committer;
use crate::tree::Root;
use crate::{Bbolt, NEW_SUFFIX, NEXT_CHECKSUMS_SUFFIX, Writer, sync_dir};

impl Bbolt {
    /// Copies all rows into a new file at `rate` bytes per second, and replaces the old file with
    /// it. If `rate` is 0, [`Copier`] chooses the rate, which is unlimited while there are no
    /// commits.
    pub(crate) fn rebuild(&self, rate: u64) -> Result<Reclaimed, EngineError> {
        let _running = self.reclaiming.begin();
        self.poison.check()?;
        self.refuse_foreign_buckets()?;
        let before = self.snapshot().store.size();
        let new = beside(&self.data, NEW_SUFFIX);
        let result = self.copy_and_switch(rate);
        self.writer.lock().changes.end();
        if result.is_err() {
            // If the removal fails, the file is removed when the engine is next opened.
            let _ = remove_if_there(&new);
            // A poisoned engine may already have renamed the copy, which then needs these
            // checksums.
            if self.poison.reason().is_none() {
                let _ = log::remove(&beside(&self.data, NEXT_CHECKSUMS_SUFFIX));
            }
        }
        Ok(Reclaimed { before, after: result? })
    }

    /// Fails if the file has a bucket that the engine does not know, because the copy would lose
    /// it.
    pub(crate) fn refuse_foreign_buckets(&self) -> Result<(), EngineError> {
        let newest = self.snapshot();
        let mut foreign = None;
        let root = Root::Page(newest.version.root);
        newest.tree().scan(&root, Bound::Unbounded, Bound::Unbounded, &mut |page, index| {
            let name = page.key(index);
            if Table::ALL.iter().any(|table| table.name().as_bytes() == name) {
                return Ok(ControlFlow::Continue(()));
            }
            foreign = Some(name.escape_ascii().to_string());
            Ok(ControlFlow::Break(()))
        })?;
        match foreign {
            Some(name) => Err(EngineError::Unusable(format!(
                "{} has a bucket {name:?}, which is not etcd's and would be lost",
                self.data.display()
            ))),
            None => Ok(()),
        }
    }

    /// Returns the size of the new file.
    fn copy_and_switch(&self, rate: u64) -> Result<u64, EngineError> {
        let (data, new) = (&self.data, beside(&self.data, NEW_SUFFIX));
        remove_if_there(&new)?;
        let disk = self.files.open(&new, true).map_err(|error| failed("create", &new, error))?;
        let disk = disk.ok_or_else(|| {
            EngineError::Unusable(format!("{} is in use by another process", new.display()))
        })?;
        own_like(&File::open(&new).map_err(|error| failed("open", &new, error))?, data);
        let log = ChecksumLog::new(&self.files, data, NEXT_CHECKSUMS_SUFFIX);
        let mut target = Committer::create(disk, &new, self.settings, log)?;
        self.writer.lock().changes.begin();
        let live = self.snapshot().store.size_in_use();
        let mut copier = Copier::new(&self.reclaiming, data.clone(), live, rate);
        let mut next = || self.committed(&mut self.writer.lock());
        let mut newer =
            || self.writer.try_lock().map(|mut now| self.committed(&mut now)).transpose();
        copier.copy_all(&mut next, &mut newer, &mut |batch, durability| {
            target.commit(batch, durability).map(drop)
        })?;
        // Recovery may fall back to the older meta page, which must not point to a partial copy.
        target.flush_again()?;
        target.rename(data);
        copier.catch_up(&mut next, &mut |batch, durability| {
            target.commit(batch, durability).map(drop)
        })?;
        self.switch(target, copier)
    }

    /// Returns a view of the current rows, and the keys that have changed since the last call.
    fn committed(&self, writer: &mut Writer) -> Result<CommittedView<'_>, EngineError> {
        Ok(CommittedView { view: Box::new(self.snapshot()), changed: writer.changes.take() })
    }

    /// Completes the new file, renames it over the old one and returns its size. Blocks commits
    /// while it copies the rows changed since the last slice, makes a durable commit and syncs the
    /// directory twice.
    fn switch(&self, mut target: Committer, copier: Copier<'_>) -> Result<u64, EngineError> {
        let mut writer = self.writer.lock();
        let mut commit =
            |batch: &Batch, durability: Durability| target.commit(batch, durability).map(drop);
        copier.complete(&mut || self.committed(&mut writer), &mut commit)?;
        let size = target.store().size();
        let (data, new) = (&self.data, beside(&self.data, NEW_SUFFIX));
        failpoint!("defragBeforeRename");
        self.files.rename(&new, data).map_err(|error| failed("rename", &new, error))?;
        // Until the directory is synced, a crash can undo the rename, so no commit may succeed
        // before then.
        sync_dir(&*self.files, dir_of(data)).map_err(|error| self.poison.stop(error))?;
        target.log.promote().map_err(|error| self.poison.stop(error))?;
        self.note_checksums(&target);
        let newest = Arc::new(target.snapshot());
        let replaced = std::mem::replace(&mut *self.newest.write(), newest);
        let old = std::mem::replace(&mut writer.committer, target);
        drop(writer);
        // This closes the old file, unless a view has it open.
        drop((replaced, old));
        Ok(size)
    }
}
