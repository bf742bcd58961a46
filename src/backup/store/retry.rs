//! Repeats requests, for work that would lose much by a single failure: snapshots, merges and restores.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::time::Instant;

use super::{Failure, Listing, SharedStore, Store, StoreError};

const FIRST_PAUSE: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A request is repeated for so long, and at least [`TRIES_MIN`] times.
const PATIENCE: Duration = Duration::from_secs(10);
const TRIES_MIN: u32 = 3;

/// After a lost reply, `create` answers false for the caller's own object.
pub struct Retrying(pub SharedStore);

async fn retry<T, F>(request: impl Fn() -> F) -> Result<T, StoreError>
where
    F: Future<Output = Result<T, StoreError>>,
{
    let (began, mut pause, mut tries) = (Instant::now(), FIRST_PAUSE, 1);
    loop {
        match request().await {
            Err(error)
                if error.kind == Failure::Transient
                    && (tries < TRIES_MIN || began.elapsed() < PATIENCE) => {}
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
            // S3 also refuses a put while another one of that name is under way, which may still fail.
            if !is_created && self.0.get(name).await?.is_none() {
                let text =
                    format!("cannot write {name}: it is refused as existing, and is not there");
                return Err(StoreError::transient(text));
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::store::MemoryStore;

    /// Refuses the first put, as if another one were under way.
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

    #[tokio::test]
    async fn a_refused_put_counts_only_if_the_object_is_there() {
        let store = Retrying(Arc::new(Conflicting::default()));
        assert!(store.create("part", "rows".into()).await.unwrap());
        assert!(!store.create("part", "rows".into()).await.unwrap());
    }
}
