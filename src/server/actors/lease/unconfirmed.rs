//! Holds the keep-alives that no confirmation of the leadership covers yet.
//!
//! Raft begins a round with each heartbeat, so none waits in a healthy cluster. Behind a slow link,
//! or after a pause, a keep-alive waits for at most the first round that begins after its arrival.

use std::collections::VecDeque;
use std::time::Duration;

use actix::prelude::*;
use quorate_core::lease::EXPIRY_TICK_MS;
use quorate_core::types::{LeaseId, Uptime};

use super::{LeaseManager, RenewResult, Reply};
use crate::actors::answer;

#[derive(Default)]
pub(super) struct Unconfirmed {
    /// The keep-alives in the order of their arrival. The lessor holds each one's lease.
    waiting: VecDeque<(Uptime, LeaseId, Reply)>,
    /// Whether a future waits for the next confirmation.
    is_awaited: bool,
}

impl Unconfirmed {
    pub(super) fn drain(&mut self) -> impl Iterator<Item = Reply> {
        self.waiting.drain(..).map(|(_, _, reply)| reply)
    }
}

impl LeaseManager {
    /// Whether a keep-alive that has `arrived` at this time may be answered.
    pub(super) fn is_covered(&self, arrived: Uptime) -> bool {
        self.shared.confirmation().covers(self.term, arrived, self.election_ms)
    }

    /// Answers a keep-alive as soon as a confirmation covers it.
    pub(super) fn renew_when_covered(
        &mut self,
        id: LeaseId,
        reply: Reply,
        ctx: &mut Context<Self>,
    ) {
        let now = self.shared.now();
        if !self.lessor.is_primary() || self.is_covered(now) {
            return self.renew(id, reply, ctx);
        }
        self.lessor.hold(id, now);
        self.unconfirmed.waiting.push_back((now, id, reply));
        self.await_confirmation(ctx);
    }

    fn await_confirmation(&mut self, ctx: &mut Context<Self>) {
        let Some(&(oldest, ..)) = self.unconfirmed.waiting.front() else { return };
        if std::mem::replace(&mut self.unconfirmed.is_awaited, true) {
            return;
        }
        let (shared, term, election_ms) = (self.shared.clone(), self.term, self.election_ms);
        let covered = async move {
            shared.confirmation_that(|it| it.covers(term, oldest, election_ms)).await;
        };
        // Without a confirmation, the keep-alives still have to time out.
        let next = tokio::time::timeout(Duration::from_millis(EXPIRY_TICK_MS), covered);
        ctx.spawn(next.into_actor(self).map(|_, this, ctx| {
            this.unconfirmed.is_awaited = false;
            this.answer_waiting(ctx);
            this.await_confirmation(ctx);
        }));
    }

    fn answer_waiting(&mut self, ctx: &mut Context<Self>) {
        let now = self.shared.now();
        while let Some(&(arrived, ..)) = self.unconfirmed.waiting.front() {
            let is_covered = self.is_covered(arrived);
            if !is_covered && now.since_ms(arrived) < self.options.retry_ms {
                return;
            }
            let (_, id, reply) = self.unconfirmed.waiting.pop_front().expect("just seen");
            if is_covered {
                self.renew(id, reply, ctx);
            } else {
                answer(reply, RenewResult::NotPrimary);
            }
            self.lessor.release(id, arrived);
        }
    }
}
