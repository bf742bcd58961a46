//! Decides which calls a member refuses while it cannot serve, because it is cut off from a quorum
//! or its disk is stalled.
//!
//! A refusal helps only a client that is known to retry on another member. Other clients treat the
//! refusal as the cluster's final response. So by default a request waits for the member to
//! recover, up to the request timeout, as on etcd. A call opts in to refusals with [`refusable`].

use std::cell::Cell;

use quorate_core::raft::failover::Call;

use super::Member;
use crate::actors::request::RequestError;

tokio::task_local! {
    /// Whether the current call may be refused. The flag is task-local because a call reaches raft
    /// through many layers, such as token validation.
    static IS_REFUSABLE: Cell<bool>;
}

/// Runs a call. If `is_refusable`, its requests may fail with [`RequestError::NotServing`].
pub fn refusable<F: Future>(is_refusable: bool, call: F) -> impl Future<Output = F::Output> {
    IS_REFUSABLE.scope(Cell::new(is_refusable), call)
}

pub(super) fn is_refusable() -> bool {
    IS_REFUSABLE.try_with(Cell::get).unwrap_or(false)
}

/// Makes the current call non-refusable. Use this once the call may have had an effect, because
/// after a refusal its client would repeat it.
pub(super) fn mark_executed() {
    IS_REFUSABLE.try_with(|flag| flag.set(false)).ok();
}

impl Member {
    /// Fails with `NotServing` if this member cannot serve and the current call is refusable.
    pub(super) fn check_serving(&self) -> Result<(), RequestError> {
        if !self.is_serving() && is_refusable() { Err(RequestError::NotServing) } else { Ok(()) }
    }

    /// Awaits `request`, which must be idempotent. A refusable call stops waiting once
    /// `is_hopeless` returns true. That condition is checked whenever the raft status changes.
    pub(super) async fn unless<T>(
        &self,
        is_hopeless: impl Fn() -> bool,
        request: impl Future<Output = T>,
    ) -> Result<T, RequestError> {
        tokio::select! {
            biased;
            answer = request => Ok(answer),
            _ = self.leader_or_none_that(|_| is_hopeless()), if is_refusable() => {
                Err(RequestError::NotServing)
            }
        }
    }

    /// Delays the refusal of `call`, so that its client does not use up its retries. The delay ends
    /// early if the member can serve again.
    pub async fn pause_before_refusal(&self, call: Call) {
        let refusal = self.refusals.lock().decide(call, self.uptime());
        tokio::select! {
            () = tokio::time::sleep(refusal.pause) => {}
            _ = self.leader_or_none_that(|_| self.is_serving()) => {}
            () = self.stopped() => {}
        }
        self.refusals.lock().sent(refusal, self.uptime());
    }
}
