//! The batch committer: the only writer to the engine.
//!
//! - in: `Commit` from the applier (`applier/batches.rs`), one at a time
//! - out: `BatchCommitted` to the applier
//!
//! The committer has its own thread, because an engine commit blocks. Between commits, it adds
//! checksums to an engine that lacks them.
//!
//! The thread keeps its normal priority, because under overload client writes are throttled to the
//! committer's speed. The cost is that on busy CPUs, a WAL sync may have to wait for the
//! committer's time slice to end.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use engine_api::{Batch, Durability, Engine};
use failpoint::failpoint;
use quorate_core::invariants::{CommitIndexes, check_commit};
use quorate_core::types::Index;
use quorate_telemetry::metrics::Metrics;

use crate::actors::invariants::uphold;
use crate::runtime::exit::Exit;
use crate::runtime::spawn::blocks_here;
use crate::state::shared::Shared;

/// The checksum migration processes this many bytes of rows per step, and pauses for
/// `CHECKSUM_PAUSE` between steps. A commit may have to wait for one step.
const CHECKSUM_STEP_BYTES: u64 = 1 << 20;
const CHECKSUM_PAUSE: Duration = Duration::from_millis(20);

/// A batch for the engine.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Commit {
    pub engine: Arc<dyn Engine>,
    pub batch: Batch,
    /// The engine's applied index before this batch.
    pub previous: Index,
    /// The engine's applied index after this batch.
    pub index: Index,
    pub durability: Durability,
}

/// The engine holds everything up to this index.
#[derive(Message, Clone, Copy, PartialEq, Eq, Debug)]
#[rtype(result = "()")]
pub struct BatchCommitted {
    pub index: Index,
    pub durable: bool,
}

/// Owns the right to write to the engine.
pub struct BatchCommitter {
    applier: Recipient<BatchCommitted>,
    shared: Arc<Shared>,
    exit: Exit,
    metrics: &'static Metrics,
    /// The bytes committed since the last step of the checksum migration. `None` if no migration is
    /// running.
    migration: Option<u64>,
}

impl BatchCommitter {
    /// Creates a committer that reports to `applier`.
    pub fn new(applier: Recipient<BatchCommitted>, shared: Arc<Shared>, exit: Exit) -> Self {
        shared.published.load().value_cache.set_budget(shared.scheduler.plan().value_cache);
        BatchCommitter { applier, shared, exit, metrics: Metrics::global(), migration: None }
    }

    /// Runs one step of the checksum migration, and schedules the next.
    fn add_checksums(&mut self, ctx: &mut Context<Self>) {
        if self.exit.failed() {
            return;
        }
        // Do not write to an engine that is being replaced: its paths may already name the new
        // files.
        if let Some(_in_place) = self.shared.reclaiming.try_lock() {
            let engine = self.shared.published.load().engine.clone();
            let lacked = self.migration.is_some() || !engine.has_checksums();
            // Commits append rows ahead of the migration. Add their size to the step, so that it
            // catches up.
            let step = engine.add_checksums(CHECKSUM_STEP_BYTES + self.migration.unwrap_or(0));
            self.metrics.engine_has_checksums.set(f64::from(engine.has_checksums()));
            match step {
                Ok(ControlFlow::Continue(())) => {}
                Ok(ControlFlow::Break(())) => {
                    if lacked && engine.has_checksums() {
                        tracing::info!("added checksums to the storage engine");
                    }
                    self.migration = None;
                    return;
                }
                Err(error) => return self.exit.engine_failed("storage engine", &error),
            }
            if self.migration.is_none() {
                tracing::info!("adding checksums to the storage engine");
            }
            self.migration = Some(0);
        } else {
            // Reset the count, or one huge step would cover all commits made during a
            // defragmentation.
            self.migration = self.migration.and(Some(0));
        }
        ctx.run_later(CHECKSUM_PAUSE, Self::add_checksums);
    }
}

impl Actor for BatchCommitter {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        // Use the default time slice, but do not lower the priority: under overload, writes are
        // throttled to this thread's speed. The simulator shares its thread between actors, so
        // change nothing there.
        if !blocks_here() {
            quorate_priority::patient();
        }
        self.add_checksums(ctx);
    }
}

impl Handler<Commit> for BatchCommitter {
    type Result = ();

