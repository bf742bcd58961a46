//! The compactor: deletes superseded revisions in small slices, and starts automatic compactions.
//!
//! - in: `Compacted`, `StoreReplaced` from actors/applier/mod.rs; `AwaitCompaction` from
//!   member/mod.rs
//! - out: `CompactSlice` to actors/applier/mod.rs; `Requests` (a compaction) to actors/raft/mod.rs
//!
//! Before a compaction deletes anything, the revisions that it covers are hashed, unless the store
//! is large. Those revisions cannot change meanwhile: they are in the past, and compactions run one
//! at a time. So the hash is computed concurrently with writes, in slices on a blocking thread.
//!
//! A slice deletes at most `compaction-batch-limit` revisions, and takes about 0.2 ms of the
//! applier's time. The pause after a slice is proportional to its deletes. While another compaction
//! is queued, slices are longer and pauses shorter. Queued compactions that need no hash are merged
//! into one.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use engine_api::Engine;
use engine_shared::ONE_AT_A_TIME;
use failpoint::failpoint;
use quorate_core::command::{Command, LoggedCommand};
use quorate_core::mvcc::compact::ScheduledCompaction;
use quorate_core::mvcc::hash::{CompactionHashes, KvHash, KvHasher};
use quorate_core::mvcc::{ReadError, ValueReader};
use quorate_core::policy::autocompact::AutoCompaction;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::AlarmType;
use quorate_telemetry::metrics::{Metrics, RequestKind};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::actors::answer;
use crate::actors::applier::{Applier, Checkpoint, CompactSlice, SetCompactionHashes};
use crate::actors::raft::{RaftActor, Requests};
use crate::actors::request::Proposal;
use crate::runtime::spawn::blocking;
use crate::state::shared::Shared;

/// A compaction has taken effect. The revisions that it superseded are to be dropped.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Compacted(pub ScheduledCompaction);

/// A snapshot from the leader has replaced the store. `compacted` is the new store's compact
/// revision. `unfinished` is the revision of a compaction that the leader had not completed, if
/// any.
#[derive(Message)]
#[rtype(result = "()")]
pub struct StoreReplaced {
    pub compacted: i64,
    pub unfinished: Option<i64>,
}

/// Waits until the compaction at revision `at` is physically complete in the engine. If no
/// compaction at `at` was scheduled, waits for the compaction in progress.
#[derive(Message)]
#[rtype(result = "()")]
pub struct AwaitCompaction {
    pub at: i64,
    pub reply: oneshot::Sender<()>,
}

/// The size of a slice, and the pauses between slices.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The maximum number of revisions per slice.
    pub batch_limit: usize,
    /// Pause between slices.
    pub sleep: Duration,
    /// The timeout for proposing an automatic compaction.
    pub request_timeout: Duration,
    /// Compactions are not hashed if the store has more live bytes than this.
    pub hashed_bytes_max: u64,
}

/// The value of `hashed_bytes_max` when the compaction hash check is disabled. The limit exists
/// because hashing reads all values, however few the compaction drops.
pub const HASHED_BYTES_MAX: u64 = 64 << 20;

/// A hash slice covers this many times as many revisions as a delete slice, since it only reads.
/// With the default slices and pauses, hashing takes a fifth of a CPU.
const HASHED_PER_DROPPED: usize = 2;

/// The approximate maximum number of slices per hash. A large store gets larger slices, so that one
/// compaction finishes before the next.
const HASH_SLICES: usize = 10_000;

/// Each hash slice and its pause are split into this many parts, because on a machine with few
/// CPUs, requests wait until the hashing thread yields.
const SLICE_PARTS: u32 = 4;

/// The time limit of a slice. It is short compared with the fsync that every write waits for.
const SLICE_TIME: Duration = Duration::from_micros(200);

/// While another compaction waits, a slice may take this many times longer, and its pause is this
/// many times shorter.
const CATCH_UP: u32 = 10;

/// A queued compaction.
#[derive(Clone, Copy)]
struct Job {
    at: i64,
    /// The previous compact revision. `None` if this compaction was interrupted: some of its
    /// revisions are already deleted, so it cannot be hashed.
    previous: Option<i64>,
    queued: Instant,
}

impl Job {
    fn new(at: i64, previous: Option<i64>) -> Self {
        Job { at, previous, queued: Instant::now() }
    }
}

