//! A directory as a store.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use bytes::Bytes;
use engine_shared::files::free_bytes;
use object_store::local::LocalFileSystem;

use super::objects::Objects;
use super::{Listing, Store, StoreError};

/// The space that a backup leaves on the disk of its member.
const FREE_BYTES_MIN: u64 = 1 << 30;

/// It may be absent, or a network mount that hangs. So each request looks for it anew, on a thread that may block, and
/// has no time limit: a thread that was given up would be followed by ever more.
#[derive(Clone)]
pub(super) struct Directory {
    root: PathBuf,
    data_dir: Option<PathBuf>,
}

impl Directory {
    pub fn new(root: &Path, data_dir: Option<&Path>) -> Self {
        Directory { root: root.to_owned(), data_dir: data_dir.map(Path::to_owned) }
    }

    /// `bytes` are about to be written.
    async fn open(&self, bytes: usize) -> Result<Objects, StoreError> {
        let this = self.clone();
        let opening = tokio::task::spawn_blocking(move || this.open_blocking(bytes as u64));
        let opened = opening.await.unwrap_or_else(|error| Err(error.into()));
        let shown = self.root.display().to_string();
        match opened {
            Ok(client) => {
                let client = Box::new(client.with_fsync(true).with_automatic_cleanup(true));
                let prefix = Default::default();
                Ok(Objects { client, prefix, shown, put_timeout: None, overwrites: false })
            }
            Err(error) => {
                Err(StoreError { text: format!("directory {shown}: {error}"), is_transient: false })
            }
        }
    }

    fn open_blocking(&self, bytes: u64) -> io::Result<LocalFileSystem> {
        // Only the last name is made. If more is missing, a file system is probably not mounted.
        if self.data_dir.is_some() && !self.root.try_exists()? {
            match DirBuilder::new().mode(0o700).create(&self.root) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                _ => fs::File::open(self.root.join(".."))?.sync_all()?,
            }
        }
        let root = fs::metadata(&self.root)?;
        if !root.is_dir() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        let data_dir = self.data_dir.as_ref().and_then(|dir| fs::metadata(dir).ok());
        if bytes > 0
            && data_dir.is_some_and(|dir| dir.dev() == root.dev())
            && free_bytes(&self.root).is_some_and(|free| free < FREE_BYTES_MIN + bytes)
        {
            return Err(io::Error::other(
                "it shares its disk with the member, and leaves the last GiB to it: make room, or choose another disk",
            ));
        }
        LocalFileSystem::new_with_prefix(&self.root).map_err(io::Error::other)
    }
}

#[async_trait]
impl Store for Directory {
    async fn create(&self, name: &str, object: Bytes) -> Result<bool, StoreError> {
        self.open(object.len()).await?.create(name, object).await
    }

    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        self.open(0).await?.get(name).await
    }

    async fn list(&self, folder: &str) -> Result<Listing, StoreError> {
        self.open(0).await?.list(folder).await
    }

    async fn delete(&self, names: &[String]) -> Result<(), StoreError> {
        self.open(0).await?.delete(names).await
    }
}
