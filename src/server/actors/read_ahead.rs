//! Brings the engine's files into the page cache after a start that has not read them.
//!
//! A start with a saved index reads few pages of the engine. Each of the first requests would then wait for the disk.

use std::path::PathBuf;

use crate::actors::spawn::blocking;
use crate::storage::page_cache::Unread;

/// Reads the files once. It goes in steps, so that a member that stops does not wait for the end.
pub async fn read_ahead(files: Vec<PathBuf>) {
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
