//! The interface to the object store that holds a backup.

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

/// A request failed, or its outcome is unknown.
#[derive(thiserror::Error, Clone, Debug)]
#[error("{text}")]
pub struct StoreError {
    /// The message. It contains no credentials.
    pub text: String,
    pub kind: Failure,
}

/// What a caller can do about a [`StoreError`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Failure {
    /// The same request may succeed in a moment.
    Transient,
    /// The store is throttling requests, which may last for minutes.
    Throttled,
    /// The credentials, or the user of this process, lack a permission.
    Denied,
    /// A lifecycle rule moved the object to a storage class that cannot be read immediately.
    Archived,
    /// Any other failure that only an operator can fix.
    Lasting,
}

impl StoreError {
    pub fn transient(text: String) -> Self {
        StoreError { text, kind: Failure::Transient }
    }

    /// A put was refused although the object does not exist. S3 does this while another put of that
    /// name is in flight, which may still fail.
    pub(crate) fn refused_in_vain(name: &str) -> Self {
        Self::transient(format!("cannot write {name}: it is refused as existing, and is not there"))
    }

    pub(crate) fn listed_in_vain(name: &str) -> Self {
        Self::transient(format!(
            "cannot read {name}: the store lists it, and says that it is missing"
        ))
    }
}

/// The direct children of a folder. Names are relative to the folder.
#[derive(Clone, Default, Debug)]
pub struct Listing {
    /// The name and size of each object.
    pub objects: Vec<(String, u64)>,
    pub folders: Vec<String>,
}

/// A strongly consistent object store: each request sees the effects of all requests that completed
/// before it.
#[async_trait]
pub trait Store: Send + Sync {
    /// Stores an object atomically and durably, unless the name is taken. Returns whether it was
    /// stored.
    async fn create(&self, name: &str, object: Bytes) -> Result<bool, StoreError>;

    /// Returns `None` only if the store itself has said that the object does not exist.
    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError>;

    /// Lists a folder. The empty name is the root.
    async fn list(&self, folder: &str) -> Result<Listing, StoreError>;

    /// Lists the objects in `folder` whose names sort after `after`, with their sizes. This skips
    /// earlier delete markers and soft-deleted blobs, which can make a full listing take minutes.
    async fn list_after(
        &self,
        folder: &str,
        after: &str,
    ) -> Result<Vec<(String, u64)>, StoreError> {
        let mut objects = self.list(folder).await?.objects;
        objects.retain(|(name, _)| name.as_str() > after);
        Ok(objects)
    }

    /// Deletes objects, in any order. A missing object is not an error.
    async fn delete(&self, names: &[String]) -> Result<(), StoreError>;
}

pub type SharedStore = Arc<dyn Store>;
