//! Defragmentations. The member serves all other requests meanwhile.
//!
//! The engine is copied beside the commits, which wait only while the files change places. In fjall
//! it is a compaction. The pace of the copy leaves room for calls, and rises until the work is
//! done, so that it ends while etcdctl still waits. A stop cancels it, and so does a snapshot that
//! replaces the engine.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use engine_api::Reclaim;
use failpoint::failpoint;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Status;

use super::Member;
use crate::actors::spawn::task;
use crate::config::duration::GoDuration;
use crate::status;

/// The result of a defragmentation. `None` while the defragmentation runs.
type DefragResult = Option<Result<(), Status>>;

/// The state of a member's last defragmentation.
#[derive(Default)]
pub(super) struct Defragmentation {
    is_running: AtomicBool,
    /// A call that comes before the end waits for this result.
    result: Mutex<Option<watch::Receiver<DefragResult>>>,
}

impl Member {
    /// Gives this member's free space back to its file system, as far as its engine can.
    ///
    /// Calls that come while a defragmentation runs share it. The defragmentation goes on even if all callers have
    /// left.
    ///
    /// # Errors
    /// `Unimplemented` if the engine gives no space back; the errors of the engine.
    pub async fn defragment(self: &Arc<Self>) -> Result<(), Status> {
        let about = self.published().engine.about();
        if about.reclaim == Reclaim::Never {
            return Err(status::cannot_defragment(about.name));
        }
        let mut running = running(self);
        let caller = Caller { waits: true };
        let ended = running.wait_for(Option::is_some).await.ok().and_then(|ended| ended.clone());
        caller.answered();
        // Without a result, the member stopped before the defragmentation began.
        ended.ok_or_else(status::stopped)?
    }

    /// Whether a defragmentation runs.
    pub fn is_defragmenting(&self) -> bool {
        self.defragmentation.is_running.load(Ordering::Acquire)
    }

    /// Ends the defragmentation that runs, if one does.
    pub fn cancel_defragmentation(&self) {
        self.published().engine.cancel_reclaim();
    }
}

/// The defragmentation under way, or a new one.
fn running(member: &Arc<Member>) -> watch::Receiver<DefragResult> {
    let mut last = member.defragmentation.result.lock();
    let goes_on = |last: &&watch::Receiver<DefragResult>| {
        last.has_changed().is_ok() && last.borrow().is_none()
    };
    if let Some(running) = last.as_ref().filter(goes_on) {
        return running.clone();
    }
    let (end, running) = watch::channel(None);
    *last = Some(running.clone());
    task(begin(member.clone(), end));
    running
}

async fn begin(member: Arc<Member>, end: watch::Sender<DefragResult>) {
    // Deletions free space only after they are in the engine.
    if member.checkpoint().await.is_err() {
        return;
    }
    let failed = end.clone();
    let spawned = std::thread::Builder::new().name("defragment".into()).spawn(move || {
        // The pace of the copy leaves room for calls. With less than an equal share of a busy CPU, the copy would
        // take longer than its clients wait.
        quorate_sched::lower_priority(0);
        let ended = run(&member);
        end.send_replace(Some(ended));
    });
    if let Err(error) = spawned {
        failed.send_replace(Some(Err(Status::unknown(format!("cannot start a thread: {error}")))));
    }
}

/// A client that waits for the end. Dropped before that, it has given up.
struct Caller {
    waits: bool,
}

impl Caller {
    fn answered(mut self) {
        self.waits = false;
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        if self.waits {
            tracing::info!(
                "a client has given up waiting for the defragmentation, which goes on; to wait for its end, \
                 defragment again with a longer time limit (etcdctl --command-timeout)"
            );
        }
    }
}

fn run(member: &Member) -> Result<(), Status> {
    failpoint!("defragOpenFileError", |text| return Err(Status::unknown(text)));
    failpoint!("defragdbFail", |text| return Err(Status::unknown(text)));
    let shared = &member.shared;
    member.defragmentation.is_running.store(true, Ordering::Release);
    member.metrics.defrag_inflight.set(1.0);
    let started = Instant::now();
    tracing::info!("starting defragment");
    let result = {
        let _alone = shared.reclaiming.lock();
        let engine = shared.published.load_full().engine.clone();
        // A stopping member cancels the work of its engine. This work may begin only after that.
        if member.is_stopping() {
            Err(engine_api::EngineError::Cancelled)
        } else {
            failpoint!("defragBeforeCopy");
            engine.reclaim().inspect(|_| {
                shared.measure(&*engine);
            })
        }
    };
    let took = started.elapsed();
    member.metrics.backend_defrag_seconds.record(took);
    member.metrics.defrag_inflight.set(0.0);
    member.defragmentation.is_running.store(false, Ordering::Release);
    match result {
        Ok(reclaimed) => {
            tracing::info!(
                "current-db-size-bytes-diff" = reclaimed.after as i64 - reclaimed.before as i64,
                "current-db-size-bytes" = reclaimed.after,
                took = %GoDuration::from(took),
                "finished defragment"
            );
            Ok(())
        }
        Err(error) => {
            tracing::warn!(%error, "failed to defragment");
            Err(member.engine_error(&error))
        }
    }
}
