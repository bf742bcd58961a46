//! Notices that a member's directories have moved, also while it only writes to open files.

use std::sync::Arc;
use std::time::Duration;

use quorate_storage::disk::{DirectoryMoved, PinnedDisk};

use crate::runtime::spawn::blocking;

const EVERY: Duration = Duration::from_millis(500);

/// Returns when the member has to stop.
pub async fn watch_paths(disk: Arc<PinnedDisk>) -> DirectoryMoved {
    loop {
        tokio::time::sleep(EVERY).await;
        let disk = disk.clone();
        if let Ok(Err(moved)) = blocking(move || disk.check()).await {
            return moved;
        }
    }
}
