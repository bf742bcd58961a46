//! Rewrites all values of the key table before a reclaim, in the form that new values get.
//!
//! A dictionary holds pieces of values that may have been deleted since. So a rewrite trains a new
//! one from the rows that exist, and moves every row to it. That deletes all older dictionaries,
//! and the reclaim then leaves their bytes behind with the old file.
//!
//! Each slice is an ordinary commit that changes no value. So a crash or a cancellation leaves a
//! valid mix of old and new forms, and the next rewrite simply begins again.

use std::ops::{Bound, ControlFlow};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use engine_api::{Batch, Compression, Durability, Engine, EngineError, Table};
use engine_checked::COMPRESSION_KEY;
use engine_shared::ONE_AT_A_TIME;
use engine_shared::files::free_bytes;
use engine_shared::reclaim::{BETWEEN_SLICES, check_space};

use crate::Compressed;
use crate::frame::{Encoder, is_frame, may_shrink};
use crate::sample::{SAMPLE_BYTES_MAX, Sample};

/// The bytes of values in a slice, in which each row counts `ROW_WORK_BYTES` more. This bounds the
/// age of a view, and the time for which commits wait, to a few milliseconds.
const SLICE_BYTES: usize = 512 << 10;
const ROW_WORK_BYTES: usize = 1 << 10;

/// The bytes written between two durable commits, which let the engine reuse the old rows' space.
const SYNC_BYTES: u64 = 8 << 20;

/// The disk space that a commit may take besides its rows.
const COMMIT_BYTES: u64 = 1 << 20;

/// A row, and its next stored form.
struct Change {
    key: Bytes,
    old: Bytes,
    new: Bytes,
}

/// The rows of the key table up to its present end, which are left to visit.
struct Remaining {
    from: Bound<Bytes>,
    /// `None` if no row is left.
    last: Option<Bytes>,
}

impl Compressed {
    /// `rate` is the most bytes to write in a second, or 0 for no limit.
    pub(crate) fn rewrite(&self, rate: u64) -> Result<(), EngineError> {
        let is_on = self.is_on();
        let is_needless = self.as_writer(|writer| {
            // What was sampled so far may have been deleted.
            writer.learner = None;
            writer.is_rewriting = is_on || !writer.catalog.is_needless();
            Ok(!writer.is_rewriting)
        })?;
        if is_needless {
            return Ok(());
        }
        let result = self.rewrite_all(is_on, rate);
        self.writer.lock().is_rewriting = false;
        result
    }

    fn rewrite_all(&self, is_on: bool, rate: u64) -> Result<(), EngineError> {
        // A rewrite that stopped for lack of room would leave the files grown, and the disk full.
        let growth = self.compression().map_or(0, Compression::extra_reclaim_bytes);
        self.check_room(growth)?;
        let trained = if is_on { self.sample()?.train(&[]) } else { None };
        let (dictionary, current) = self.as_writer(|writer| {
            let count = writer.catalog.dictionaries().count();
            let has_room = count < self.limits.dictionaries_max_of_rewrite();
            self.switch(writer, trained.filter(|_| has_room))?;
            Ok((writer.dictionary.clone(), writer.catalog.current))
        })?;
        // From here on, commits use the same dictionary.
        let (mut encoder, mut remaining) = (Encoder::new(&dictionary), self.all_rows()?);
        let mut unsynced = 0;
        while remaining.last.is_some() {
            let (began, mut changes) = (Instant::now(), Vec::new());
            self.next_slice(&mut remaining, |key, stored, value| {
                let frame = (is_on || is_frame(value)).then(|| encoder.encode(value)).flatten();
                if frame.as_deref().unwrap_or(value) != stored {
                    let [key, old] = [key, stored].map(Bytes::copy_from_slice);
                    let new = frame.unwrap_or_else(|| Bytes::copy_from_slice(value));
                    changes.push(Change { key, old, new });
                }
            })?;
            let bytes: u64 = changes.iter().map(|change| change.new.len() as u64).sum();
            unsynced += bytes;
            // The rows may get half-empty pages.
            self.check_room(2 * unsynced)?;
            self.apply(changes)?;
            if unsynced >= SYNC_BYTES {
                self.commit(&Batch::default(), Durability::Durable)?;
                unsynced = 0;
            }
            BETWEEN_SLICES.with_borrow_mut(|hook| hook.iter_mut().for_each(|hook| hook()));
            let takes = if rate == 0 { 0.0 } else { bytes as f64 / rate as f64 };
            self.reclaiming.wait_until(began + Duration::from_secs_f64(takes))?;
        }
        self.as_writer(|writer| match writer.catalog.dictionaries().all(|id| id == current) {
            true => Ok(()),
            false => Err(self.corrupt(Table::Meta, COMPRESSION_KEY, "it counts too many rows")),
        })
    }

