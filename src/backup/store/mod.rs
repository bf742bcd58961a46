//! The four requests that a backup makes of its store.

mod credentials;
mod directory;
mod location;
mod memory;
mod objects;
mod retry;
mod s3;

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;

pub use location::Location;
pub use memory::MemoryStore;
pub use retry::Retrying;

/// A request has failed, or its result is not known.
#[derive(thiserror::Error, Clone, Debug)]
#[error("{text}")]
pub struct StoreError {
    /// It has no credentials.
    pub text: String,
    /// Whether the same request may succeed in a moment.
    pub is_transient: bool,
}

/// The direct content of a folder, by names without the folder's.
#[derive(Clone, Default, Debug)]
pub struct Listing {
    /// With their sizes.
    pub objects: Vec<(String, u64)>,
    pub folders: Vec<String>,
}

/// An object store. Each request sees the results of all that have ended before it.
#[async_trait]
pub trait Store: Send + Sync {
    /// Stores an object whole and durably, unless its name is taken. Answers whether it has.
    async fn create(&self, name: &str, object: Bytes) -> Result<bool, StoreError>;

    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError>;

    /// The empty name is the top.
    async fn list(&self, folder: &str) -> Result<Listing, StoreError>;

    /// Deletes in any order. A missing object is no error.
    async fn delete(&self, names: &[String]) -> Result<(), StoreError>;
}

pub type SharedStore = Arc<dyn Store>;
