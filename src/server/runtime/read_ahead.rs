//! Warms the page cache with the engine's files, if startup has not read them.
//!
//! With a saved index, startup reads little of the engine. The first requests would then each wait
//! for the disk, and slow down the read-ahead. So a sole voter waits a limited time for it, and
//! reads the rest while serving. Any other member starts at once, since its cluster may need its
//! vote.
//!
//! The wait comes before raft starts, because a leader's leases would expire while no client can
//! reach it. Files are read sequentially: a row scan would wait for the disk on each page. At most
//! half of the available memory is filled, or large files would evict their own first pages.

use std::path::PathBuf;
use std::time::Duration;

use quorate_storage::page_cache::ReadAheadQueue;

use crate::runtime::spawn::{blocking, task};

/// The approximate startup time per key without a saved index, on a fast disk. Waiting longer would
/// cancel the benefit of the saved index.
const WAIT_FOR_A_KEY: Duration = Duration::from_nanos(500);

/// The longest wait. Meanwhile, no client is served.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Starts reading the files of an engine with `keys` keys, given `memory` available bytes. For a
/// sole voter, it returns when they are read or the wait times out. Otherwise it returns at once.
pub async fn read_ahead(files: Vec<PathBuf>, keys: usize, memory: u64, is_sole_voter: bool) {
    // Fill only half of the memory. The rest is for the heap, which grows once the member serves,
    // and for the cached pages of other processes.
    let reading = task(read(files, memory / 2));
    if is_sole_voter && tokio::time::timeout(patience(keys), reading).await.is_err() {
        tracing::info!("still reading the engine ahead; first reads may wait for the disk");
    }
}

fn patience(keys: usize) -> Duration {
    (WAIT_FOR_A_KEY * u32::try_from(keys).unwrap_or(u32::MAX)).min(WAIT_MAX)
}

/// Reads the files once, in steps, so that a shutdown need not wait for the end.
async fn read(files: Vec<PathBuf>, bytes_max: u64) {
    let (mut unread, mut bytes) = (ReadAheadQueue::new(files, bytes_max), 0);
    while !unread.is_empty() {
        match blocking(move || unread.step().map(|read| (read, unread))).await {
            Ok(Ok((read, rest))) => (bytes, unread) = (bytes + read, rest),
            // Not fatal: requests read what they need on demand.
            Ok(Err(error)) => return tracing::warn!(%error, "stopped reading the engine ahead"),
            // The member is stopping.
            Err(_) => return,
        }
    }
    if bytes >= bytes_max {
        tracing::info!(
            bytes,
            "read-ahead stopped at its memory limit; first reads may wait for the disk"
        );
    }
    tracing::debug!(bytes, "limit-bytes" = bytes_max, "read the engine ahead");
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::OpenOptionsExt;
    use std::path::Path;

    use futures_util::FutureExt;
    use nix::fcntl::OFlag;
    use nix::sys::stat::Mode;

    use super::*;

    /// Simulates two files on a hung disk: reading one blocks until [`release`].
    fn hanging(dir: &Path) -> Vec<PathBuf> {
        let paths = ["first", "second"].map(|name| dir.join(name));
        paths.iter().for_each(|path| nix::unistd::mkfifo(path, Mode::S_IRWXU).unwrap());
        paths.into()
    }

    /// Waits until this file has a reader, and unblocks it.
    async fn release(path: &Path) {
        let open = || File::options().write(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(path);
        let started = std::time::Instant::now();
        while open().is_err() {
            assert!(started.elapsed() < launcher::TIMEOUT, "nobody reads {}", path.display());
            // An asynchronous sleep would not end while the clock is paused and a read blocks.
            std::thread::sleep(Duration::from_millis(1));
            tokio::task::yield_now().await;
        }
    }

    #[test]
    fn the_wait_grows_with_the_keys_up_to_a_limit() {
        let waits = [0, 1_000_000, 10_000_000, usize::MAX].map(|keys| patience(keys).as_millis());
        assert_eq!(waits, [0, 500, 5000, 5000]);
    }

    #[test]
    fn a_sole_voter_waits_until_the_last_file_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let files = hanging(dir.path());
        actix::System::new().block_on(async {
            // The paused clock does not advance during the blocking reads. It jumps to the timeout
            // only if `read_ahead` keeps waiting afterwards.
            tokio::time::pause();
            let began = tokio::time::Instant::now();
            let mut start = Box::pin(read_ahead(files.clone(), usize::MAX, u64::MAX, true));
            let mut has_waited = true;
            for file in &files {
                has_waited = has_waited && (&mut start).now_or_never().is_none();
                release(file).await;
            }
            assert!(has_waited);
            start.await;
            assert_eq!(began.elapsed(), Duration::ZERO);
        });
    }

    #[test]
    fn beside_other_voters_all_is_read_in_the_background() {
        let dir = tempfile::tempdir().unwrap();
        let files = hanging(dir.path());
        actix::System::new().block_on(async {
            let start = read_ahead(files.clone(), usize::MAX, u64::MAX, false).now_or_never();
            for file in &files {
                release(file).await;
            }
            assert!(start.is_some(), "the cluster waits for this member");
        });
    }

    #[test]
    fn after_the_wait_the_rest_is_read_in_the_background() {
        let dir = tempfile::tempdir().unwrap();
        let files = hanging(dir.path());
        actix::System::new().block_on(async {
            let start = read_ahead(files.clone(), 1000, u64::MAX, true);
            let has_ended = tokio::time::timeout(launcher::TIMEOUT, start).await.is_ok();
            for file in &files {
                release(file).await;
            }
            assert!(has_ended, "the start waits for a disk that hangs");
        });
    }
}