    /// Returns a random sample of all values.
    fn sample(&self) -> Result<Sample, EngineError> {
        let (mut sample, mut random) = (Sample::default(), fastrand::Rng::with_seed(0));
        let (all_bytes, mut remaining) = (self.space()?.in_use.max(1), self.all_rows()?);
        while remaining.last.is_some() && sample.bytes() < SAMPLE_BYTES_MAX {
            self.next_slice(&mut remaining, |_, _, value| {
                if may_shrink(value) && random.u64(..all_bytes) < SAMPLE_BYTES_MAX as u64 {
                    sample.add(value);
                }
            })?;
        }
        Ok(sample)
    }

    fn all_rows(&self) -> Result<Remaining, EngineError> {
        let last = self.inner.view()?.last(Table::Key)?.map(|(key, _)| key);
        Ok(Remaining { from: Bound::Unbounded, last })
    }

    /// Calls `visit` with the key, the stored form and the value of the next rows.
    fn next_slice(
        &self,
        remaining: &mut Remaining,
        mut visit: impl FnMut(&[u8], &[u8], &[u8]),
    ) -> Result<(), EngineError> {
        self.reclaiming.check()?;
        let Some(last) = &remaining.last else { return Ok(()) };
        let (_alone, mut bytes, mut end) = (ONE_AT_A_TIME.lock(), 0, None);
        let from = remaining.from.as_ref().map(|key| &key[..]);
        self.open_view()?.scan_keys(from, Bound::Included(last), |key, stored, value| {
            visit(key, stored, value);
            bytes += value.len() + ROW_WORK_BYTES;
            if bytes < SLICE_BYTES {
                return ControlFlow::Continue(());
            }
            end = Some(Bytes::copy_from_slice(key));
            ControlFlow::Break(())
        })?;
        match end {
            Some(key) => remaining.from = Bound::Excluded(key),
            None => remaining.last = None,
        }
        Ok(())
    }

    /// Commits the changes of the rows that no commit has deleted or overwritten meanwhile.
    fn apply(&self, changes: Vec<Change>) -> Result<(), EngineError> {
        if changes.is_empty() {
            return Ok(());
        }
        self.as_writer(|writer| {
            let (view, mut batch) = (self.inner.view()?, Batch::default());
            for Change { key, old, new } in changes {
                if view.get(Table::Key, &key)? == Some(old) {
                    batch.put(Table::Key, key, new);
                }
            }
            drop(view);
            let before = self.uncompressed_bytes()?;
            self.write_stored(writer, batch, Durability::Buffered)?;
            let growth = self.uncompressed_bytes()? as i64 - before as i64;
            self.slack.fetch_add(growth, Ordering::Relaxed);
            Ok(())
        })
    }

    /// Fails unless the disk has room for `bytes`. A commit that finds the disk full would stop the
    /// engine.
    fn check_room(&self, bytes: u64) -> Result<(), EngineError> {
        let check = |free| check_space(&self.dir, free, bytes + COMMIT_BYTES);
        free_bytes(&self.dir).map_or(Ok(()), check)
    }
}
