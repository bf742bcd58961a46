//! A directory as a store.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use engine_shared::files::free_bytes;
use object_store::local::LocalFileSystem;
use tokio::sync::Semaphore;

use super::names::readable;
use super::objects::Objects;
use super::{Failure, Listing, Store, StoreError};

/// The free space to leave when the backup shares a disk with the member.
const FREE_BYTES_MIN: u64 = 1 << 30;
/// The timeout of a request. One second is added for every `SLOWEST_WRITE` bytes of a put, and for
/// every `SLOWEST_DELETE` names.
const TIMEOUT: Duration = Duration::from_secs(30);
const SLOWEST_WRITE: usize = 100_000;
const SLOWEST_DELETE: usize = 10;
/// The number of requests at a time, including those that have timed out and still hang.
const REQUESTS_MAX: usize = 32;

/// The directory may be absent, or be a network mount that hangs. So each request opens it afresh
/// on a blocking thread.
#[derive(Clone)]
pub(super) struct Directory {
    root: PathBuf,
    data_dir: Option<PathBuf>,
    timeout: Duration,
    requests: Arc<Semaphore>,
}

impl Directory {
    pub fn new(root: &Path, data_dir: Option<&Path>) -> Self {
        let (root, data_dir) = (root.to_owned(), data_dir.map(Path::to_owned));
        Directory {
            root,
            data_dir,
            timeout: TIMEOUT,
            requests: Semaphore::new(REQUESTS_MAX).into(),
        }
    }

    /// Runs a request with the timeout and `more_s` seconds. A call to the file system cannot be
    /// cancelled, so the request goes on in its own task.
    async fn timed<T: Send + 'static>(
        &self,
        more_s: usize,
        request: impl Future<Output = Result<T, StoreError>> + Send + 'static,
    ) -> Result<T, StoreError> {
        let limit = self.timeout + Duration::from_secs(more_s as u64);
        let in_turn = async {
            let turn = self.requests.clone().acquire_owned().await;
            tokio::spawn(async move { (request.await, turn) }).await
        };
        match tokio::time::timeout(limit, in_turn).await {
            Ok(Ok((result, _))) => result,
            _ => Err(StoreError::transient(format!(
                "directory {}: no answer in {limit:?}; check its mount",
                self.root.display()
            ))),
        }
    }

    async fn listing(&self, folder: &str) -> Result<Listing, StoreError> {
        let (objects, dir) = (self.open(None).await?, self.root.join(folder));
        let listed = tokio::task::spawn_blocking(move || read_folder(&dir)).await;
        listed.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
            let text = objects.cannot("list", folder, &error.to_string());
            if error.kind() != io::ErrorKind::PermissionDenied {
                return StoreError::transient(text);
            }
            let text = format!("{text}; all members and the tools need the same numeric user ID");
            StoreError { text, kind: Failure::Denied }
        })
    }

    /// Opens the directory for one request. For a put, `writing` is the object's name and size.
    async fn open(&self, writing: Option<(&str, usize)>) -> Result<Objects, StoreError> {
        let (this, writing) = (self.clone(), writing.map(|(name, bytes)| (name.to_owned(), bytes)));
        let opening = tokio::task::spawn_blocking(move || {
            let client = this.client()?;
            writing.map_or(Ok(()), |(name, bytes)| this.prepare(&name, bytes as u64))?;
            Ok(client)
        });
        let opened: io::Result<_> = opening.await.unwrap_or_else(|error| Err(error.into()));
        let shown = self.root.display().to_string();
        match opened {
            Ok(client) => {
                let client = Box::new(client.with_fsync(true).with_automatic_cleanup(true));
                let prefix = Default::default();
                Ok(Objects {
                    client,
                    prefix,
                    shown,
                    proxy: None,
                    overwrites: false,
                    is_directory: true,
                })
            }
            Err(error) => Err(StoreError {
                text: format!("directory {shown}: {error}"),
                kind: Failure::Lasting,
            }),
        }
    }

    fn client(&self) -> io::Result<LocalFileSystem> {
        // Only the last path component is created. If more is missing, a file system is probably
        // not mounted.
        if self.data_dir.is_some() {
            create_private(&self.root)?;
        }
        if !fs::metadata(&self.root)?.is_dir() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        LocalFileSystem::new_with_prefix(&self.root).map_err(io::Error::other)
    }

    fn prepare(&self, name: &str, bytes: u64) -> io::Result<()> {
        let device = |dir: &PathBuf| fs::metadata(dir).ok().map(|found| found.dev());
        if self.data_dir.as_ref().and_then(device) == device(&self.root)
            && free_bytes(&self.root).is_some_and(|free| free < FREE_BYTES_MIN + bytes)
        {
            return Err(io::Error::other(
                "it shares its disk with the member, and leaves the last GiB to it: free some space, or choose another disk",
            ));
        }
        // Create the object's top-level directory (one for each backup history) with mode 0700,
        // because the root may be accessible to all users.
        name.split_once('/').map_or(Ok(()), |(history, _)| create_private(&self.root.join(history)))
    }
}

