//! The requests that a backup makes of its store.

mod azure;
mod bucket;
mod credentials;
mod directory;
mod location;
mod memory;
mod names;
mod objects;
mod retry;
mod s3;
mod transport;

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;

pub use location::Location;
pub use memory::MemoryStore;
pub(crate) use names::UNREADABLE;
pub(crate) use retry::Patient;
pub use retry::Retrying;

/// A request has failed, or its result is not known.
#[derive(thiserror::Error, Clone, Debug)]
#[error("{text}")]
pub struct StoreError {
    /// It has no credentials.
    pub text: String,
    pub kind: Failure,
}

/// What a caller can do about a [`StoreError`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Failure {
    /// The same request may succeed in a moment.
    Transient,
    /// The store asks for fewer requests, which may last for minutes.
    Throttled,
    /// The credentials, or the user of this process, lack a permission.
    Denied,
    /// A rule of the bucket has moved the object to a class that cannot be read at once.
    Archived,
    /// Something else that only an operator can change.
    Lasting,
}

impl StoreError {
    pub fn transient(text: String) -> Self {
        StoreError { text, kind: Failure::Transient }
    }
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
    /// Stores an object whole and durably, unless its name is taken. Returns whether it has.
    async fn create(&self, name: &str, object: Bytes) -> Result<bool, StoreError>;

    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError>;

    /// The empty name is the top.
    async fn list(&self, folder: &str) -> Result<Listing, StoreError>;

    /// The objects of `folder` whose names sort after `after`, with their sizes. This skips the
    /// delete markers or soft-deleted blobs in front of them, which can make a whole listing take
    /// minutes.
    async fn list_after(
        &self,
        folder: &str,
        after: &str,
    ) -> Result<Vec<(String, u64)>, StoreError> {
        let mut objects = self.list(folder).await?.objects;
        objects.retain(|(name, _)| name.as_str() > after);
        Ok(objects)
    }

    /// Deletes in any order. A missing object is no error.
    async fn delete(&self, names: &[String]) -> Result<(), StoreError>;
}

pub type SharedStore = Arc<dyn Store>;
