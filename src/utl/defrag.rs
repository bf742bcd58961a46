//! `defrag`: returns the free space in a data directory's engine to the file system.

use std::path::Path;

use engine_api::{Reclaim, Reclaimed};
use quorate_ctl::size;

use super::error::UtlError;
use quorate_storage::offline::backend::LockedEngine;
use quorate_storage::offline::job::Job;

/// Defragments the data directory `dir`, waiting for its lock if a member is using it. Returns the
/// message to print.
///
/// # Errors
/// `Refused`, with etcdutl's message.
pub fn defrag(dir: &Path, job: &Job<'_>) -> Result<String, UtlError> {
    reclaim(dir, job).map_err(|error| {
        UtlError::Refused(format!("Failed to defragment etcd data[{}] ({error})", dir.display()))
    })
}

fn reclaim(dir: &Path, job: &Job<'_>) -> Result<String, UtlError> {
    let place = LockedEngine::open(dir, job)?;
    let opened = &place.opened;
    if opened.engine.about().reclaim != Reclaim::Online {
        return Ok(format!(
            "finished defragmenting directory {}: engine {} has no space to give back",
            dir.display(),
            opened.name
        ));
    }
    let reclaimed = opened.engine.reclaim_alone().map_err(|error| opened.failed(error))?;
    let Reclaimed { before, after } = reclaimed;
    // The message starts as etcdutl's does, because scripts wait for that text.
    Ok(format!(
        "finished defragmenting directory {} (engine {}): {}, {} before",
        dir.display(),
        opened.name,
        size(after),
        size(before)
    ))
}