/// Makes a directory that only its owner can read, unless it exists.
fn create_private(dir: &Path) -> io::Result<()> {
    if dir.try_exists()? {
        return Ok(());
    }
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => fs::File::open(dir.join(".."))?.sync_all(),
    }
}

/// Lists a folder. Unlike the library's listing, this tolerates unusual names and dangling or
/// circular symlinks.
fn read_folder(dir: &Path) -> io::Result<Listing> {
    let mut listing = Listing::default();
    let entries = match fs::read_dir(dir) {
        Err(error)
            if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
        {
            return Ok(listing);
        }
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let name = readable(&entry.file_name().to_string_lossy());
        // Skip the temporary files that the library creates during a put.
        if name.split_once('#').is_some_and(|(_, number)| number.parse::<u64>().is_ok()) {
            continue;
        }
        match fs::metadata(entry.path()).or_else(|_| entry.metadata()) {
            Ok(found) if found.is_dir() => listing.folders.push(name),
            Ok(found) => listing.objects.push((name, found.len())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(listing)
}

#[async_trait]
impl Store for Directory {
    async fn create(&self, name: &str, object: Bytes) -> Result<bool, StoreError> {
        let (this, name, bytes) = (self.clone(), name.to_owned(), object.len());
        let put = async move { this.open(Some((&name, bytes))).await?.create(&name, object).await };
        self.timed(bytes / SLOWEST_WRITE, put).await
    }

    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        let (this, name) = (self.clone(), name.to_owned());
        self.timed(0, async move { this.open(None).await?.get(&name).await }).await
    }

    async fn list(&self, folder: &str) -> Result<Listing, StoreError> {
        let (this, folder) = (self.clone(), folder.to_owned());
        self.timed(0, async move { this.listing(&folder).await }).await
    }

    async fn delete(&self, names: &[String]) -> Result<(), StoreError> {
        let (this, names, more_s) = (self.clone(), names.to_vec(), names.len() / SLOWEST_DELETE);
        self.timed(more_s, async move { this.open(None).await?.delete(&names).await }).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opening a FIFO hangs until it has a writer.
    #[tokio::test]
    async fn a_request_that_hangs_times_out() {
        let dir = tempfile::tempdir().unwrap();
        let fifo = dir.path().join("object");
        assert!(std::process::Command::new("mkfifo").arg(&fifo).status().unwrap().success());
        let timeout = Duration::from_millis(100);
        let read = Directory { timeout, ..Directory::new(dir.path(), None) }.get("object").await;
        tokio::task::spawn_blocking(|| fs::write(fifo, "")).await.unwrap().unwrap();
        assert!(read.unwrap_err().text.contains("no answer in 100ms"));
    }

    #[tokio::test]
    async fn other_users_cannot_read_a_history() {
        let dir = tempfile::tempdir().unwrap();
        let store = Directory::new(dir.path(), None);
        assert!(store.create("history/log/1", "secret".into()).await.unwrap());
        assert!(!store.create("history/log/1", "other".into()).await.unwrap());
        assert_eq!(fs::metadata(dir.path().join("history")).unwrap().mode() & 0o077, 0);
    }
}
