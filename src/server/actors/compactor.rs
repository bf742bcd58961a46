//! The compactor: drops superseded revisions in slices, and starts automatic compactions.
//!
//! in:  `Compacted`, `StoreReplaced` from actors/applier/mod.rs, `AwaitCompaction` from member/mod.rs
//! out: `CompactSlice` to actors/applier/mod.rs, `Requests` (a compaction) to actors/raft/mod.rs
//!
//! Before the first slice of a compaction, the revisions that it covers are hashed, unless the store is large.
//! Compactions run one after the other, so nothing is dropped meanwhile, and the entries to hash are history.
//! So the hash is computed beside all writes, slice by slice, on a thread that may block.
//!
//! A slice has at most `compaction-batch-limit` revisions and about 0.2 ms of the applier's time,
//! and is followed by a pause to match. A longer history is cut, oldest revisions first. No slice
//! runs while the deletes of ten batches wait for the engine.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use engine_api::Engine;
use engine_shared::ONE_AT_A_TIME;
use failpoint::failpoint;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::AlarmType;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::actors::answer;
use crate::actors::applier::{Applier, Checkpoint, CompactSlice, SetCompactionHashes};
use crate::actors::raft::{RaftActor, Requests};
use crate::actors::request::Proposal;
use crate::actors::shared::Shared;
use crate::actors::spawn::blocking;
use crate::core::autocompact::AutoCompaction;
use crate::core::command::{Command, LoggedCommand};
use crate::core::mvcc::compact::ScheduledCompaction;
use crate::core::mvcc::hash::{CompactionHashes, KvHash, KvHasher};
use crate::core::mvcc::{ReadError, ValueReader};
use crate::metrics::{Metrics, RequestKind};

/// A compaction has taken effect. The revisions that it superseded are to be dropped.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Compacted(pub ScheduledCompaction);

/// A snapshot of the leader has taken the place of the store. The new store is compacted at `compacted`. Its sender
/// had not finished the compaction at `unfinished`.
#[derive(Message)]
#[rtype(result = "()")]
pub struct StoreReplaced {
    pub compacted: i64,
    pub unfinished: Option<i64>,
}

/// Waits until the compaction at this revision has removed everything that it should from the engine. If there was no
/// such compaction, the answer comes when the compaction under way is done.
#[derive(Message)]
#[rtype(result = "()")]
pub struct AwaitCompaction {
    pub at: i64,
    pub reply: oneshot::Sender<()>,
}

/// The size of a slice, and the pauses between slices.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Revisions a slice.
    pub batch_limit: usize,
    /// Pause between slices.
    pub sleep: Duration,
    /// How long an automatic compaction may wait for the cluster.
    pub request_timeout: Duration,
    /// The compactions of a store with more live bytes get no hash.
    pub hashed_bytes_max: u64,
}

/// `hashed_bytes_max` unless the members compare these hashes. A hash reads all values, however few are dropped.
pub const HASHED_BYTES_MAX: u64 = 64 << 20;

/// Entries hashed at a time, in slices of a compaction: hashing only reads. With the usual slices and pauses it
/// takes a fifth of a CPU.
const HASHED_PER_DROPPED: usize = 2;

/// About the number of slices of a hash. The slices of a large store are longer, so that a compaction is done before
/// the next compaction.
const HASH_SLICES: usize = 10_000;

/// A slice of a hash is done in so many parts, each with its part of the pause. On a machine with few CPUs,
/// requests wait until the hashing thread gives its CPU back.
const SLICE_PARTS: u32 = 4;

/// A compaction to do.
#[derive(Clone, Copy)]
struct Job {
    at: i64,
    /// The compact revision before this compaction. `None` for a compaction that a restart has cut short: some of its
    /// revisions are gone, so no hash can be taken.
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
    /// The compactions to do. The first compaction is under way.
    queue: VecDeque<Job>,
    running: bool,
    /// Counts the stores, because a slice of an earlier store says nothing about the present store.
    store: u64,
    started: Instant,
    finished: i64,
    waiting: Vec<AwaitCompaction>,
    hashes: CompactionHashes,
}

impl Compactor {
    /// A compactor whose only work is the compaction `unfinished`, which the last stop cut short.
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

    fn start(&mut self, ctx: &mut Context<Self>) {
        if !self.running && !self.queue.is_empty() {
            self.running = true;
            self.started = Instant::now();
            self.hash(ctx);
        }
    }

