//! The timekeeper: records when this member applied which revision
//! (`quorate_core::revision_times`).
//!
//! - in: `GetTimes`, `SampleTimes` and `SaveTimes` from member/times.rs
//! - out: `Requests` (read index) and `AwaitSynced` to actors/raft/mod.rs
//!
//! The timekeeper samples the published state, so it adds no work to the write path. A follower
//! cannot tell whether it is applying fresh entries or catching up, so a sample that finds new
//! revisions waits for a read index. An idle member sends and writes nothing.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use quorate_config::Config;
use quorate_core::backup::UnixMs;
use quorate_core::raft::Node;
use quorate_core::repair::progress::Position;
use quorate_core::revision_times::{
    Identity, RevisionAt, RevisionTimes, SAMPLE_MS, Sample, Unknown,
};
use quorate_storage::disk::SharedDisk;
use quorate_storage::times_file::TimesFile;
use tokio::sync::{Mutex, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use crate::actors::raft::{AwaitSynced, RaftActor, Requests};
use crate::runtime::spawn::{blocking, task};
use crate::state::shared::Shared;

/// The pause after a failed write.
const WRITE_RETRY: Duration = Duration::from_secs(60);

/// Looks up the time of each of `revisions`, and the revision at each of `times`. The sender must
/// have waited for a read index.
#[derive(Message)]
#[rtype(result = "FoundTimes")]
pub struct GetTimes {
    pub revisions: Vec<i64>,
    pub times: Vec<UnixMs>,
}

/// The results of [`GetTimes`], in request order.
pub struct FoundTimes {
    pub times: Vec<Result<UnixMs, Unknown>>,
    pub revisions: Vec<Result<RevisionAt, Unknown>>,
}

/// Takes a sample now.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SampleTimes;

/// Saves the times of all applied revisions to the file. This needs no quorum.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SaveTimes;

/// Owns the revision times and the file that stores them.
pub struct Timekeeper(Rc<State>);

struct State {
    shared: Arc<Shared>,
    raft: Addr<RaftActor>,
    /// How long a member may be partitioned before it notices that it has no leader. This is raft's
    /// longest election timeout.
    unnoticed_ms: u64,
    request_timeout: Duration,
    times: RefCell<RevisionTimes>,
    file: TimesFile,
    /// The earliest time for the next write. Locked during a write.
    next_write: Mutex<Instant>,
}

impl Timekeeper {
    /// Loads the saved revision times, and returns a function that builds the actor. Call this
    /// before `node` runs.
    pub fn load(
        config: &Config,
        disk: SharedDisk,
        node: &Node,
        shared: Arc<Shared>,
        raft: Addr<RaftActor>,
    ) -> impl FnOnce() -> Self + Send + use<> {
        let index = node.last_index();
        let log_end = Position { term: node.term_at(index).unwrap_or_default(), index };
        let log_has = |entry: Position| {
            log_end.reaches(entry)
                && (entry.index < node.first_index()
                    || node.term_at(entry.index) == Some(entry.term))
        };
        let (cluster, member, lineage) = (shared.cluster_id, shared.member_id, shared.lineage);
        let file = TimesFile::new(disk, &config.member.data_dir);
        let state = State {
            shared,
            raft,
            unnoticed_ms: 2 * config.raft.election_ms,
            request_timeout: config.raft.request_timeout(),
            times: RefCell::new(file.load(Identity { cluster, member, lineage }, log_has)),
            file,
            next_write: Mutex::new(Instant::now()),
        };
        move || Timekeeper(Rc::new(state))
    }
}

impl State {
    fn now(&self) -> Sample {
        let (uptime, time) = (self.shared.now(), self.shared.unix_ms());
        let state = self.shared.published.load();
        let applied = Position { term: state.term, index: state.applied };
        Sample { uptime, time, revision: state.store.revision(), applied }
    }

    async fn run(self: Rc<Self>) {
        loop {
            let next = Instant::now() + Duration::from_millis(SAMPLE_MS);
            self.clone().sample().await;
            // Save in a separate task, so that a slow disk does not delay the samples.
            if self.next_write.try_lock().is_ok() {
                task(self.clone().save());
            }
            sleep_until(next).await;
        }
    }

    async fn sample(self: Rc<Self>) {
        let before = self.now();
        if self.shared.leader().is_none() || self.shared.is_fenced() {
            return self.times.borrow_mut().note_cut_off(self.unnoticed_ms);
        }
        let is_idle = self.shared.apply_lag() == 0 && self.times.borrow_mut().note_idle(before);
        if !is_idle && (self.shared.is_current() || self.read_index().await) {
            self.times.borrow_mut().confirm(before.uptime, self.now());
        }
    }

    async fn read_index(&self) -> bool {
        let (waiter, applied) = oneshot::channel();
        self.raft.do_send(Requests { reads: vec![waiter], ..Requests::default() });
        matches!(timeout(self.request_timeout, applied).await, Ok(Ok(())))
    }

    /// Waits until the WAL has all applied entries, because startup discards a times file that
    /// refers to an entry missing from the WAL. Returns false if the member is stopping.
    async fn wait_for_wal(&self) -> bool {
        let applied = self.shared.published.load().applied;
        if applied <= self.shared.synced().index {
            return true;
        }
        let (reply, synced) = oneshot::channel();
        self.raft.do_send(AwaitSynced(applied, reply));
        synced.await.is_ok()
    }

    async fn save(self: Rc<Self>) {
        let mut next_write = self.next_write.lock().await;
        if Instant::now() < *next_write || self.shared.exit.failed() {
            return;
        }
        let Some(write) = self.times.borrow_mut().take_write() else { return };
        if !self.wait_for_wal().await {
            return self.times.borrow_mut().rewrite();
        }
        let file = self.file.clone();
        if let Ok(Err(error)) = blocking(move || file.write(&write)).await {
            let hint = "the member tries again; a restart before that loses only these times";
            tracing::warn!(%error, hint, "cannot save the times of revisions");
            self.times.borrow_mut().rewrite();
            *next_write = Instant::now() + WRITE_RETRY;
        }
    }
}

impl Actor for Timekeeper {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.spawn(self.0.clone().run().into_actor(self));
    }
}

impl Handler<GetTimes> for Timekeeper {
    type Result = MessageResult<GetTimes>;

    fn handle(&mut self, asked: GetTimes, _: &mut Self::Context) -> Self::Result {
        let mut times = self.0.times.borrow_mut();
        let view = times.view(self.0.now());
        MessageResult(FoundTimes {
            times: asked.revisions.iter().map(|&revision| view.time_of(revision)).collect(),
            revisions: asked.times.iter().map(|&time| view.revision_at(time)).collect(),
        })
    }
}

impl Handler<SampleTimes> for Timekeeper {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, _: SampleTimes, _: &mut Self::Context) -> Self::Result {
        Box::pin(self.0.clone().sample())
    }
}

impl Handler<SaveTimes> for Timekeeper {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, _: SaveTimes, _: &mut Self::Context) -> Self::Result {
        self.0.times.borrow_mut().note_stop(self.0.now(), self.0.unnoticed_ms);
        Box::pin(self.0.clone().save())
    }
}
