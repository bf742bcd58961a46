//! Runs the hub's jobs on reader threads, and accounts for the memory of responses.
//!
//! Half of `Scheduler::watch` is for responses that queue in streams. The other half is left to jobs that wait for
//! memory. A job that gets none there runs alone. Scans and encoders do that in separate pools, because only an encoder
//! frees the memory of a scan.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{self, BoxFuture, MaybeDone};

use super::NO_FLOW;
use crate::actors::exit::Exit;
use crate::actors::shared::{RevisionPin, Shared, SharedHistory};
use crate::core::admission::{Cost, Flow, Lane};
use crate::core::event::{History, HistoryError};
use crate::core::watch::{EncodedEvents, Encoder, Job, Payload, Scan, Selection, Step, WINDOW_MIN};
use crate::scheduler::{Pool, Reservation};

const SLICE_BYTES: usize = Cost::SLICE.bytes as usize;
/// A response up to this size is encoded at once, and for all its streams. A put of the largest value fits.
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
    /// An empty reservation in the pool of these events, for another encoding of them.
    pub fn reserve_copy(&self, flow: Flow) -> Reservation {
        self.memory.pool().force(flow, 0)
    }
}

/// The events of a response in a stream. They are `None` if the engine has failed.
pub(super) type Encoding = MaybeDone<BoxFuture<'static, Option<Arc<Encoded>>>>;

/// Events that each stream encodes when their turn comes. So a stream that stalls takes no more memory.
#[derive(Clone)]
pub(super) struct Unencoded {
    selection: Arc<Selection>,
    memory: Arc<Reservation>,
    pin: Option<Arc<RevisionPin>>,
}

/// A payload as its streams share it.
#[derive(Clone)]
pub(super) enum Prepared {
    Encoded(Arc<Encoded>),
    /// A reader thread tries to encode it in a single slice.
    Started(future::Shared<BoxFuture<'static, Result<Arc<Encoded>, Unencoded>>>),
    Unencoded(Unencoded),
}

#[derive(Clone)]
pub(super) struct Jobs {
    pub(super) shared: Arc<Shared>,
    pub(super) exit: Exit,
    /// Keeps the previous values of the selection that is being encoded.
    pub(super) pin: Option<Arc<RevisionPin>>,
    /// See [`SharedHistory::until_dropped`].
    pub(super) until_dropped: bool,
}

impl Jobs {
    /// These jobs, with or without the compacted history that is not dropped yet.
    pub(super) fn until_dropped(&self, until_dropped: bool) -> Self {
        Jobs { until_dropped, ..self.clone() }
    }

    fn history(&self) -> SharedHistory<'_> {
        SharedHistory::pinned(&self.shared, self.pin.as_deref()).until_dropped(self.until_dropped)
    }

    /// Charges a payload to `flow`, and starts to encode it if it is small. `scan` is the memory of the scan that has
    /// just ended.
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
        // Other streams may share the result, so it must not queue behind one client's reads.
        let started = self.shared.scheduler.read(lane, NO_FLOW, move || {
            // Previous values may be longer than the estimate.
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

    /// The events of `prepared` for a stream of `flow`.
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
        // A scan is charged to one flow. Any other that keeps it and stalls has to be found as well.
        let mark = scan.map(|memory| memory.pool().force(flow, 1));
        let jobs = self.clone();
        MaybeDone::Future(Box::pin(async move {
            let _mark = mark;
            match started.await {
                Ok(encoded) => Some(encoded),
                // Boxed, because many responses queue and few get here.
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
        // This may free the events of a huge revision.
        let fragments = scheduler.read(Lane::Bulk, flow, || encoder.finish()).await;
        drop(source);
        Some(Arc::new(Encoded { fragments, memory }))
    }

    /// Does the remaining slices of a scan, of which the next `needs` so many bytes.
    pub(super) async fn complete_scan(
        self,
        scan: Scan,
        needs: usize,
        flow: Flow,
    ) -> Option<(Scan, Reservation)> {
        self.complete(scan, needs, flow, NO_FLOW, &self.shared.scheduler.oversize_scans).await
    }

    /// Charges the memory to `flow`, and queues the slices under `queue`.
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
                    // No deadlock, though jobs hold memory while they wait: the one that runs alone waits for nothing.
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
            // Restarts the idle time: a compaction waits only for an encoding that advances.
            pin.set_idle(true);
        }
        job.step(&self.history(), bytes_max).inspect_err(failed).ok()
    }
}
