//! Holds entries back while too many changes wait for the engine.
//!
//! Entries are held only while the committer has a batch. So its answer always leads to another look at them.

use std::collections::VecDeque;

use actix::prelude::*;
use tokio::time::Instant;

use super::{Applier, Apply};
use crate::core::write_throttle::WriteThrottle;

/// So many batches of changes may wait for the engine. With more, the applier waits.
pub(super) const OVERLAY_BATCHES: usize = 10;
/// Bytes of uncommitted values, in batches and before, at which the applier waits for the engine, however large
/// the memory budget is.
const OVERLAY_BYTES: usize = 64 << 20;

/// So many bytes have come into the overlay, or have left for the engine, at this time.
struct ByteSample {
    bytes: usize,
    at: Instant,
}

/// The entries that wait, and what decides how long.
#[derive(Default)]
pub(super) struct Backlog {
    /// The messages that are not applied yet, in order.
    pub(super) held: VecDeque<Apply>,
    throttle: WriteThrottle,
    /// The last message that was applied.
    applied: Option<ByteSample>,
    /// The batch that the committer has.
    commit: Option<ByteSample>,
    /// Ends the pause.
    timer: Option<SpawnHandle>,
}

impl Backlog {
    /// The committer gets a batch of so many bytes.
    pub(super) fn commit_begins(&mut self, bytes: usize) {
        self.commit = Some(ByteSample { bytes, at: Instant::now() });
    }

    /// The engine has this batch.
    pub(super) fn commit_ends(&mut self) {
        if let Some(ByteSample { bytes, at }) = self.commit.take() {
            self.throttle.committed(bytes, at.elapsed());
        }
    }
}

impl Applier {
    /// Whether the committer has a batch.
    pub(super) fn is_committing(&self) -> bool {
        self.backlog.commit.is_some()
    }

    /// Applies the messages that wait, as far as the engine allows.
    pub(super) fn apply_held(&mut self, ctx: &mut Context<Self>) {
        if let Some(timer) = self.backlog.timer.take() {
            ctx.cancel_future(timer);
        }
        while let Some(next) = self.backlog.held.front() {
            if self.deps.exit.failed() {
                return self.backlog.held.clear();
            }
            // A snapshot may replace the engine only while no batch is written to it.
            if self.is_committing() && (next.snapshot.is_some() || self.overlay_is_full()) {
                return;
            }
            let (now, before) = (Instant::now(), self.machine.store.overlay_bytes());
            if let Some(last) = self.backlog.applied.as_ref().filter(|_| self.is_committing()) {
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

    /// Whether so many changes wait for the engine that no more entries may be applied.
    fn overlay_is_full(&self) -> bool {
        let store = &self.machine.store;
        store.pending() >= OVERLAY_BATCHES * self.options.batch_limit
            || store.overlay_bytes() >= self.overlay_limit()
    }

    fn overlay_limit(&self) -> usize {
        self.deps.shared.scheduler.plan().overlay.min(OVERLAY_BYTES)
    }
}
