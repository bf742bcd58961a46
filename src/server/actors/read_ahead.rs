//! Brings the engine's files into the page cache at a start that has not read them.
//!
//! A start with a saved index reads few pages of the engine. Each of the first requests would then wait for the disk, and
//! slow the reading ahead down. So the start waits a while for it, and the rest is read while the member serves.

use std::path::PathBuf;
use std::time::Duration;

use crate::actors::spawn::{blocking, task};
use crate::storage::page_cache::Unread;

/// About what a key costs a start without the saved index, on a quick disk. A longer wait would undo the index's gain.
const WAIT_FOR_A_KEY: Duration = Duration::from_nanos(500);

/// The longest wait. Meanwhile, the cluster lacks this member.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Begins to read the files of an engine with so many keys. Returns when they are read, or when the start has waited enough.
pub async fn read_ahead(files: Vec<PathBuf>, keys: usize) {
    let reading = task(read(files));
    if tokio::time::timeout(patience(keys), reading).await.is_err() {
        tracing::info!("still reading the engine ahead; first reads may wait for the disk");
    }
}

fn patience(keys: usize) -> Duration {
    (WAIT_FOR_A_KEY * u32::try_from(keys).unwrap_or(u32::MAX)).min(WAIT_MAX)
}

/// Reads the files once. It goes in steps, so that a member that stops does not wait for the end.
async fn read(files: Vec<PathBuf>) {
    let (mut unread, mut bytes) = (Unread::new(files), 0);
    while !unread.is_empty() {
        match blocking(move || unread.step().map(|read| (read, unread))).await {
            Ok(Ok((read, rest))) => (bytes, unread) = (bytes + read, rest),
            // Requests read for themselves what they need.
            Ok(Err(error)) => return tracing::warn!(%error, "stopped reading the engine ahead"),
            // The member is stopping.
            Err(_) => return,
        }
    }
    tracing::debug!(bytes, "read the engine ahead");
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

    /// Two files of a disk that hangs: their reader waits until [`release`].
    fn hanging(dir: &Path) -> Vec<PathBuf> {
        let paths = ["first", "second"].map(|name| dir.join(name));
        paths.iter().for_each(|path| nix::unistd::mkfifo(path, Mode::S_IRWXU).unwrap());
        paths.into()
    }

    /// Waits for the reader of this file, and lets it go on.
    async fn release(path: &Path) {
        let open = || File::options().write(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(path);
        for _ in 0..30_000 {
            if open().is_ok() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        panic!("nobody reads {}", path.display());
    }

    #[test]
    fn the_wait_grows_with_the_keys_up_to_a_limit() {
        let waits = [0, 1_000_000, 10_000_000, usize::MAX].map(|keys| patience(keys).as_millis());
        assert_eq!(waits, [0, 500, 5000, 5000]);
    }

    #[test]
    fn a_start_waits_until_the_last_file_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let files = hanging(dir.path());
        actix::System::new().block_on(async {
            let mut start = Box::pin(read_ahead(files.clone(), usize::MAX));
            let mut has_waited = true;
            for file in &files {
                has_waited = has_waited && (&mut start).now_or_never().is_none();
                release(file).await;
            }
            assert!(has_waited);
            // The reading holds this clock still. It then jumps to the end of the wait only if the start goes on waiting.
            tokio::time::pause();
            let began = tokio::time::Instant::now();
            start.await;
            assert_eq!(began.elapsed(), Duration::ZERO);
        });
    }

    #[test]
    fn after_the_wait_the_rest_is_read_in_the_background() {
        let dir = tempfile::tempdir().unwrap();
        let files = hanging(dir.path());
        actix::System::new().block_on(async {
            let start = read_ahead(files.clone(), 1000);
            let has_ended = tokio::time::timeout(Duration::from_secs(30), start).await.is_ok();
            for file in &files {
                release(file).await;
            }
            assert!(has_ended, "the start waits for a disk that hangs");
        });
    }
}
