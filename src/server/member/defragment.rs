//! Online defragmentation: the member keeps serving requests.
//!
//! The engine's file is copied concurrently with commits, which wait only while the old and new
//! files are swapped. The fjall engine runs an LSM compaction instead. The copy is throttled in
//! favour of requests, but speeds up over time to finish before etcdctl times out. A shutdown, a
//! snapshot install or a disk that fills cancels it.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use engine_api::{Engine, EngineError, Reclaim, Table};
use failpoint::failpoint;
use parking_lot::Mutex;
use quorate_config::duration::GoDuration;
use quorate_core::disk_space::packed_row_bytes;
use quorate_core::space_account::Writer;
use tokio::sync::watch;
use tonic::Status;

use super::Member;
use crate::runtime::spawn::{blocking, task};
use crate::state::shared::SpaceClaim;
use crate::status;

/// How often a running defragmentation checks that its disk space is still its own.
const REVOCATION_POLL: Duration = Duration::from_millis(25);

/// The result of a defragmentation, or `None` until it has finished.
type DefragResult = Option<Result<(), Status>>;

/// The state of a member's last defragmentation.
#[derive(Default)]
pub(super) struct Defragmentation {
    /// Concurrent calls share this result.
    result: Mutex<Option<watch::Receiver<DefragResult>>>,
    /// The last compaction that is known to have finished before it began.
    compacted: AtomicI64,
}

impl Member {
    /// Like [`Member::defragment`], but no dictionary keeps pieces of what was compacted before.
    pub async fn defragment_after_compaction(self: &Arc<Self>) -> Result<(), Status> {
        let now = self.now();
        let at = now.store.compact_revision();
        if now.engine.compression().is_some() {
            drop(now);
            // A defragmentation learns its dictionary from the rows that it finds at its start.
            self.compacted(at).await?;
            let last = self.defragmentation.result.lock().clone();
            if let Some(mut last) = last
                && self.defragmentation.compacted.load(Ordering::Relaxed) < at
            {
                last.wait_for(Option::is_some).await.ok();
            }
            self.defragmentation.compacted.fetch_max(at, Ordering::Relaxed);
        }
        self.defragment().await
    }

    /// Returns the engine's free space to the file system.
    ///
    /// Concurrent calls share one defragmentation, which continues even if all the calls are
    /// cancelled.
    ///
    /// # Errors
    /// `Unimplemented` if the engine cannot release space, and `ResourceExhausted` if the disk has
    /// no room for the copy.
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

    pub fn is_defragmenting(&self) -> bool {
        self.shared.disk.notice().is_defragmenting
    }

    /// Cancels the running defragmentation, if there is one.
    pub fn cancel_defragmentation(&self) {
        self.published().engine.cancel_reclaim();
    }
}

/// Joins the running defragmentation, or starts one.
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

/// A guard that marks this member as defragmenting, both locally and in the disk status that it
/// sends to its peers.
struct Running(Arc<Member>);

impl Running {
    fn new(member: Arc<Member>) -> Self {
        member.shared.disk.change_notice(|notice| notice.is_defragmenting = true);
        Running(member)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.shared.disk.change_notice(|notice| notice.is_defragmenting = false);
    }
}

async fn begin(member: Arc<Member>, end: watch::Sender<DefragResult>) {
    let running = Running::new(member.clone());
    // Checkpoint first, because deletions free space only once they are committed to the engine.
    if member.checkpoint().await.is_err() {
        return;
    }
    let claim = match claim_copy(&member).await {
        Ok(claim) => claim,
        Err(status) => {
            tracing::warn!(error = status.message(), "failed to defragment");
            drop(running);
            return drop(end.send_replace(Some(Err(status))));
        }
    };
    let (failed, ended, watcher) = (end.clone(), end.subscribe(), member.clone());
    let own_claim = claim.clone();
    let spawned = std::thread::Builder::new().name("defragment".into()).spawn(move || {
        // Keep the normal CPU priority, since the copy throttles itself. With less than an equal
        // share of a busy CPU, the copy would not finish before its clients time out.
        quorate_priority::lower_priority(0);
        let ended = run(&member).map_err(|error| match own_claim.is_revoked() {
            true => Status::unknown("defragmentation was cancelled: writes need the disk space"),
            false => error,
        });
        drop(running);
        end.send_replace(Some(ended));
    });
    if let Err(error) = spawned {
        failed.send_replace(Some(Err(Status::unknown(format!("cannot start a thread: {error}")))));
    }
    drop(failed);
    while ended.borrow().is_none() && ended.has_changed().is_ok() {
        // Cancel on every turn, because the engine may not have begun at the last one.
        if claim.is_revoked() {
            watcher.cancel_defragmentation();
        }
        tokio::time::sleep(REVOCATION_POLL).await;
    }
}

/// Claims the disk space for the copy, or refuses the defragmentation before it has written any.
async fn claim_copy(member: &Member) -> Result<SpaceClaim, Status> {
    let engine = member.published().engine.clone();
    let bytes = engine.size_after_reclaim().map_err(|error| member.engine_error(&error))?;
    let rewrite = member.shared.rewrite_bytes();
    if let Ok(claim) = member.shared.claim_space(Writer::Defragmentation, bytes + rewrite).await {
        return Ok(claim);
    }
    if engine.reclaim_room().is_some() {
        // The engine takes steps that fit, and refuses by itself if none does.
        let room = member.shared.disk.copy_room().unwrap_or(0);
        let claimed = member.shared.claim_space(Writer::Defragmentation, room / 2).await;
        return claimed.map_err(|left| status::no_room_to_defragment(room / 2, left));
    }
    // An engine may count a page as used although deletes have left most of it empty.
    let packed = match member.shared.stored_bytes() {
        // A scan would only find the uncompressed sizes. New pages are at least half full.
        Some(stored) if rewrite > 0 => 2 * stored,
        _ => {
            let packed = blocking(move || packed_bytes(&*engine)).await;
            packed.map_err(|_| status::stopped())?.map_err(|error| member.engine_error(&error))?
        }
    };
    let bytes = bytes.min(packed) + rewrite;
    let claimed = member.shared.claim_space(Writer::Defragmentation, bytes).await;
    claimed.map_err(|room| status::no_room_to_defragment(bytes, room))
}

/// Estimates the size of a new file with the rows of `engine`. This reads all of them.
fn packed_bytes(engine: &dyn Engine) -> Result<u64, EngineError> {
    let (view, mut bytes) = (engine.view()?, 0);
    for table in Table::ALL {
        view.scan(table, Bound::Unbounded, Bound::Unbounded, &mut |key, value| {
            bytes += packed_row_bytes((key.len() + value.len()) as u64);
            ControlFlow::Continue(())
        })?;
    }
    Ok(bytes)
}

/// A guard for a waiting client. If it is dropped before `answered` is called, the client has given
/// up, and the guard logs a hint.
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
    member.metrics.defrag_inflight.set(1.0);
    let started = Instant::now();
    tracing::info!("starting defragment");
    let result = {
        let _alone = shared.reclaiming.lock();
        let engine = shared.published.load_full().engine.clone();
        // Check for a shutdown here, because a shutdown cancels only a defragmentation that is
        // already running.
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
