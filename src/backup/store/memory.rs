//! A store for the simulator and for tests.

use std::collections::BTreeMap;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;

use super::{Listing, Store, StoreError};

/// Objects by their names.
#[derive(Default)]
pub struct MemoryStore(pub Mutex<BTreeMap<String, Bytes>>);

#[async_trait]
impl Store for MemoryStore {
    async fn create(&self, name: &str, object: Bytes) -> Result<bool, StoreError> {
        let mut objects = self.0.lock();
        Ok(!objects.contains_key(name) && objects.insert(name.to_owned(), object).is_none())
    }

    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        Ok(self.0.lock().get(name).cloned())
    }

    async fn list(&self, folder: &str) -> Result<Listing, StoreError> {
        let prefix = if folder.is_empty() { String::new() } else { format!("{folder}/") };
        let mut listing = Listing::default();
        for (name, object) in self.0.lock().range(prefix.clone()..) {
            let Some(name) = name.strip_prefix(&prefix) else { break };
            match name.split_once('/') {
                Some((folder, _)) => listing.folders.push(folder.to_owned()),
                None => listing.objects.push((name.to_owned(), object.len() as u64)),
            }
        }
        listing.folders.dedup();
        Ok(listing)
    }

    async fn delete(&self, names: &[String]) -> Result<(), StoreError> {
        let mut objects = self.0.lock();
        for name in names {
            objects.remove(name);
        }
        Ok(())
    }
}