/// Owns the progress of compactions.
pub struct Compactor {
    shared: Arc<Shared>,
    applier: Addr<Applier>,
    raft: Addr<RaftActor>,
    options: Options,
    auto: AutoCompaction,
    metrics: &'static Metrics,
    /// Pending compactions. The first is in progress.
    queue: VecDeque<Job>,
    running: bool,
    /// The store's generation. It is incremented when a snapshot replaces the store, so that late
    /// results for the old store are ignored.
    store: u64,
    started: Instant,
    finished: i64,
    waiting: Vec<AwaitCompaction>,
    hashes: CompactionHashes,
}

impl Compactor {
    /// Creates a compactor. It first resumes `unfinished`, a compaction that the last shutdown
    /// interrupted.
    pub fn new(
        shared: Arc<Shared>,
        applier: Addr<Applier>,
        raft: Addr<RaftActor>,
        options: Options,
        auto: AutoCompaction,
        unfinished: Option<i64>,
    ) -> Self {
        Compactor {
            shared,
            applier,
            raft,
            options,
            auto,
            metrics: Metrics::global(),
            queue: unfinished.map(|at| Job::new(at, None)).into_iter().collect(),
            running: false,
            store: 0,
            started: Instant::now(),
            finished: -1,
            waiting: Vec::new(),
            hashes: CompactionHashes::default(),
        }
    }

    /// Starts the first queued compaction, unless it is already running. Call this after each
    /// change to the queue.
    fn start(&mut self, ctx: &mut Context<Self>) {
        self.report_backlog();
        if !self.running && !self.queue.is_empty() {
            self.running = true;
            self.started = Instant::now();
            self.hash(ctx);
        }
    }

    fn report_backlog(&self) {
        let since = self.queue.front().map(|job| unix_time().saturating_sub(job.queued.elapsed()));
        self.metrics.compaction_pending_since.set(since.unwrap_or_default().as_secs_f64());
    }

    fn needs_hashes(&self) -> bool {
        // Always hash a store that has no live keys. For such a store, etcd's `HashKV` depends on
        // how far the deletes have progressed. A stored hash keeps that unstable value out of
        // comparisons.
        self.shared.published.load().store.live_keys() == 0
            || self.shared.sizes().live <= self.options.hashed_bytes_max
    }

    /// Merges the following queued compactions into the first, as long as they need no hash and no
    /// reader blocks them. Run separately, each would scan the whole index and rewrite the same
    /// pages. Merging stops at a physical compaction, whose client must not wait for later
    /// compactions.
    fn merge_queued(&mut self) {
        while let Some(&Job { at, .. }) = self.queue.get(1)
            && !self.needs_hashes()
            && !self.waiting.iter().any(|waiter| waiter.at < at)
            && !self.shared.pins.has_lost_pin()
            && self.shared.pins.try_release_below(at, false)
        {
            self.queue.remove(1);
            self.queue[0].at = at;
        }
    }

    /// Hashes the revisions that the first compaction covers, then begins to drop the superseded
    /// revisions.
    fn hash(&mut self, ctx: &mut Context<Self>) {
        let Some(&Job { at, previous, .. }) = self.queue.front() else { return };
        if !self.needs_hashes() {
            return self.await_readers(ctx);
        }
        let Some(previous) = previous else {
            tracing::warn!(
                "compact-revision" = at,
                "previous compaction was interrupted, skip storing compaction hash value"
            );
            return self.await_readers(ctx);
        };
        let scheduled = ScheduledCompaction { at, previous };
        let store = self.store;
        let hashing = hash_in_slices(self.shared.clone(), scheduled, self.options).into_actor(self);
        ctx.spawn(hashing.map(move |hashed, this, ctx| {
            if store != this.store {
                return;
            }
            match hashed {
                Ok(None) => {}
                Ok(Some(hash)) => {
                    tracing::info!(
                        hash = hash.hash,
                        revision = hash.revision,
                        "compact-revision" = hash.compact_revision,
                        "storing new hash"
                    );
                    this.hashes.record(hash);
                    this.applier.do_send(SetCompactionHashes(this.hashes.clone()));
                }
                Err(error) if this.shared.exit.report_if_damage(&error) => return,
                // The compaction continues without a hash. If the engine has failed, the next write
                // to it stops the member.
                Err(error) => {
                    tracing::warn!(revision = at, %error, "failed to hash for compaction")
                }
            }
            this.await_readers(ctx);
        }));
    }

