//! Online defragmentation: the member keeps serving requests.
//!
//! The engine's file is copied concurrently with commits, which wait only while the old and new
//! files are swapped. The fjall engine runs an LSM compaction instead. The copy is throttled in
//! favour of requests, but speeds up over time to finish before etcdctl times out. A shutdown, a
//! snapshot install or a disk that fills cancels it.
//!
//! If the disk has no room for the copy, an engine that can do so shrinks in place. If that leaves
//! deleted values in the files, the copy is tried again, and the call fails if it still lacks room.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use engine_api::{Engine, EngineError, EngineExt, Reclaim, Reclaimed, Table};
use failpoint::failpoint;
use parking_lot::Mutex;
use quorate_config::duration::GoDuration;
use quorate_core::space::copy_size::packed_row_bytes;
use quorate_core::space::space_account::Writer;
use quorate_storage::defrag;
use tokio::sync::{oneshot, watch};
use tonic::{Code, Status};

use super::Member;
use crate::runtime::spawn::{blocking, task};
use crate::state::shared::SpaceReservation;
use crate::status;

/// How often a running defragmentation checks that its disk space is still its own.
const REVOCATION_POLL: Duration = Duration::from_millis(25);

/// The disk space that is reserved for the steps of a shrink.
const STEPS_BYTES: u64 = 8 << 20;
const REVOKED: &str = "defragmentation was cancelled: writes need the disk space";
const PINNED: &str = "a snapshot that is being sent may keep deleted values in the engine's \
    files; defragment again when it has ended";

#[derive(Clone, Copy)]
enum Method {
    Copy,
    InPlace,
}

/// The result of a defragmentation, or `None` until it has finished.
type DefragResult = Option<Result<(), Status>>;

/// The state of a member's last defragmentation.
#[derive(Default)]
pub(super) struct Defragmentation {
    /// Concurrent calls share this result.
    result: Mutex<Option<watch::Receiver<DefragResult>>>,
    /// The last compaction that is known to have preceded it.
    compacted: AtomicI64,
}

impl Member {
    /// Like [`Member::defragment`], but waits for the end of the last compaction, and does not
    /// join an older run, since that may keep compacted values.
    pub async fn defragment_after_compaction(self: &Arc<Self>) -> Result<(), Status> {
        let at = self.now().store.compact_revision();
        // Otherwise the copy, or a new dictionary, would take rows that are yet to be removed.
        self.compacted(at).await?;
        let last = self.defragmentation.result.lock().clone();
        if let Some(mut last) = last
            && self.defragmentation.compacted.load(Ordering::Relaxed) < at
        {
            last.wait_for(Option::is_some).await.ok();
        }
        self.defragmentation.compacted.fetch_max(at, Ordering::Relaxed);
        self.defragment().await
    }

    /// Returns the engine's free space to the file system.
    ///
    /// Concurrent calls share one defragmentation, which continues even if all the calls are
    /// cancelled.
    ///
    /// # Errors
    /// `Unimplemented` if the engine cannot release space, and `ResourceExhausted` if the disk has
    /// no room for it.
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
    // An engine that rewrites its tables keeps the rows that an open view can see.
    let is_pinned = member.published().engine.reclaim_room().is_some()
        && member.shared.disk.exports.load(Ordering::Relaxed) > 0;
    let mut ended = attempt(&member, Method::Copy).await;
    if is_pinned {
        ended = ended.and(Err(Status::failed_precondition(PINNED)));
    }
    let lacks_room = |it: &Status| it.code() == Code::ResourceExhausted || it.message() == REVOKED;
    if ended.as_ref().is_err_and(lacks_room) && member.published().engine.in_place().is_some() {
        ended = attempt(&member, Method::InPlace).await;
        if ended.is_ok() && member.published().engine.in_place().is_some_and(|it| !it.erases) {
            let not_erased = |it| {
                if lacks_room(&it) { Status::resource_exhausted(defrag::NOT_ERASED) } else { it }
            };
            ended = attempt(&member, Method::Copy).await.map_err(not_erased);
        }
    }
    match &ended {
        Err(status) if status.message() == defrag::NOT_ERASED => {
            tracing::warn!("{}", defrag::NOT_ERASED);
        }
        Err(status) => tracing::warn!(error = status.message(), "failed to defragment"),
        Ok(()) => {}
    }
    drop(running);
    end.send_replace(Some(ended));
}

