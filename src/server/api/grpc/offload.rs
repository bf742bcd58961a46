//! Does long reads beside the transport threads. All other calls of a thread would wait for them, keep-alives among them.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::Instant;
use tonic::Status;

use crate::actors::spawn::{blocking, task};
use crate::admission::memory_budget::Account;
use crate::status;

/// Does `read` on another thread, as soon as one of `permits` is free and `account` has room.
///
/// # Errors
/// Those of `read`. Also if there is no room in time, or the member stops.
pub async fn apart<T: Send + 'static>(
    permits: Arc<Semaphore>,
    account: Option<Arc<Account>>,
    read: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let (mut reply, answer) = oneshot::channel();
    // Nobody polls a stream whose client does not read. With a task of its own, its read still gives the permit back.
    task(async move {
        let permit = tokio::select! {
            biased;
            () = reply.closed() => return,
            permit = permit(permits, account.as_deref()) => permit,
        };
        let result = match &permit {
            Ok(_) => blocking(read).await.unwrap_or_else(|_| Err(status::stopped())),
            Err(refusal) => Err(refusal.clone()),
        };
        // Before the permit is free, so that the caller can charge its account before the next read looks for room.
        reply.send(result).ok();
    });
    answer.await.unwrap_or_else(|_| Err(status::stopped()))
}

/// Waits for room without a permit, so that a client which does not read its responses holds no other back.
async fn permit(
    permits: Arc<Semaphore>,
    account: Option<&Account>,
) -> Result<OwnedSemaphorePermit, Status> {
    loop {
        let permit = permits.clone().acquire_owned().await.expect("nobody closes the semaphore");
        let Some(account) = account.filter(|account| !account.has_capacity()) else {
            return Ok(permit);
        };
        drop(permit);
        account.wait_for_capacity().await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;
    use crate::admission::memory_budget::Budget;
    use crate::metrics::Metrics;

    #[test]
    fn callers_that_do_not_look_or_have_gone_hold_no_other_back() {
        actix::System::new().block_on(async {
            let permits = Arc::new(Semaphore::new(1));
            let mut idle = Box::pin(apart(permits.clone(), None, || Ok(1)));
            assert!(idle.as_mut().now_or_never().is_none());
            let (has_read, was_read) = std::sync::mpsc::channel();
            let gone = apart(permits.clone(), None, move || Ok(has_read.send(())));
            assert!(gone.now_or_never().is_none());
            let next =
                tokio::time::timeout(Duration::from_secs(60), apart(permits, None, || Ok(2)));
            assert_eq!(next.await.unwrap().unwrap(), 2);
            assert_eq!(idle.await.unwrap(), 1);
            assert!(was_read.try_recv().is_err(), "nobody wanted this read");
        });
    }

    #[test]
    fn a_caller_without_room_is_refused_and_holds_no_permit_meanwhile() {
        actix::System::new().block_on(async {
            tokio::time::pause();
            let permits = Arc::new(Semaphore::new(1));
            let account = Budget::new(1 << 20, 100, &Metrics::new()).open(None, 1 << 20);
            let _unread = account.hold(2 << 20);
            let mut budget_exceeded = Box::pin(apart(permits.clone(), Some(account), || Ok(())));
            assert!(
                tokio::time::timeout(std::time::Duration::from_secs(2), &mut budget_exceeded)
                    .await
                    .is_err()
            );
            assert_eq!(permits.available_permits(), 1);
            assert_eq!(
                budget_exceeded.await.unwrap_err().message(),
                status::budget_exceeded().message()
            );
        });
    }
}
