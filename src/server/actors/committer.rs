//! The batch committer: the only writer to the engine.
//!
//! - in: `Commit` from the applier (`applier/batches.rs`), one at a time
//! - out: `BatchCommitted` to the applier; `SpaceEvent` to the space manager
//!
//! The committer has its own thread, because an engine commit blocks. Between commits, it adds
//! checksums to an engine that lacks them.
//!
//! An engine does not survive a commit that fills the disk. So a batch that may not fit waits until
//! the space manager or the operator has made room. On a low disk, a commit also claims its space
//! against the WAL.
//!
//! The thread keeps its normal priority, because under overload client writes are throttled to the
//! committer's speed. The cost is that on busy CPUs, a WAL sync may have to wait for the
//! committer's time slice to end.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use engine_api::{Batch, Durability, Engine, EngineExt};
use failpoint::failpoint;
use quorate_core::invariants::{CommitIndexes, check_commit};
use quorate_core::space::disk_space::{Reserve, Shortfall, commit_bytes};
use quorate_core::types::{Index, Uptime};
use quorate_storage::volumes::{Volume, Volumes};
use quorate_telemetry::metrics::Metrics;

use crate::actors::disk_monitor::free_pages;
use crate::actors::invariants::uphold;
use crate::runtime::exit::Exit;
use crate::runtime::spawn::blocks_here;
use crate::state::shared::{ROOM_POLL, Shared, SpaceEvent};

/// The checksum migration processes this many bytes of rows per step, and pauses for
/// `CHECKSUM_PAUSE` between steps. A commit may have to wait for one step.
const CHECKSUM_STEP_BYTES: u64 = 1 << 20;
const CHECKSUM_PAUSE: Duration = Duration::from_millis(20);
/// A slow disk takes this many bytes of a batch, in which each row counts `ROW_WORK_BYTES` more.
const SLOW_BYTES_PER_MS: u64 = 4 << 10;
const ROW_WORK_BYTES: usize = 100;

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

impl Commit {
    /// Returns the time by which a slow but working disk has taken a batch that begins `now`.
    pub(super) fn due(&self, now: Uptime) -> Uptime {
        let bytes: usize = self.batch.ops.iter().map(|op| op.len() + ROW_WORK_BYTES).sum();
        now.plus_ms(bytes as u64 / SLOW_BYTES_PER_MS)
    }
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
    /// `None` if commits do not wait for disk space.
    room: Option<(Volumes, Reserve)>,
    /// The most disk space that the commits since the last sync of the file system take.
    unsynced: u64,
}

impl BatchCommitter {
    /// Creates a committer that reports to `applier`.
    pub fn new(applier: Recipient<BatchCommitted>, shared: Arc<Shared>, exit: Exit) -> Self {
        shared.published.load().value_cache.set_budget(shared.scheduler.plan().value_cache);
        BatchCommitter {
            applier,
            shared,
            exit,
            metrics: Metrics::global(),
            migration: None,
            room: None,
            unsynced: 0,
        }
    }

    /// Makes commits wait for disk space.
    #[must_use]
    pub fn waiting_for_room(self, volumes: Volumes, reserve: Reserve) -> Self {
        BatchCommitter { room: Some((volumes, reserve)), ..self }
    }

    /// Commits if the disk has room, or else returns the commit.
    fn try_commit(&mut self, commit: Commit, has_waited: bool) -> Option<Commit> {
        let measured = self
            .room
            .as_ref()
            .and_then(|(volumes, reserve)| Some((volumes, *reserve, volumes.space(Volume::Data)?)));
        let Some((volumes, reserve, mut space)) = measured else {
            self.commit(&commit, None);
            return None;
        };
        let (bytes, claim) = (commit_bytes(&commit.batch), volumes.commit_claim().clone());
        let claimed = reserve.claim(space, bytes).map(|bytes| claim.claim(bytes));
        if claimed.is_some() {
            // The WAL may have taken space until the claim began.
            space = volumes.space(Volume::Data).unwrap_or(space);
        }
        let pages = free_pages(&*commit.engine, self.shared.sizes().physical, space);
        let Shortfall { needed, wanted } = reserve.shortfall(&commit.batch, space, pages);
        if needed > 0 || (wanted > 0 && !has_waited) {
            return Some(commit);
        }
        self.commit(&commit, space.is_copy_on_write.then_some(bytes));
        None
    }