    /// Hashes the revisions that the first compaction covers, then begins to drop the superseded revisions.
    fn hash(&mut self, ctx: &mut Context<Self>) {
        let Some(&Job { at, previous, .. }) = self.queue.front() else { return };
        // Without keys, etcd's hash depends on how far its deletes are. A remembered hash keeps it from comparing that.
        let has_keys = self.shared.published.load().store.live_keys() > 0;
        if has_keys && self.shared.sizes().live > self.options.hashed_bytes_max {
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
                // The compaction continues without a hash. If the engine has failed, the next write to it stops the
                // member.
                Err(error) => {
                    tracing::warn!(revision = at, %error, "failed to hash for compaction")
                }
            }
            this.await_readers(ctx);
        }));
    }

    /// Begins to drop revisions when the long reads that need them are done, or have had their time.
    fn await_readers(&mut self, ctx: &mut Context<Self>) {
        const ALARM_POLL: Duration = Duration::from_millis(500);
        let Some(&Job { at, queued, .. }) = self.queue.front() else { return };
        let (shared, store) = (self.shared.clone(), self.store);
        let released = async move {
            while tokio::time::timeout(ALARM_POLL, shared.pins.release_below(at, queued))
                .await
                .is_err()
            {
                // All writes of the cluster wait for these deletes then.
                if shared.published.load().alarms.any(AlarmType::Nospace) {
                    shared.pins.hurry(at);
                }
            }
        };
        ctx.spawn(released.into_actor(self).map(move |(), this, ctx| {
            if store == this.store {
                this.slice(true, ctx);
            }
        }));
    }

    fn slice(&mut self, first: bool, ctx: &mut Context<Self>) {
        let Some(&Job { at, .. }) = self.queue.front() else { return };
        let limit = self.options.batch_limit;
        let store = self.store;
        let slice = self.applier.send(CompactSlice { at, first, limit }).into_actor(self);
        ctx.spawn(slice.map(move |sliced, this, ctx| {
            // Without an applier, the member is stopping.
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
                // The configured pause belongs to a whole slice.
                ctx.run_later(this.options.sleep.mul_f64(sliced.part), move |this, ctx| {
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
        let unix = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        self.metrics.db_compaction_last.set(unix.map_or(0.0, |since| since.as_secs_f64().floor()));
        tracing::info!(
            "scheduled-compact-revision" = at,
            took = %crate::config::duration::GoDuration::from(took),
            "finished scheduled compaction"
        );
        self.queue.pop_front();
        self.running = false;
        self.finished = self.finished.max(at);
        self.release_waiting(ctx);
        self.start(ctx);
    }

    /// Answers the callers that wait for finished work, once the engine has it on disk.
    fn release_waiting(&mut self, ctx: &mut Context<Self>) {
        let finished = self.finished;
        let ready: Vec<_> = self.waiting.extract_if(.., |waiting| waiting.at <= finished).collect();
        if ready.is_empty() {
            return;
        }
        let (reply, durable) = oneshot::channel();
        self.applier.do_send(Checkpoint(reply));
        let answer = async move {
            // If the checkpoint fails, the callers' channels end without an answer.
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
            // An entry that was lost with its leader is never answered.
            let done = tokio::time::timeout(self.options.request_timeout, done);
            let asked = Instant::now();
            ctx.spawn(done.into_actor(self).map(move |done, this, _| {
                use crate::actors::request::RequestError;
                use crate::core::apply::ApplyError;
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

/// A hash under way, and its engine.
struct HashJob {
    engine: Arc<dyn Engine>,
    hasher: KvHasher,
}

/// Hashes with the pauses that a compaction makes. `None` if another store took the place of this store, or the
/// member is stopping.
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
            // The view is opened after the state was loaded, so it has all changes that the state no longer holds.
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
        // The hashes were taken on the old store.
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
    use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
    use quorate_proto::etcdserverpb::{AlarmRequest, DeleteRangeRequest};

    use super::*;
    use crate::actors::test_support::{PATIENCE, Rig, compact, put};
    use crate::core::mvcc::compact::FINISHED;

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
            tokio::time::timeout(PATIENCE, pin.hurried()).await.expect("the wait gets a deadline");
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
                    assert!(started.elapsed() < PATIENCE, "the compaction does not end");
                    checkpoint(&mut rig).await;
                }
                // A comparison tells the two kinds of hashes apart by this.
                let (hash, ..) = rig.shared.hash_kv(3).unwrap();
                assert_eq!(hash.compact_revision, if is_hashed { -1 } else { 3 });
                rig.stop().await;
            });
        }
    }
}
