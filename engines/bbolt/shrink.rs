//! Defragmentation in place, as `engine_shared::shrink` describes.
//!
//! Deletes leave leaves partly empty, and neighbours in a tree need not be neighbours in the file.
//! So the leaves are first merged in key order. Then all pages move in file order, the file is cut,
//! and the few gaps that remain are overwritten, because they may hold deleted values.

use std::sync::Arc;

use bytes::Bytes;
use engine_api::{EngineError, Reclaimed, Table, View};
use engine_shared::shrink::{ENDS_MAX, Steps};
use parking_lot::MutexGuard;

use crate::committer::Committer;
use crate::{Bbolt, Writer};

impl Bbolt {
    /// `rate` is as for [`Steps::new`].
    pub(crate) fn shrink_at(&self, rate: u64) -> Result<Reclaimed, EngineError> {
        let _running = self.reclaiming.begin();
        self.poison.check()?;
        self.refuse_foreign_buckets()?;
        let before = self.snapshot().store.size();
        let steps = &mut Steps::new(&self.reclaiming, &self.data, before, rate);
        steps.begin()?;
        self.writer.lock().committer.set_shrinking(true);
        let moved = self.repack(steps).and_then(|()| self.move_pages(steps));
        self.writer.lock().committer.set_shrinking(false);
        moved?;
        self.step(steps, Committer::truncate)?;
        let mut next = Some(0);
        while let Some(from) = next {
            let bytes = steps.begin()?;
            next = self.step(steps, |committer| committer.erase(from, bytes))?;
        }
        Ok(Reclaimed { before, after: self.snapshot().store.size() })
    }

    fn repack(&self, steps: &mut Steps<'_>) -> Result<(), EngineError> {
        // This frees the stored freelist, and what earlier commits have replaced.
        self.step(steps, |_| Ok(()))?;
        for table in Table::ALL {
            // Rows that are appended meanwhile are packed already.
            let Some((last, _)) = self.snapshot().last(table)? else { continue };
            let mut next = Some(Bytes::new());
            while let Some(from) = next {
                let bytes = steps.begin()?;
                next = self.step(steps, |it| it.repack(table, (&from, &last), bytes))?;
            }
        }
        Ok(())
    }

    fn move_pages(&self, steps: &mut Steps<'_>) -> Result<(), EngineError> {
        self.writer.lock().committer.set_shrinking(true);
        let mut ends = 0;
        while ends < ENDS_MAX {
            let bytes = steps.begin()?;
            let writer = self.sound_writer()?;
            let window = writer.committer.next_window(bytes)?;
            if window.bytes == 0 {
                break;
            }
            steps.check_room(window.bytes)?;
            self.step_with(writer, steps, |committer| committer.vacate(&window))?;
            ends += u32::from(window.is_last);
        }
        Ok(())
    }

    fn step<T>(
        &self,
        steps: &Steps<'_>,
        work: impl FnOnce(&mut Committer) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        self.step_with(self.sound_writer()?, steps, work)
    }

    /// Commits `work` durably, and waits until the pages that it has replaced can be reused.
    fn step_with<T>(
        &self,
        mut writer: MutexGuard<'_, Writer>,
        steps: &Steps<'_>,
        work: impl FnOnce(&mut Committer) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let result = writer.committer.step(work).map_err(|error| self.poison.stop(error))?;
        self.note_checksums(&writer.committer);
        let newest = Arc::new(writer.committer.snapshot());
        let (store, version) = (Arc::clone(&newest.store), newest.version.number);
        let outdated = std::mem::replace(&mut *self.newest.write(), newest);
        drop(outdated);
        MutexGuard::unlock_fair(writer);
        steps.wait_for_views(|| store.pinned().first().is_none_or(|it| *it >= version))?;
        Ok(result)
    }
}