    /// Starts deleting once the long-running reads that pin the compacted revisions have finished
    /// or timed out.
    fn await_readers(&mut self, ctx: &mut Context<Self>) {
        const ALARM_POLL: Duration = Duration::from_millis(500);
        let Some(&Job { at, queued, .. }) = self.queue.front() else { return };
        let (shared, store) = (self.shared.clone(), self.store);
        let released = async move {
            while tokio::time::timeout(ALARM_POLL, shared.pins.release_below(at, queued))
                .await
                .is_err()
            {
                // During a NOSPACE alarm, writes cannot resume until these deletes free space, so
                // shorten the wait for readers.
                if shared.published.load().alarms.any(AlarmType::Nospace) {
                    shared.pins.hurry(at);
                }
            }
        };
        ctx.spawn(released.into_actor(self).map(move |(), this, ctx| {
            if store == this.store {
                this.merge_queued();
                this.slice(true, ctx);
            }
        }));
    }

    fn slice(&mut self, first: bool, ctx: &mut Context<Self>) {
        let Some(&Job { at, .. }) = self.queue.front() else { return };
        let limit = self.options.batch_limit;
        let store = self.store;
        let speed = if self.queue.len() > 1 { CATCH_UP } else { 1 };
        let (time, pause) = (SLICE_TIME * speed, self.options.sleep / speed);
        let slice = self.applier.send(CompactSlice { at, first, limit, time }).into_actor(self);
        ctx.spawn(slice.map(move |sliced, this, ctx| {
            // The send fails only if the applier has stopped, so the member is stopping.
            let Ok(sliced) = sliced else { return };
            if store != this.store {
                return;
            }
            let pause_ms = sliced.took.as_secs_f64() * 1000.0;
            this.metrics.index_compaction_pause_ms.record(pause_ms);
            this.metrics.db_compaction_pause_ms.record(pause_ms);
            this.metrics.db_compaction_keys.increment(sliced.dropped as u64);
            if sliced.done {
                failpoint!("compactAfterSetFinishedCompact");
                this.finish(at, ctx);
            } else {
                failpoint!("compactAfterCommitBatch");
                // The configured pause is for a full slice, so scale it to the work done.
                ctx.run_later(pause.mul_f64(sliced.part), move |this, ctx| {
                    if store == this.store {
                        this.slice(false, ctx);
                    }
                });
            }
        }));
    }

    fn finish(&mut self, at: i64, ctx: &mut Context<Self>) {
        let took = self.started.elapsed();
        self.metrics.db_compaction_ms.record(took.as_secs_f64() * 1000.0);
        self.metrics.db_compaction_last.set(unix_time().as_secs_f64().floor());
        tracing::info!(
            "scheduled-compact-revision" = at,
            took = %quorate_config::duration::GoDuration::from(took),
            "finished scheduled compaction"
        );
        self.queue.pop_front();
        self.running = false;
        self.finished = self.finished.max(at);
        self.release_waiting(ctx);
        self.start(ctx);
    }

    /// Replies to the callers whose compaction has finished, once its deletes are durable.
    fn release_waiting(&mut self, ctx: &mut Context<Self>) {
        let finished = self.finished;
        let ready: Vec<_> = self.waiting.extract_if(.., |waiting| waiting.at <= finished).collect();
        if ready.is_empty() {
            return;
        }
        let (reply, durable) = oneshot::channel();
        self.applier.do_send(Checkpoint(reply));
        let answer = async move {
            // If the checkpoint fails, the reply channels are dropped.
            if durable.await.is_ok() {
                for waiting in ready {
                    answer(waiting.reply, ());
                }
            }
        };
        ctx.spawn(answer.into_actor(self));
    }

    fn auto_compact(&mut self, ctx: &mut Context<Self>) {
        let now = self.shared.now();
        let leading = self.shared.is_leading() && !self.shared.exit.failed();
        let revision = self.shared.published.load().store.revision();
        if let Some(at) = self.auto.step(now, revision, leading) {
            tracing::info!(revision = at, "starting auto compaction");
            let id = self.shared.next_id();
            let request = pb::CompactionRequest { revision: at, physical: false };
            let data = LoggedCommand::new(id, Command::Compaction(request)).encode();
            let (reply, done) = oneshot::channel();
            let proposals = vec![Proposal { id, data, reply: reply.into() }];
            self.raft.do_send(Requests { proposals, reads: Vec::new() });
            // A proposal that is lost in a leader change never gets a reply.
            let done = tokio::time::timeout(self.options.request_timeout, done);
            let asked = Instant::now();
            ctx.spawn(done.into_actor(self).map(move |done, this, _| {
                use quorate_core::apply::ApplyError;

                use crate::actors::request::RequestError;
                let success = matches!(
                    done,
                    Ok(Ok(Ok(_) | Err(RequestError::Apply(ApplyError::Compacted { .. }))))
                );
                let seconds = this.metrics.request_seconds(RequestKind::Compaction, success);
                seconds.record(asked.elapsed());
                this.auto.done(at, success);
                if success {
                    tracing::info!(revision = at, "completed auto compaction");
                } else {
                    tracing::warn!(revision = at, "failed auto compaction");
                }
            }));
        }
        self.schedule_auto(ctx);
    }

