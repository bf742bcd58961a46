//! Runs a reader's store requests on a separate thread, so that downloads continue while the caller
//! replays.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_core::backup::layout::{HistoryId, Name};
use quorate_storage::offline::job::Job;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use super::Backup;
use crate::catalog::History;
use crate::error::BackupError;

/// The prefetch limits, in objects and in bytes. Small segments need many concurrent downloads to
/// hide the latency.
const AHEAD_OBJECTS: usize = 32;
const AHEAD_BYTES: u64 = 32 << 20;
const INTERRUPT_POLL: Duration = Duration::from_millis(50);

/// A warning from the download thread, which the caller prints while it waits.
type Notice = Arc<Mutex<Option<String>>>;

pub(super) struct Downloader {
    notice: Notice,
    runtime: Handle,
    /// The thread ends when this is dropped.
    _stop: oneshot::Sender<()>,
}

/// A request in flight. Dropping this value cancels the request.
pub(super) struct Pending<T> {
    result: mpsc::Receiver<Result<T, BackupError>>,
    task: AbortHandle,
    notice: Notice,
}

impl Downloader {
    pub fn new() -> Result<Self, BackupError> {
        let failed = |error| BackupError::Refused(format!("cannot start a thread: {error}"));
        let runtime = Builder::new_current_thread().enable_all().build().map_err(failed)?;
        let (handle, (stop, stopped)) = (runtime.handle().clone(), oneshot::channel::<()>());
        let thread = std::thread::Builder::new().name("download".to_owned());
        thread.spawn(move || runtime.block_on(stopped).ok()).map_err(failed)?;
        Ok(Downloader { notice: Notice::default(), runtime: handle, _stop: stop })
    }

    pub fn notifier(&self) -> impl Fn(String) + Send + Sync + use<> {
        let notice = self.notice.clone();
        move |text| *notice.lock() = Some(text)
    }

    pub fn start<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T, BackupError>> + Send + 'static,
    ) -> Pending<T> {
        let (sender, result) = mpsc::channel();
        let task = self.runtime.spawn(async move { drop(sender.send(request.await)) });
        Pending { result, task: task.abort_handle(), notice: self.notice.clone() }
    }
}

impl<T> Pending<T> {
    pub fn wait(self, job: &Job<'_>) -> Result<T, BackupError> {
        loop {
            job.check()?;
            if let Some(notice) = self.notice.lock().take() {
                job.progress.warn(notice);
            }
            match self.result.recv_timeout(INTERRUPT_POLL) {
                Ok(result) => return result,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => panic!("a download has panicked"),
            }
        }
    }
}

impl<T> Drop for Pending<T> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Backup {
    /// Downloads the objects with these names and sizes, prefetching them, and yields them in
    /// order.
    pub(super) fn download<'a>(
        &'a self,
        id: &'a HistoryId,
        names: impl Iterator<Item = (Name, u64)> + 'a,
        job: &'a Job<'_>,
    ) -> impl Iterator<Item = (Name, Result<Bytes, BackupError>)> + 'a {
        let (mut names, mut ahead, mut ahead_bytes) = (names.fuse(), VecDeque::new(), 0);
        std::iter::from_fn(move || {
            while ahead.len() < AHEAD_OBJECTS
                && ahead_bytes < AHEAD_BYTES
                && let Some((name, bytes)) = names.next()
            {
                let (store, id) = (self.store.clone(), id.clone());
                let request = async move { History { store: &*store, id: &id }.get(name).await };
                ahead.push_back((name, bytes, self.downloader.start(request)));
                ahead_bytes += bytes;
            }
            let (name, bytes, pending) = ahead.pop_front()?;
            ahead_bytes -= bytes;
            Some((name, pending.wait(job)))
        })
    }
}
