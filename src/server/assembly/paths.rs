//! Detects that a member's directories have been moved, even while the member writes only to files
//! that are already open.

use std::sync::Arc;
use std::time::Duration;

use quorate_storage::disk::{DirectoryMoved, PinnedDisk};

use crate::runtime::spawn::blocking;

const EVERY: Duration = Duration::from_millis(500);

/// Polls the directories, and returns once one has moved. The member must then stop.
pub async fn watch_paths(disk: Arc<PinnedDisk>) -> DirectoryMoved {
    loop {
        tokio::time::sleep(EVERY).await;
        let disk = disk.clone();
        if let Ok(Err(moved)) = blocking(move || disk.check()).await {
            return moved;
        }
    }
}