/// Reserves the disk space for `method`, and runs it on a thread of its own.
async fn attempt(member: &Arc<Member>, method: Method) -> Result<(), Status> {
    let reservation = match method {
        Method::Copy => reserve_for_copy(member).await?,
        Method::InPlace => reserve_for_steps(member, STEPS_BYTES).await?,
    };
    let ((end, mut ended), runner) = (oneshot::channel(), member.clone());
    let spawned = std::thread::Builder::new().name("defragment".into()).spawn(move || {
        // Keep the normal CPU priority, since the copy throttles itself. With less than an equal
        // share of a busy CPU, the copy would not finish before its clients time out.
        quorate_priority::lower_priority(0);
        end.send(run(&runner, method)).ok();
    });
    spawned.map_err(|error| Status::unknown(format!("cannot start a thread: {error}")))?;
    loop {
        // Cancel on every turn, because the engine may not have begun at the last one.
        if reservation.is_revoked() {
            member.cancel_defragmentation();
        }
        if let Ok(ended) = tokio::time::timeout(REVOCATION_POLL, &mut ended).await {
            let ended = ended.map_err(|_| status::stopped())?;
            return ended.map_err(|it| {
                if reservation.is_revoked() { Status::unknown(REVOKED) } else { it }
            });
        }
    }
}

/// Reserves up to `bytes_max` for an engine that takes steps that fit, and refuses by itself if
/// none does.
async fn reserve_for_steps(member: &Member, bytes_max: u64) -> Result<SpaceReservation, Status> {
    let bytes = bytes_max.min(member.shared.disk.copy_room().unwrap_or(0) / 2);
    let reserved = member.shared.reserve_space(Writer::Defragmentation, bytes).await;
    reserved.map_err(|room| status::no_room_to_defragment(bytes, room))
}

/// Reserves the disk space for the copy, or refuses the defragmentation before it has written any.
async fn reserve_for_copy(member: &Member) -> Result<SpaceReservation, Status> {
    let engine = member.published().engine.clone();
    let estimate = defrag::estimate(&*engine, member.shared.sizes().physical);
    let bytes = estimate.map_err(|error| member.engine_error(&error))?.copy_bytes;
    let room = match member.shared.reserve_space(Writer::Defragmentation, bytes).await {
        Ok(reservation) => return Ok(reservation),
        Err(room) => room,
    };
    if engine.reclaim_room().is_some() {
        return reserve_for_steps(member, u64::MAX).await;
    }
    let rewrite = member.shared.rewrite_bytes();
    if engine.in_place().is_some() && rewrite == 0 {
        return Err(status::no_room_to_defragment(bytes, room));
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
    let bytes = bytes.min(packed + rewrite);
    let reserved = member.shared.reserve_space(Writer::Defragmentation, bytes).await;
    reserved.map_err(|room| status::no_room_to_defragment(bytes, room))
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

fn run(member: &Member, method: Method) -> Result<(), Status> {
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
            let result = match method {
                Method::Copy => engine.reclaim(),
                Method::InPlace => shrink(&*engine),
            };
            // A shrink that has failed may have changed the sizes too.
            shared.measure(&*engine);
            result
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
        Err(error) if defrag::lacks_room(&error) => {
            Err(Status::resource_exhausted(error.to_string()))
        }
        Err(error) => Err(member.engine_error(&error)),
    }
}

fn shrink(engine: &dyn Engine) -> Result<Reclaimed, EngineError> {
    tracing::info!("shrinking the files in place, because the disk has no room for a copy");
    engine.shrink(false)
}
