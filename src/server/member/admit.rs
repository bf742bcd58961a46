//! Admission control for writes. Under overload, writes wait instead of failing, because etcd's Go
//! client does not retry a rejected write.

use std::pin::pin;
use std::time::Duration;

use quorate_core::admission::{Cost, Flow};
use tokio::time::{Instant, sleep, timeout};

use super::Member;
use super::propose::APPLY_LAG_MAX;
use crate::actors::request::RequestError;
use crate::scheduler::Reservation;

/// Writes wait while more than this many committed entries are unapplied. The margin below
/// `APPLY_LAG_MAX` is for entries that commit between admission and proposal.
const APPLY_LAG_DELAY: u64 = APPLY_LAG_MAX * 4 / 5;
const APPLY_LAG_POLL: Duration = Duration::from_millis(10);

impl Member {
    /// Waits until a write may be proposed. Keep the reservation until the write has its result.
    ///
    /// # Errors
    /// Fails if the member fails, refuses the call so that the client tries another member, or
    /// applies no entry for the duration of a request timeout.
    pub async fn admit_write(&self, flow: Flow, cost: Cost) -> Result<Reservation, RequestError> {
        let pool = self.scheduler().writes(cost.lane());
        if self.shared.apply_lag() <= APPLY_LAG_DELAY
            && let Some(reservation) = pool.try_reserve(flow, cost.proposal_bytes())
        {
            return Ok(reservation);
        }
        // Boxed, so that the slow path's timers do not enlarge every call's future.
        Box::pin(self.wait_for_admission(flow, cost)).await
    }

    async fn wait_for_admission(
        &self,
        flow: Flow,
        cost: Cost,
    ) -> Result<Reservation, RequestError> {
        let pool = self.scheduler().writes(cost.lane());
        let mut admitted = pin!(async {
            let reservation = pool.reserve(flow, cost.proposal_bytes()).await;
            while self.shared.apply_lag() > APPLY_LAG_DELAY {
                sleep(APPLY_LAG_POLL).await;
            }
            reservation
        });
        let (mut applied, mut since) = (self.published().applied, Instant::now());
        loop {
            if self.has_failed() {
                return Err(RequestError::Stopped);
            }
            self.check_serving()?;
            if self.published().applied != applied {
                (applied, since) = (self.published().applied, Instant::now());
            } else if since.elapsed() >= self.limits.request_timeout {
                return Err(match self.shared.apply_lag() > APPLY_LAG_DELAY {
                    true => RequestError::TooManyRequests,
                    false => self.timeout_cause(since),
                });
            }
            // Reset the pool when the term changes. Proposals that were lost in the leader change
            // would otherwise fill the pool until they time out.
            pool.begin_epoch(self.published().term.0);
            if let Ok(reservation) = timeout(self.limits.heartbeat, &mut admitted).await {
                return Ok(reservation);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::Ordering;

    use futures_util::FutureExt;
    use quorate_core::types::Term;

    use super::*;
    use crate::member::tests::silent;
    use crate::state::shared::PublishedState;

    const LARGE: Cost = Cost { keys: 1, bytes: 1 << 30 };

    #[test]
    fn a_write_waits_out_the_apply_lag_and_is_refused_only_if_nothing_is_applied() {
        actix::System::new().block_on(async {
            tokio::time::pause();
            let member = silent(Duration::from_secs(7)).member;
            member.shared.raft.committed.store(2 * APPLY_LAG_MAX, Ordering::Release);
            let write = || member.admit_write(Flow::default(), Cost::default());
            assert!(matches!(write().await, Err(RequestError::TooManyRequests)));
            let mut waiting = pin!(write());
            assert!(timeout(Duration::from_secs(5), &mut waiting).await.is_err());
            member.shared.raft.committed.store(0, Ordering::Release);
            assert!(waiting.await.is_ok());
        });
    }

    #[test]
    fn a_large_write_holds_up_neither_small_ones_nor_those_of_the_next_term() {
        actix::System::new().block_on(async {
            let member = silent(Duration::from_secs(7)).member;
            let write = |cost| member.admit_write(Flow::default(), cost).now_or_never();
            let _lost = write(LARGE).unwrap().unwrap();
            assert!(write(LARGE).is_none());
            assert!(write(Cost::SMALL).unwrap().is_ok());
            let elected = PublishedState { term: Term(9), ..PublishedState::clone(&member.now()) };
            member.shared.published.store(Arc::new(elected));
            assert!(write(LARGE).unwrap().is_ok());
        });
    }
}
