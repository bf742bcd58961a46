//! Which callers a member refuses while it cannot serve: it is cut off, or its disk hangs.
//!
//! Only a client that is known to try another member gains from a refusal. Others take it for the
//! answer of the cluster. So by default a request waits for the member to recover, up to the
//! request timeout, as on etcd. A call opts in with [`refusable`].

use std::cell::Cell;

use quorate_core::raft::failover::Call;

use super::Member;
use crate::actors::request::RequestError;

tokio::task_local! {
    /// It belongs to the task, because a call reaches raft through many layers, such as those that
    /// check its token.
    static IS_REFUSABLE: Cell<bool>;
}

/// Runs a call. If `is_refusable`, its requests may fail with [`RequestError::NotServing`].
pub fn refusable<F: Future>(is_refusable: bool, call: F) -> impl Future<Output = F::Output> {
    IS_REFUSABLE.scope(Cell::new(is_refusable), call)
}

pub(super) fn is_refusable() -> bool {
    IS_REFUSABLE.try_with(Cell::get).unwrap_or(false)
}

/// Ends the refusals of a call that may have had an effect, because its client would repeat it.
pub(super) fn mark_executed() {
    IS_REFUSABLE.try_with(|flag| flag.set(false)).ok();
}

impl Member {
    /// Fails if the caller is to be sent to another member.
    pub(super) fn check_serving(&self) -> Result<(), RequestError> {
        if !self.is_serving() && is_refusable() { Err(RequestError::NotServing) } else { Ok(()) }
    }

    /// Awaits `request`, which must have no effect that a repetition would double. A refusable
    /// caller stops waiting once `is_hopeless` holds, which is checked when the raft status
    /// changes.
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

    /// Waits before `call` gets its refusal, so that its client does not run out of attempts. The
    /// wait ends when the member serves again.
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
