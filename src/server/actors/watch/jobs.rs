//! Runs the hub's jobs (history scans and response encoding) on reader threads, and accounts for
//! the memory of responses.
//!
//! Responses queued in streams may use half of the `Scheduler::watch` memory pool. The other half
//! is left for jobs, which wait until memory is free. A job that cannot get enough from that pool
//! moves to an oversize pool, which admits one job at a time. Scans and encoders have separate
//! oversize pools, because a scan's memory is freed only after an encoder has run.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{self, BoxFuture, MaybeDone};
use quorate_core::admission::{Cost, Flow, Lane};
use quorate_core::event::{History, HistoryError};
use quorate_core::watch::{
    EncodedEvents, Encoder, Job, Payload, Scan, Selection, Step, WINDOW_MIN,
};

use super::NO_FLOW;
use crate::runtime::exit::Exit;
use crate::scheduler::{Pool, Reservation};
use crate::state::shared::{RevisionPin, Shared, SharedHistory};

const SLICE_BYTES: usize = Cost::SLICE.bytes as usize;
/// A response up to this size is encoded eagerly, once for all its streams. The limit is high
/// enough for a put of the largest allowed value.
const EAGER: Cost = Cost { keys: Cost::SMALL.keys, bytes: 4 << 20 };

/// The bytes of `pool` that queued responses may still take.
pub fn spare(pool: &Pool) -> usize {
    (pool.capacity() / 2).saturating_sub(pool.used())
}

/// The events of a response. Their memory is accounted for until this is dropped.
pub struct Encoded {
    pub(super) fragments: Vec<EncodedEvents>,
    memory: Reservation,
}

impl Encoded {
    /// Returns an empty reservation for another encoding of these events, in the same memory pool.
    pub fn reserve_copy(&self, flow: Flow) -> Reservation {
        self.memory.pool().force(flow, 0)
    }
}

/// The events of a queued response, possibly still being encoded. Yields `None` if the engine has
/// failed.
pub(super) type Encoding = MaybeDone<BoxFuture<'static, Option<Arc<Encoded>>>>;

/// Events that each stream encodes only when it is about to send them, so that a stalled stream
/// uses no extra memory.
#[derive(Clone)]
pub(super) struct Unencoded {
    selection: Arc<Selection>,
    memory: Arc<Reservation>,
    pin: Option<Arc<RevisionPin>>,
}

/// A response's payload, in a form that several streams can share.
#[derive(Clone)]
pub(super) enum Prepared {
    Encoded(Arc<Encoded>),
    /// A reader thread is encoding the payload. Yields `Err` if one encoder step does not finish
    /// it; each stream then encodes the events itself.
    Started(future::Shared<BoxFuture<'static, Result<Arc<Encoded>, Unencoded>>>),
    Unencoded(Unencoded),
}

#[derive(Clone)]
pub(super) struct Jobs {
    pub(super) shared: Arc<Shared>,
    pub(super) exit: Exit,
    /// Keeps compaction from dropping the `prev_kv` values of the events being encoded.
    pub(super) pin: Option<Arc<RevisionPin>>,
    /// See [`SharedHistory::until_dropped`].
    pub(super) until_dropped: bool,
}

impl Jobs {
    /// Returns a copy with `until_dropped` set. If it is true, jobs can read history that is
    /// compacted but not yet deleted.
    pub(super) fn until_dropped(&self, until_dropped: bool) -> Self {
        Jobs { until_dropped, ..self.clone() }
    }

    fn history(&self) -> SharedHistory<'_> {
        SharedHistory::pinned(&self.shared, self.pin.as_deref()).until_dropped(self.until_dropped)
    }

    /// Charges a payload's memory to `flow`, and starts to encode the payload if it is small. If a
    /// scan has just ended, `scan` is its memory reservation.
    pub(super) fn prepare(
        &self,
        payload: Payload,
        flow: Flow,
        scan: Option<&Arc<Reservation>>,
    ) -> Prepared {
        let (pool, size) = (&self.shared.scheduler.watch, payload.size());
        let selection = match payload {
            Payload::Unencoded(selection) => selection,
            Payload::Encoded(events) => {
                let encoded = Encoded { fragments: vec![events], memory: pool.force(flow, size) };
                return Prepared::Encoded(Arc::new(encoded));
            }
        };
        let pin = selection.previous_revision().map(|revision| self.pin_from(revision));
        let scan = scan.filter(|_| selection.is_scanned).cloned();
        let cost = Cost { keys: selection.count as u64, bytes: size as u64 };
        if cost.exceeds(EAGER) || size > spare(pool).max(WINDOW_MIN) {
            let memory = scan.unwrap_or_else(|| Arc::new(pool.force(flow, size)));
            return Prepared::Unencoded(Unencoded { selection, memory, pin });
        }
        let lane = if cost.exceeds(Cost::SLICE) { Lane::Bulk } else { Lane::Small };
        let (jobs, mut memory) = (Jobs { pin, ..self.clone() }, pool.force(flow, size));
        // Schedule the encoding under `NO_FLOW`: other streams may share the result, so it must not
        // queue behind one client's reads.
        let started = self.shared.scheduler.read(lane, NO_FLOW, move || {
            // Allow extra memory, because `prev_kv` values may be larger than estimated.
            let bytes_max = size + spare(&jobs.shared.scheduler.watch).min(WINDOW_MIN);
            let mut encoder = Encoder::new(selection.clone());
            if jobs.step(&mut encoder, bytes_max) != Some(Step::Done) {
                return Err(Unencoded {
                    selection,
                    memory: scan.unwrap_or_else(|| Arc::new(memory)),
                    pin: jobs.pin,
                });
            }
            memory.resize(encoder.bytes());
            Ok(Arc::new(Encoded { fragments: encoder.finish(), memory }))
        });
        Prepared::Started(started.boxed().shared())
    }

