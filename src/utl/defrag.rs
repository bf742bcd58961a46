//! `defrag`: returns the free space in a data directory's engine to the file system.

use std::path::Path;
use std::sync::Arc;

use engine_api::{EngineExt, Reclaim, Reclaimed};
use engine_shared::free_space::FileSystem;
use quorate_flags::number::size;

use super::error::UtlError;
use quorate_storage::defrag;
use quorate_storage::disk::OsDisk;
use quorate_storage::offline::backend::{LockedEngine, engine_of};
use quorate_storage::offline::error::OfflineError;
use quorate_storage::offline::job::Job;
use quorate_storage::volumes::{Volume, Volumes};

/// With less free space, the reserve file gives way to the steps of a shrink.
const STEPS_BYTES: u64 = 16 << 20;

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
    let failed = |error| opened.failed(error);
    let engine = &*opened.engine;
    let disk = || FileSystem::of(&opened.dir).ok();
    // Returns `None` if an engine that can shrink in place has no room for the copy.
    let copy = || {
        let room = disk().filter(|disk| disk.size_bytes > 0).map(|disk| disk.free_bytes);
        let can_shrink = engine.in_place().is_some();
        if can_shrink && !defrag::estimate(engine, engine.space()?.size)?.copy_fits(room) {
            return Ok(None);
        }
        match engine.reclaim_alone() {
            // The estimate was too low.
            Err(error) if can_shrink && defrag::lacks_room(&error) => Ok(None),
            copied => copied.map(Some),
        }
    };
    let sizes = |Reclaimed { before, after }| format!("{}, {} before", size(after), size(before));
    let done = match copy().map_err(failed)? {
        Some(copied) => sizes(copied),
        None => {
            if disk().is_some_and(|it| it.is_copy_on_write || it.free_bytes < STEPS_BYTES) {
                free_reserve(dir)?;
            }
            let shrunk = engine.shrink(true).map_err(failed)?;
            if engine.in_place().is_some_and(|it| it.erases) {
                format!("{}, in place", sizes(shrunk))
            } else if let Some(Reclaimed { after, .. }) = copy().map_err(failed)? {
                sizes(Reclaimed { after, ..shrunk })
            } else {
                return Err(UtlError::Refused(format!(
                    "{}: {}",
                    sizes(shrunk),
                    defrag::NOT_ERASED
                )));
            }
        }
    };
    // The message starts as etcdutl's does, because scripts wait for that text.
    Ok(format!(
        "finished defragmenting directory {} (engine {}): {done}",
        dir.display(),
        opened.name
    ))
}

/// Removes the reserve file on the engine's disk. The member makes it again once there is room.
fn free_reserve(dir: &Path) -> Result<(), OfflineError> {
    let home = engine_of(dir)?.home(dir);
    let volumes = Volumes::new(Arc::new(OsDisk), dir, &dir.join("member/wal"), home.as_ref());
    Ok(volumes.reserve_file(Volume::Data).remove()?)
}
