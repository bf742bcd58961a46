//! Applies committed entries to an engine, with the state machine that members use but without
//! actors.

use engine_api::Durability;
use quorate_core::apply::{Effects, Fatal, StateMachine};
use quorate_core::mvcc::ValueReader;
use quorate_core::mvcc::compact::Compaction;
use quorate_core::policy::batch_rule::BATCH_BYTES;
use quorate_core::space::quota::{Quota, Sizes};
use quorate_proto::raftpb;

use super::backend::NamedEngine;
use super::error::OfflineError;

/// The maximum number of changes in an engine batch.
const BATCH_CHANGES: usize = 10_000;
/// A commit is made durable each time this many bytes were written, so that the engine can reuse
/// the space of compacted revisions.
const DURABLE_BYTES: usize = 256 << 20;

/// A callback that runs after each batch of a compaction, with the number of deletes in the batch.
pub type Pace<'a> = &'a mut dyn FnMut(&NamedEngine, usize) -> Result<(), OfflineError>;

/// A state machine, and the engine that it was read from.
pub struct Replayer {
    pub engine: NamedEngine,
    pub machine: StateMachine,
    buffered_bytes: usize,
}

impl Replayer {
    /// Completes the compaction that was `unfinished` in the engine, if any.
    pub fn new(
        engine: NamedEngine,
        machine: StateMachine,
        unfinished: Option<i64>,
        pace: Pace<'_>,
    ) -> Result<Self, OfflineError> {
        let mut replayer = Replayer { engine, machine, buffered_bytes: 0 };
        unfinished.map_or(Ok(()), |at| replayer.compact(at, pace))?;
        Ok(replayer)
    }

    /// Applies the next entry. The outer error is an engine failure, and the inner error means that
    /// the entry cannot be applied.
    pub fn apply(
        &mut self,
        entry: &raftpb::Entry,
        pace: Pace<'_>,
    ) -> Result<Result<Effects, Fatal>, OfflineError> {
        let mut effects = Effects::default();
        let values = ValueReader::new(&*self.engine.engine);
        match self.machine.apply(
            &values,
            entry,
            |_| false,
            Quota::OFF,
            Sizes::default,
            &mut effects,
        ) {
            Ok(_) => {}
            Err(Fatal::Storage(error)) => return Err(self.engine.failed(error)),
            Err(error) => return Ok(Err(error)),
        }
        // In some engines, an open view blocks the next commit.
        drop(values);
        if let Some(scheduled) = effects.compactions.last() {
            self.compact(scheduled.at, pace)?;
        } else if self.is_batch_full() {
            self.commit()?;
        }
        Ok(Ok(effects))
    }

    fn is_batch_full(&self) -> bool {
        self.machine.waiting().0 >= BATCH_CHANGES
            || self.machine.store.pending_bytes() >= BATCH_BYTES
    }

    /// Drops superseded revisions, so that a long replay needs no more space than the cluster did.
    fn compact(&mut self, at: i64, pace: Pace<'_>) -> Result<(), OfflineError> {
        let mut compaction = Compaction::new(at);
        loop {
            let (store, batch) = self.machine.maintenance();
            let is_done = compaction.slice(store, batch, usize::MAX, BATCH_CHANGES).done;
            let deletes = batch.ops.len();
            self.commit()?;
            pace(&self.engine, deletes)?;
            if is_done {
                return Ok(());
            }
        }
    }

    /// Writes all applied entries to the engine.
    pub fn commit(&mut self) -> Result<(), OfflineError> {
        self.buffered_bytes += self.machine.store.pending_bytes();
        let is_durable = self.buffered_bytes >= DURABLE_BYTES;
        self.buffered_bytes %= DURABLE_BYTES;
        let durability = if is_durable { Durability::Durable } else { Durability::Buffered };
        let committed = self.engine.engine.commit(&self.machine.cut().0, durability);
        committed.map_err(|error| self.engine.failed(error))?;
        self.machine.store.committed();
        Ok(())
    }
}