    /// Pins the revisions from `revision` on that are still readable.
    fn pin_from(&self, revision: i64) -> Arc<RevisionPin> {
        let pin = self.shared.pins.pin();
        pin.narrow(revision.max(self.history().compact_revision()));
        pin.set_idle(true);
        Arc::new(pin)
    }

    /// Returns the future that yields the encoded events of `prepared`, for a stream of `flow`.
    pub(super) fn encoding(
        &self,
        prepared: Prepared,
        flow: Flow,
        scan: Option<&Arc<Reservation>>,
    ) -> Encoding {
        let started = match prepared {
            Prepared::Encoded(encoded) => return MaybeDone::Done(Some(encoded)),
            Prepared::Started(started) => started.left_future(),
            Prepared::Unencoded(events) => future::ready(Err(events)).right_future(),
        };
        // A scan's memory is charged to only one flow. Charge one byte to every flow that shares
        // the scan, so that stall detection also finds those flows.
        let mark = scan.map(|memory| memory.pool().force(flow, 1));
        let jobs = self.clone();
        MaybeDone::Future(Box::pin(async move {
            let _mark = mark;
            match started.await {
                Ok(encoded) => Some(encoded),
                // Boxed to keep this future small: many responses are queued, and few take this
                // path.
                Err(events) => Box::pin(jobs.encode(events, flow)).await,
            }
        }))
    }

    async fn encode(mut self, events: Unencoded, flow: Flow) -> Option<Arc<Encoded>> {
        let scheduler = &self.shared.scheduler;
        let Unencoded { selection, memory: source, pin } = events;
        self.pin = pin;
        let encoder = Encoder::new(selection);
        let (encoder, memory) =
            self.complete(encoder, WINDOW_MIN, flow, flow, &scheduler.oversize_responses).await?;
        // Finish on a reader thread, since this may free the events of a huge revision.
        let fragments = scheduler.read(Lane::Bulk, flow, || encoder.finish()).await;
        drop(source);
        Some(Arc::new(Encoded { fragments, memory }))
    }

    /// Runs the remaining slices of a scan. `needs` is the memory that the next slice requires, in
    /// bytes.
    pub(super) async fn complete_scan(
        self,
        scan: Scan,
        needs: usize,
        flow: Flow,
    ) -> Option<(Scan, Reservation)> {
        self.complete(scan, needs, flow, NO_FLOW, &self.shared.scheduler.oversize_scans).await
    }

    /// Runs `job` to completion. Its memory is charged to `flow`, and its slices are scheduled
    /// under `queue`.
    async fn complete<J: Job + Send + 'static>(
        &self,
        mut job: J,
        mut needs: usize,
        flow: Flow,
        queue: Flow,
        oversize: &Pool,
    ) -> Option<(J, Reservation)> {
        let pool = &self.shared.scheduler.watch;
        let (mut memory, mut is_alone) = (pool.force(flow, job.bytes().max(WINDOW_MIN)), false);
        loop {
            if needs > memory.bytes() {
                let bytes = needs + SLICE_BYTES;
                if !is_alone {
                    // Jobs hold memory while they wait here, but cannot deadlock: the job in the
                    // oversize pool never waits for more memory.
                    let more = bytes - memory.bytes();
                    tokio::select! {
                        biased;
                        _granted = pool.reserve(flow, more) => memory.resize(bytes),
                        alone = oversize.reserve(flow, 1) => (memory, is_alone) = (alone, true),
                    }
                }
                memory.resize(bytes);
            }
            let step;
            (job, step) = self.slice(job, memory.bytes(), Lane::Bulk, queue).await?;
            match step {
                Step::Needs(bytes) => needs = bytes,
                Step::Done => {
                    memory.resize(job.bytes());
                    return Some((job, memory));
                }
            }
        }
    }

    /// Queues a slice of `job`. The result is `None` if the engine has failed.
    pub(super) fn slice<J: Job + Send + 'static>(
        &self,
        mut job: J,
        bytes_max: usize,
        lane: Lane,
        flow: Flow,
    ) -> impl Future<Output = Option<(J, Step)>> + Send + use<J> {
        let jobs = self.clone();
        self.shared
            .scheduler
            .read(lane, flow, move || jobs.step(&mut job, bytes_max).map(|step| (job, step)))
    }

    fn step(&self, job: &mut dyn Job, bytes_max: usize) -> Option<Step> {
        let failed = |error: &HistoryError| self.exit.engine_failed("watch hub", error);
        if let Some(pin) = &self.pin {
            // Reset the pin's idle timer: compaction waits only for an encoder that makes progress.
            pin.set_idle(true);
        }
        job.step(&self.history(), bytes_max).inspect_err(failed).ok()
    }
}