    fn schedule_auto(&mut self, ctx: &mut Context<Self>) {
        if let Some(at) = self.auto.next_step() {
            let wait = Duration::from_millis(at.since_ms(self.shared.now()));
            ctx.run_later(wait, Self::auto_compact);
        }
    }
}

/// Returns the wall-clock time, for metrics only.
fn unix_time() -> Duration {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default()
}

/// A hash in progress, and the engine that it reads.
struct HashJob {
    engine: Arc<dyn Engine>,
    hasher: KvHasher,
}

/// Computes a compaction's hash, with pauses between slices. Returns `None` if the store was
/// replaced or the member is stopping.
async fn hash_in_slices(
    shared: Arc<Shared>,
    scheduled: ScheduledCompaction,
    options: Options,
) -> Result<Option<KvHash>, ReadError> {
    let keys = shared.published.load().store.live_keys();
    let entries = options.batch_limit.saturating_mul(HASHED_PER_DROPPED).max(keys / HASH_SLICES);
    let entries = entries.div_ceil(SLICE_PARTS as usize);
    let mut begun = None;
    loop {
        let shared = shared.clone();
        let slice = move || -> Result<Option<(HashJob, Option<KvHash>)>, ReadError> {
            let _turn = ONE_AT_A_TIME.lock();
            let now = shared.published.load();
            let ScheduledCompaction { at, previous } = scheduled;
            let HashJob { engine, mut hasher } = begun.unwrap_or_else(|| HashJob {
                engine: now.engine.clone(),
                hasher: KvHasher::of_compaction(at, previous),
            });
            if !Arc::ptr_eq(&engine, &now.engine) {
                return Ok(None);
            }
            // Open the engine view after loading the MVCC snapshot, so that the view has every
            // change that has left the snapshot's overlay.
            let values = ValueReader::new(&*now.engine);
            let done = hasher.slice(&now.store, values.view()?, entries)?;
            Ok(Some((HashJob { engine, hasher }, done)))
        };
        let Ok(sliced) = blocking(slice).await else { return Ok(None) };
        match sliced? {
            None => return Ok(None),
            Some((_, Some(hash))) => return Ok(Some(hash)),
            Some((so_far, None)) => begun = Some(so_far),
        }
        tokio::time::sleep(options.sleep / SLICE_PARTS).await;
    }
}

impl Actor for Compactor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        self.start(ctx);
        self.auto.start(self.shared.now());
        self.schedule_auto(ctx);
    }
}

impl Handler<Compacted> for Compactor {
    type Result = ();

    fn handle(&mut self, Compacted(scheduled): Compacted, ctx: &mut Self::Context) {
        failpoint!("compactAfterCommitScheduledCompact");
        let ScheduledCompaction { at, previous } = scheduled;
        self.queue.push_back(Job::new(at, Some(previous)));
        self.start(ctx);
    }
}

impl Handler<StoreReplaced> for Compactor {
    type Result = ();

    fn handle(&mut self, replaced: StoreReplaced, ctx: &mut Self::Context) {
        self.store += 1;
        self.running = false;
        self.queue.clear();
        self.queue.extend(replaced.unfinished.map(|at| Job::new(at, None)));
        // Discard the compaction hashes, which belong to the old store.
        self.hashes = CompactionHashes::default();
        self.applier.do_send(SetCompactionHashes(self.hashes.clone()));
        if self.queue.is_empty() {
            self.finished = self.finished.max(replaced.compacted);
        }
        self.release_waiting(ctx);
        self.start(ctx);
    }
}

impl Handler<AwaitCompaction> for Compactor {
    type Result = ();

    fn handle(&mut self, mut waiting: AwaitCompaction, ctx: &mut Self::Context) {
        match self.queue.back() {
            Some(last) => {
                waiting.at = waiting.at.min(last.at);
                self.shared.pins.hurry(waiting.at);
            }
            None => {
                // No compaction is left to do.
                self.finished =
                    self.finished.max(self.shared.published.load().store.compact_revision());
                waiting.at = waiting.at.min(self.finished);
            }
        }
        self.waiting.push(waiting);
        self.release_waiting(ctx);
    }
}

