//! `defrag`: returns the free space in a data directory's engine to the file system.

use std::path::Path;
use std::sync::Arc;

use engine_api::{InPlace, Reclaim, Reclaimed};
use engine_shared::free_space::FileSystem;
use quorate_ctl::size;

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
    let (engine, disk) = (&*opened.engine, FileSystem::of(&opened.dir).ok());
    let room = disk.filter(|disk| disk.size_bytes > 0).map(|disk| disk.free_bytes);
    let estimate = engine.size().and_then(|size| defrag::estimate(engine, size)).map_err(failed)?;
    let shrink = |InPlace { erases, .. }| {
        if disk.is_some_and(|it| it.is_copy_on_write || it.free_bytes < STEPS_BYTES) {
            free_reserve(dir)?;
        }
        let rest = if erases { String::new() } else { format!("; {}", defrag::NOT_ERASED) };
        Ok::<_, OfflineError>((engine.shrink(true), format!(", in place{rest}")))
    };
    let (reclaimed, note) = match engine.in_place() {
        Some(in_place) if !estimate.copy_fits(room) => shrink(in_place)?,
        in_place => match (engine.reclaim_alone(), in_place) {
            // The estimate was too low.
            (Err(error), Some(in_place)) if defrag::lacks_room(&error) => shrink(in_place)?,
            (copied, _) => (copied, String::new()),
        },
    };
    let Reclaimed { before, after } = reclaimed.map_err(failed)?;
    // The message starts as etcdutl's does, because scripts wait for that text.
    Ok(format!(
        "finished defragmenting directory {} (engine {}): {}, {} before{note}",
        dir.display(),
        opened.name,
        size(after),
        size(before)
    ))
}

/// Removes the reserve file on the engine's disk. The member makes it again once there is room.
fn free_reserve(dir: &Path) -> Result<(), OfflineError> {
    let home = engine_of(dir)?.home(dir);
    let volumes = Volumes::new(Arc::new(OsDisk), dir, &dir.join("member/wal"), home.as_ref());
    Ok(volumes.reserve_file(Volume::Data).remove()?)
}
