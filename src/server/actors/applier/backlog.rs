//! Backpressure from the engine: delays `Apply` messages while too many applied writes are not yet
//! committed to the engine.
//!
//! Messages are held only while a batch waits for the WAL or the engine. So a `BatchCommitted`
//! always follows, and its handler retries the held messages.

use std::collections::VecDeque;

use actix::prelude::*;
use quorate_core::policy::write_throttle::WriteThrottle;
use tokio::time::Instant;

use super::{Applier, Apply};

/// The applier pauses when the unbatched writes reach this multiple of the batch limit.
const OVERLAY_BATCHES: usize = 10;
/// The applier pauses when the values not yet in the engine, batched or not, reach this many bytes.
/// A small memory budget lowers the limit.
const OVERLAY_BYTES: usize = 64 << 20;

/// The size and start time of an apply or an engine commit.
struct ByteSample {
    bytes: usize,
    at: Instant,
}

/// The delayed messages, and the measurements that decide their delay.
#[derive(Default)]
pub(super) struct Backlog {
    /// The messages that are not applied yet, in order.
    pub(super) held: VecDeque<Apply>,
    throttle: WriteThrottle,
    /// The bytes that the last `Apply` added to the overlay, and when it started.
    applied: Option<ByteSample>,
    /// The engine commit in flight.
    commit: Option<ByteSample>,
    /// The timer that ends the throttle's current pause.
    timer: Option<SpawnHandle>,
}

impl Backlog {
    pub(super) fn commit_begins(&mut self, bytes: usize) {
        self.commit = Some(ByteSample { bytes, at: Instant::now() });
    }

    pub(super) fn has_commit(&self) -> bool {
        self.commit.is_some()
    }

    /// Reports the finished commit's throughput to the throttle.
    pub(super) fn commit_ends(&mut self) {
        if let Some(ByteSample { bytes, at }) = self.commit.take() {
            self.throttle.committed(bytes, at.elapsed());
        }
    }
}

impl Applier {
    /// Applies held messages until none is left, or until backpressure requires a pause.
    pub(super) fn apply_held(&mut self, ctx: &mut Context<Self>) {
        if let Some(timer) = self.backlog.timer.take() {
            ctx.cancel_future(timer);
        }
        while let Some(next) = self.backlog.held.front() {
            if self.deps.exit.failed() {
                return self.backlog.held.clear();
            }
            // A snapshot must not replace the engine during a commit.
            if self.is_committing() && (next.snapshot.is_some() || self.overlay_is_full()) {
                return;
            }
            let (now, before) = (Instant::now(), self.machine.store.overlay_bytes());
            if let Some(last) = self.backlog.applied.as_ref().filter(|_| self.backlog.has_commit())
            {
                let end =
                    last.at + self.backlog.throttle.pause(last.bytes, before, self.overlay_limit());
                if now < end {
                    self.backlog.timer = Some(ctx.run_later(end - now, Self::apply_held));
                    return;
                }
            }
            let next = self.backlog.held.pop_front().expect("it was found above");
            self.apply(next, ctx);
            let bytes = self.machine.store.overlay_bytes().saturating_sub(before);
            self.backlog.applied = Some(ByteSample { bytes, at: now });
        }
    }

    fn overlay_is_full(&self) -> bool {
        let store = &self.machine.store;
        store.pending() >= OVERLAY_BATCHES * self.options.batch_limit
            || store.overlay_bytes() >= self.overlay_limit()
    }

    fn overlay_limit(&self) -> usize {
        self.deps.shared.scheduler.plan().overlay.min(OVERLAY_BYTES)
    }
}