    fn handle(&mut self, commit: Commit, _: &mut Self::Context) {
        let indexes = CommitIndexes {
            previous: commit.previous,
            engine: commit.index,
            applied: self.shared.published.load().applied,
            synced: self.shared.synced().index,
        };
        uphold(check_commit(&commit.batch, indexes));
        failpoint!("beforeCommit");
        let started = std::time::Instant::now();
        if let Err(error) = commit.engine.commit(&commit.batch, commit.durability) {
            // Without a reply, the applier sends no further batch, and the member stops.
            return self.exit.engine_failed("storage engine", &error);
        }
        failpoint!("afterCommit");
        self.metrics.backend_commit_seconds.record(started.elapsed());
        self.shared.measure_at(&*commit.engine, commit.index);
        let now = self.shared.published.load_full();
        now.value_cache.keep_written(&commit.batch, &now.store);
        if let Some(bytes) = &mut self.migration {
            *bytes += commit.batch.ops.iter().map(|op| op.len() as u64).sum::<u64>();
        }
        let durable = commit.durability == Durability::Durable;
        // Only one commit is in flight, so at most one reply is ever queued.
        self.applier.do_send(BatchCommitted { index: commit.index, durable });
    }
}

#[cfg(test)]
mod tests {
    use engine_api::Table;
    use engine_conformance::Failing;
    use engine_memory::Memory;
    use quorate_core::meta::CONSISTENT_INDEX;
    use quorate_core::repair::progress::Position;
    use quorate_core::types::Term;
    use tokio::sync::mpsc;

    use super::*;
    use crate::state::shared::tests::Bench;

    struct Probe(mpsc::UnboundedSender<BatchCommitted>);

    impl Actor for Probe {
        type Context = Context<Self>;
    }

    impl Handler<BatchCommitted> for Probe {
        type Result = ();

        fn handle(&mut self, committed: BatchCommitted, _: &mut Self::Context) {
            self.0.send(committed).expect("the test listens");
        }
    }

    #[test]
    fn the_committer_keeps_the_niceness_that_it_was_started_with() {
        // SAFETY: the call takes no pointers.
        let nice = || unsafe { libc::nice(0) };
        let thread = std::thread::spawn(move || {
            actix::System::new().block_on(async {
                let (before, (sender, _reports)) = (nice(), mpsc::unbounded_channel());
                let probe = Probe(sender).start().recipient();
                let mut committer = BatchCommitter::new(probe, Bench::new().shared, Exit::new().0);
                committer.started(&mut Context::new());
                assert_eq!(nice(), before);
            });
        });
        thread.join().unwrap();
    }

    /// A commit must not be reported as durable unless it is, because the WAL up to a durable
    /// commit may be deleted.
    #[test]
    fn only_what_the_engine_has_taken_is_told_and_as_durable_as_it_is() {
        actix::System::new().block_on(async {
            let (sender, mut reports) = mpsc::unbounded_channel();
            let (exit, mut exits) = Exit::new();
            let probe = Probe(sender).start().recipient();
            let mut bench = Bench::new();
            for key in ["a", "b", "c"] {
                bench.put(key);
            }
            bench.shared.set_synced(Position { term: Term(1), index: Index(3) });
            let committer = BatchCommitter::new(probe, bench.shared, exit).start();
            let engine: Arc<dyn Engine> = Arc::new(Failing::new(Memory::new(), 3));
            let commit = |index: Index, durability| {
                let mut batch = Batch::default();
                batch.put(Table::Meta, CONSISTENT_INDEX, index.0.to_be_bytes().to_vec());
                let previous = Index(index.0 - 1);
                let engine = engine.clone();
                committer.do_send(Commit { engine, batch, previous, index, durability });
            };
            for (index, durability) in [(1, Durability::Buffered), (2, Durability::Durable)] {
                let (index, durable) = (Index(index), durability == Durability::Durable);
                commit(index, durability);
                assert_eq!(reports.recv().await, Some(BatchCommitted { index, durable }));
            }
            commit(Index(3), Durability::Durable);
            assert!(exits.recv().await.is_some(), "the member stops");
            drop(committer);
            assert_eq!(reports.recv().await, None, "a batch that failed is told of");
        });
    }
}
