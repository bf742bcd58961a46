//! Defragmentation in place. The value file shrinks as `engine_shared::shrink` describes: a step
//! puts rows again, unchanged. redb shrinks its own file only while nothing reads it.
//!
//! The free pages of redb's file are unknown to the engine, so they keep their old bytes.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use engine_api::{Batch, Durability, EngineError, Reclaimed, Table, View};
use engine_shared::reclaim::{ALONE, Changes};
use engine_shared::shrink::{ENDS_MAX, Steps};
use parking_lot::MutexGuard;

use crate::Redb;
use crate::store::Store;
use crate::usage::PAGE;

/// The most rows in a [`Plan`], which then takes about 16 MiB.
const PLAN_ROWS_MAX: usize = if cfg!(test) { 100 } else { 128 << 10 };
/// The rows that are read with one view.
const SLICE_ROWS: usize = 4096;

/// The rows of the values that move next, by their offsets. Nothing leads from an offset to its
/// row, so making a plan reads all rows.
#[derive(Default)]
struct Plan {
    rows: BTreeMap<u64, (Table, Bytes)>,
    /// The offset from which rows were left out, if the plan is full.
    limit: Option<u64>,
}

impl Plan {
    fn add(&mut self, offset: u64, table: Table, key: &[u8]) {
        if self.limit.is_none_or(|limit| offset < limit) {
            self.rows.insert(offset, (table, Bytes::copy_from_slice(key)));
        }
        if self.rows.len() > PLAN_ROWS_MAX {
            self.limit = self.rows.pop_last().map(|(offset, _)| offset);
        }
    }
}

impl Redb {
    /// `rate` is as for [`Steps::new`].
    pub(crate) fn shrink_at(&self, rate: u64) -> Result<Reclaimed, EngineError> {
        let _running = self.reclaiming.begin();
        self.poison.check()?;
        let store = self.store();
        let (before, file) = (store.size()?, &store.values().file);
        let steps = &mut Steps::new(&self.reclaiming, file.path(), file.length(), rate);
        steps.begin()?;
        self.writer.lock().begin();
        store.values().set_shrinking(true);
        let moved = self.move_values(&store, steps);
        store.values().set_shrinking(false);
        self.writer.lock().end();
        moved?;
        store.values().truncate().map_err(|error| self.poison.stop(error))?;
        if rate == ALONE {
            steps.begin()?;
            self.shrink_tree(&store)?;
        }
        Ok(Reclaimed { before, after: store.size()? })
    }

    fn move_values(&self, store: &Store, steps: &mut Steps<'_>) -> Result<(), EngineError> {
        // This frees what earlier commits have removed.
        self.step(self.writer.lock(), store, &Batch::default(), steps)?;
        let (mut plan, mut ends) = (self.plan(store)?, 0);
        while ends < ENDS_MAX {
            let bytes = steps.begin()?;
            let mut changes = self.writer.lock();
            let (batch, end) = self.next_rows(store, &mut plan, &mut changes, bytes)?;
            if batch.is_empty() {
                drop(changes);
                if plan.limit.is_none() {
                    break;
                }
                plan = self.plan(store)?;
                continue;
            }
            steps.check_room(batch.ops.iter().map(|op| op.len() as u64).sum())?;
            store.values().vacate_to(end);
            self.step(changes, store, &batch, steps)?;
            ends += u32::from(plan.rows.is_empty() && plan.limit.is_none());
        }
        Ok(())
    }

    /// Finds the rows of the first values behind the frontier.
    fn plan(&self, store: &Store) -> Result<Plan, EngineError> {
        let (mut plan, frontier) = (Plan::default(), store.values().frontier());
        for table in Table::ALL {
            let mut next = Some(Bound::Unbounded);
            while let Some(from) = next.take() {
                self.reclaiming.check()?;
                let (from, mut rows) = (from.as_ref().map(Vec::as_slice), 0);
                self.snapshot()?.scan_offsets(table, from, &mut |key, offset| {
                    if let Some(offset) = offset.filter(|offset| *offset >= frontier) {
                        plan.add(offset, table, key);
                    }
                    rows += 1;
                    if rows < SLICE_ROWS {
                        return ControlFlow::Continue(());
                    }
                    next = Some(Bound::Excluded(key.to_vec()));
                    ControlFlow::Break(())
                })?;
            }
        }
        Ok(plan)
    }

    /// Takes about `bytes` of values out of `plan`. Returns their puts, and where the last ends.
    fn next_rows(
        &self,
        store: &Store,
        plan: &mut Plan,
        changes: &mut Changes,
        bytes: u64,
    ) -> Result<(Batch, u64), EngineError> {
        let (view, frontier) = (self.snapshot()?, store.values().frontier());
        match changes.take().into_keys() {
            // The rows that have changed are unknown, so the plan is made again.
            None => *plan = Plan { rows: BTreeMap::new(), limit: Some(0) },
            Some(keys) => {
                for (table, key) in keys {
                    if let Some(offset) = view.offset(table, &key)?.filter(|it| *it >= frontier) {
                        plan.add(offset, table, &key);
                    }
                }
            }
        }
        let (mut batch, mut taken, mut end) = (Batch::default(), 0, 0);
        while taken < bytes
            && let Some((offset, (table, key))) = plan.rows.pop_first()
        {
            if offset >= frontier
                && view.offset(table, &key)? == Some(offset)
                && let Some(value) = view.get(table, &key)?
            {
                // Each row may be in a leaf of its own, which the commit copies.
                taken += PAGE.max(value.len() as u64);
                end = offset + value.len() as u64;
                batch.put(table, key, value);
            }
        }
        Ok((batch, end))
    }

    /// Commits `batch` durably, and waits until the space that it has left can be reused.
    fn step(
        &self,
        mut changes: MutexGuard<'_, Changes>,
        store: &Store,
        batch: &Batch,
        steps: &Steps<'_>,
    ) -> Result<(), EngineError> {
        self.commit_as(&mut changes, batch, Durability::Durable)?;
        let removals = store.values().removals();
        MutexGuard::unlock_fair(changes);
        steps.wait_for_views(|| store.values().has_freed(removals))
    }

    /// Has redb move its last pages into its gaps, and cut its file.
    fn shrink_tree(&self, store: &Store) -> Result<(), EngineError> {
        let _writer = self.writer.lock();
        drop(self.shared.write().snapshot.take());
        store.compact().map_err(|error| self.poison.stop(error))
    }
}
