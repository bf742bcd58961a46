//! Retries store requests, for work that a single failure would set far back: snapshots, merges and
//! restores.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Failure, Listing, SharedStore, Store, StoreError};

const FIRST_PAUSE: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A request is retried for this long, and tried at least [`TRIES_MIN`] times.
const TIMEOUT: Duration = Duration::from_secs(10);
const TRIES_MIN: u32 = 3;
/// A tool keeps retrying for this long, with pauses between its rounds of attempts.
const TOOL_TIMEOUT: Duration = Duration::from_mins(15);
const TOOL_PAUSE: Duration = Duration::from_secs(5);
const NOTICE_EVERY: Duration = Duration::from_mins(1);

/// A store that retries transient failures. After a lost response, `create` returns false even
/// though the object is the caller's own.
pub struct Retrying(pub SharedStore);

fn may_pass(error: &StoreError) -> bool {
    matches!(error.kind, Failure::Transient | Failure::Throttled)
}

async fn retry<T, F>(request: impl Fn() -> F) -> Result<T, StoreError>
where
    F: Future<Output = Result<T, StoreError>>,
{
    let (began, mut pause, mut tries) = (Instant::now(), FIRST_PAUSE, 1);
    loop {
        match request().await {
            Err(error) if may_pass(&error) && (tries < TRIES_MIN || began.elapsed() < TIMEOUT) => {}
            result => return result,
        }
        tokio::time::sleep(pause).await;
        (pause, tries) = ((2 * pause).min(PAUSE_MAX), tries + 1);
    }
}

#[async_trait]
impl Store for Retrying {
    async fn create(&self, name: &str, object: Bytes) -> Result<bool, StoreError> {
        retry(|| async {
            let is_created = self.0.create(name, object.clone()).await?;
            if !is_created && self.0.get(name).await?.is_none() {
                return Err(StoreError::refused_in_vain(name));
            }
            Ok(is_created)
        })
        .await
    }

    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        retry(|| self.0.get(name)).await
    }

    async fn list(&self, folder: &str) -> Result<Listing, StoreError> {
        retry(|| self.0.list(folder)).await
    }

    async fn list_after(
        &self,
        folder: &str,
        after: &str,
    ) -> Result<Vec<(String, u64)>, StoreError> {
        retry(|| self.0.list_after(folder, after)).await
    }

    async fn delete(&self, names: &[String]) -> Result<(), StoreError> {
        retry(|| self.0.delete(names)).await
    }
}

/// A store for tools, which would have to start over after a failure. Reads are retried through
/// minutes of throttling or outage. If the store has never responded, they fail early, because its
/// URL is probably wrong.
pub(crate) struct Patient {
    store: Retrying,
    has_answered: AtomicBool,
    /// Shows the operator why there is no progress.
    notify: Box<dyn Fn(String) + Send + Sync>,
    notified: Mutex<Option<Instant>>,
}

impl Patient {
    pub fn new(store: SharedStore, notify: impl Fn(String) + Send + Sync + 'static) -> Self {
        let (store, notify) = (Retrying(store), Box::new(notify));
        Patient { store, has_answered: false.into(), notify, notified: None.into() }
    }

    async fn persist<T, F>(&self, request: impl Fn() -> F) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        let began = Instant::now();
        loop {
            let error = match request().await {
                Err(error) => error,
                answer => {
                    self.has_answered.store(true, Ordering::Relaxed);
                    return answer;
                }
            };
            let exists =
                error.kind == Failure::Throttled || self.has_answered.load(Ordering::Relaxed);
            let left = TOOL_TIMEOUT.saturating_sub(began.elapsed());
            if !exists || !may_pass(&error) || left.is_zero() {
                return Err(error);
            }
            if self.notified.lock().is_none_or(|at| at.elapsed() >= NOTICE_EVERY) {
                *self.notified.lock() = Some(Instant::now());
                (self.notify)(format!(
                    "{error}; trying again for {} min",
                    left.as_secs().div_ceil(60)
                ));
            }
            tokio::time::sleep(TOOL_PAUSE).await;
        }
    }
}

#[async_trait]
impl Store for Patient {
    async fn create(&self, name: &str, object: Bytes) -> Result<bool, StoreError> {
        self.store.create(name, object).await
    }

    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        self.persist(|| self.store.get(name)).await
    }

    async fn list(&self, folder: &str) -> Result<Listing, StoreError> {
        self.persist(|| self.store.list(folder)).await
    }

    async fn list_after(
        &self,
        folder: &str,
        after: &str,
    ) -> Result<Vec<(String, u64)>, StoreError> {
        self.persist(|| self.store.list_after(folder, after)).await
    }

    async fn delete(&self, names: &[String]) -> Result<(), StoreError> {
        self.store.delete(names).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::store::MemoryStore;

    /// Refuses the first put, as if another put were in flight.
    #[derive(Default)]
    struct Conflicting(MemoryStore, AtomicBool);

    #[async_trait]
    impl Store for Conflicting {
        async fn create(&self, name: &str, object: Bytes) -> Result<bool, StoreError> {
            Ok(self.1.swap(true, Ordering::Relaxed) && self.0.create(name, object).await?)
        }

        async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
            self.0.get(name).await
        }

        async fn list(&self, folder: &str) -> Result<Listing, StoreError> {
            self.0.list(folder).await
        }

        async fn delete(&self, names: &[String]) -> Result<(), StoreError> {
            self.0.delete(names).await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_tool_waits_for_minutes_unless_that_is_hopeless() {
        for (kind, has_answered, lasts, waits) in [
            (Failure::Throttled, false, 10, 10),
            (Failure::Throttled, false, 60, 15),
            (Failure::Transient, true, 10, 10),
            (Failure::Transient, false, 10, 0),
            (Failure::Denied, true, 10, 0),
        ] {
            let (sender, notices) = std::sync::mpsc::channel();
            let store =
                Patient::new(Arc::new(MemoryStore::default()), move |it| sender.send(it).unwrap());
            if has_answered {
                store.list("").await.unwrap();
            }
            let began = Instant::now();
            let minutes = || began.elapsed().as_secs() / 60;
            let request = || async {
                (minutes() >= lasts).then_some(()).ok_or(StoreError { text: String::new(), kind })
            };
            assert_eq!(store.persist(request).await.is_ok(), lasts == waits, "{kind:?}");
            assert_eq!((minutes(), notices.try_iter().count() as u64), (waits, waits), "{kind:?}");
        }
    }

    #[tokio::test]
    async fn a_refused_put_counts_only_if_the_object_is_there() {
        let store = Retrying(Arc::new(Conflicting::default()));
        assert!(store.create("part", "rows".into()).await.unwrap());
        assert!(!store.create("part", "rows".into()).await.unwrap());
    }
}