#[cfg(test)]
mod tests {
    use engine_api::Table;
    use quorate_core::mvcc::compact::FINISHED;
    use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
    use quorate_proto::etcdserverpb::{AlarmRequest, DeleteRangeRequest};

    use super::*;
    use crate::actors::test_support::{Rig, TIMEOUT, compact, put};

    async fn checkpoint(rig: &mut Rig) {
        rig.applied().await;
        let (reply, durable) = oneshot::channel();
        rig.applier.do_send(Checkpoint(reply));
        durable.await.unwrap();
    }

    #[test]
    fn no_reader_holds_up_the_deletes_that_end_a_nospace_alarm() {
        actix::System::new().block_on(async {
            let dir = tempfile::tempdir().unwrap();
            let mut rig = Rig::start(dir.path(), true);
            rig.found();
            let pin = rig.shared.pins.pin();
            pin.narrow(2);
            let (action, alarm) = (AlarmAction::Activate as i32, AlarmType::Nospace as i32);
            let alarm = Command::Alarm(AlarmRequest { action, alarm, member_id: 1 });
            rig.requests(vec![put("a", "1"), put("a", "2"), compact(3), alarm]);
            tokio::time::timeout(TIMEOUT, pin.hurried()).await.expect("the wait gets a deadline");
            rig.stop().await;
        });
    }

    #[test]
    fn waiting_compactions_merge_unless_a_hash_or_a_reader_needs_their_revisions() {
        actix::System::new().block_on(async {
            let dir = tempfile::tempdir().unwrap();
            let mut rig = Rig::start(dir.path(), true);
            rig.found();
            rig.requests(vec![put("a", "1")]);
            checkpoint(&mut rig).await;
            let pin = rig.shared.pins.pin();
            pin.narrow(35);
            for (hashed_bytes_max, left) in [(u64::MAX, vec![10, 20, 30, 40]), (0, vec![30, 40])] {
                let (sleep, request_timeout) = (Duration::ZERO, TIMEOUT);
                let mut compactor = Compactor::new(
                    rig.shared.clone(),
                    rig.applier.clone(),
                    Context::<RaftActor>::new().address(),
                    Options { batch_limit: 1, sleep, request_timeout, hashed_bytes_max },
                    AutoCompaction::new(quorate_core::policy::autocompact::Retention::Off),
                    None,
                );
                compactor.queue.extend([10, 20, 30, 40].map(|at| Job::new(at, Some(at - 10))));
                compactor.merge_queued();
                assert_eq!(compactor.queue.iter().map(|job| job.at).collect::<Vec<_>>(), left);
                assert!(pin.covers(35));
                if hashed_bytes_max == 0 {
                    rig.shared.pins.lose_below(36);
                    compactor.merge_queued();
                    assert_eq!(compactor.queue.len(), 2, "merged before the pin could move");
                    pin.narrow(40);
                    let reply = oneshot::channel().0;
                    compactor.waiting.push(AwaitCompaction { at: 30, reply });
                    compactor.merge_queued();
                    assert_eq!(compactor.queue.len(), 2, "merged although a client waits");
                }
            }
            rig.stop().await;
        });
    }

    #[test]
    fn a_large_store_is_compacted_without_a_hash() {
        let delete =
            Command::DeleteRange(DeleteRangeRequest { key: "a".into(), ..Default::default() });
        for (bytes, last, is_hashed) in
            [(1, put("a", "1"), true), (1 << 20, put("a", "1"), false), (1 << 20, delete, true)]
        {
            actix::System::new().block_on(async {
                let dir = tempfile::tempdir().unwrap();
                let mut rig = Rig::start(dir.path(), true);
                rig.found();
                rig.requests(vec![put("a", &"x".repeat(bytes)), last]);
                checkpoint(&mut rig).await;
                rig.requests(vec![compact(3)]);
                let (engine, started) =
                    (rig.shared.published.load().engine.clone(), Instant::now());
                while engine.view().unwrap().get(Table::Meta, FINISHED).unwrap().is_none() {
                    assert!(started.elapsed() < TIMEOUT, "the compaction does not end");
                    checkpoint(&mut rig).await;
                }
                // The compact revision distinguishes a stored compaction hash from one computed on
                // demand.
                let (hash, ..) = rig.shared.hash_kv(3).unwrap();
                assert_eq!(hash.compact_revision, if is_hashed { -1 } else { 3 });
                rig.stop().await;
            });
        }
    }
}