    /// Commits once the disk has room. `has_waited` is false for the first try.
    fn commit_with_room(&mut self, commit: Commit, has_waited: bool, ctx: &mut Context<Self>) {
        let Some(commit) = self.try_commit(commit, has_waited) else { return };
        if has_waited {
            self.shared.wait_for_room(Volume::Data);
        } else {
            // A file that gives way is often enough, and then the operator need not be told.
            self.shared.tell_space(SpaceEvent::NeedsRoom(Volume::Data));
        }
        ctx.run_later(ROOM_POLL, |this, ctx| {
            if !this.exit.failed() {
                // The time of a wait for space is no evidence of a stalled disk.
                this.shared.disk.set_commit_due(Some(commit.due(this.shared.now())));
                this.commit_with_room(commit, true, ctx);
            }
        });
    }

    /// Keeps the measured free space close to the real one, after a commit that took up to `bytes`.
    fn show_taken_space(&mut self, bytes: u64) {
        let Some((volumes, reserve)) = &self.room else { return };
        self.unsynced = self.unsynced.saturating_add(bytes);
        if volumes.space(Volume::Data).is_some_and(|it| reserve.needs_sync(it, self.unsynced)) {
            volumes.settle(Volume::Data);
            self.unsynced = 0;
        }
    }

    /// `hidden` is the most space that the commit takes, if the file system shows that late.
    fn commit(&mut self, commit: &Commit, hidden: Option<u64>) {
        failpoint!("beforeCommit");
        let started = std::time::Instant::now();
        if let Err(error) = commit.engine.commit(&commit.batch, commit.durability) {
            // Without a reply, the applier sends no further batch, and the member stops.
            return self.exit.engine_failed("storage engine", &error);
        }
        if let Some(bytes) = hidden {
            self.show_taken_space(bytes);
        }
        self.shared.disk.set_commit_due(None);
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

    /// Whether missing checksums have to wait, because the WAL and commits need the last space.
    fn lacks_room_for_checksums(&self) -> bool {
        let is_nearly_full = |(volumes, reserve): &(Volumes, Reserve)| {
            let space = volumes.space(Volume::Data);
            space.is_some_and(|space| !reserve.has_room_for_checksums(space))
        };
        !self.shared.published.load().engine.has_checksums()
            && (self.shared.disk.notice().is_short
                || self.room.as_ref().is_some_and(is_nearly_full))
    }

    /// Runs one step of the checksum migration, and schedules the next.
    fn add_checksums(&mut self, ctx: &mut Context<Self>) {
        if self.exit.failed() {
            return;
        }
        // Do not write to an engine that is being replaced: its paths may already name the new
        // files.
        let in_place = self.shared.reclaiming.try_lock();
        if let Some(_in_place) = in_place.filter(|_| !self.lacks_room_for_checksums()) {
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
            // Reset the count, or one huge step would cover all commits made during the
            // pause.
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

    fn handle(&mut self, commit: Commit, ctx: &mut Self::Context) {
        let indexes = CommitIndexes {
            previous: commit.previous,
            engine: commit.index,
            applied: self.shared.published.load().applied,
            synced: self.shared.synced().index,
        };
        uphold(check_commit(&commit.batch, indexes));
        self.commit_with_room(commit, false, ctx);
    }
}

#[cfg(test)]
mod tests {
    use engine_api::Table;
    use engine_conformance::Failing;
    use engine_memory::Memory;
    use quorate_core::meta::CONSISTENT_INDEX;
    use quorate_core::repair::progress::Position;
    use quorate_core::space::disk_space::Space;
    use quorate_core::types::Term;
    use quorate_storage::disk::{Disk as _, MemDisk};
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

    #[test]
    fn missing_checksums_leave_the_last_space_to_commits() {
        actix::System::new().block_on(async {
            let (disk, shared) = (MemDisk::new(), Bench::new().shared);
            let dir = std::path::Path::new("/data");
            disk.create_dir_all(dir).unwrap();
            let volumes = Volumes::new(Arc::new(disk.clone()), dir, dir, None);
            let probe = Probe(mpsc::unbounded_channel().0).start().recipient();
            let committer = BatchCommitter::new(probe, shared.clone(), Exit::new().0)
                .waiting_for_room(volumes, Reserve(64 << 20));
            let waits = |mib: u64| {
                disk.report_space(Some(Space {
                    free: mib << 20,
                    size: 1 << 30,
                    ..Space::default()
                }));
                committer.lacks_room_for_checksums()
            };
            assert!(waits(7) && !waits(8));
            shared.disk.change_notice(|notice| notice.is_short = true);
            assert!(waits(60));
        });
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
