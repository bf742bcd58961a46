//! `defrag`: gives the free space of a directory's engine back to the file system.

use std::path::Path;

use engine_api::{Reclaim, Reclaimed};
use quorate_ctl::size;

use super::error::UtlError;
use quorate_storage::offline::backend::LockedEngine;
use quorate_storage::offline::job::Job;

/// Gives space back in the data directory `dir`. Waits for a member that uses it. Returns the text
/// to print.
///
/// # Errors
/// `Refused`, in the words of etcdutl.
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
    // Begins with etcdutl's words: scripts wait for them.
    Ok(format!(
        "finished defragmenting directory {} (engine {}): {}, {} before",
        dir.display(),
        opened.name,
        size(after),
        size(before)
    ))
}
