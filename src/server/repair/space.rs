//! Ensures that the disk has space for a repair, if necessary by deleting the files that an earlier
//! repair set aside.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use quorate_core::repair::policy::{Need, repair_bytes};
use quorate_core::snap::parse_db_name;
use quorate_core::space::copy_size::copy_bytes;
use quorate_storage::repair::{DAMAGED, DamagedDir, ReplaceError};
use quorate_storage::snap_dir::SnapDir;
use quorate_storage::{FileError, wal};

use super::{Refusal, Repair, on_disk};

impl Repair {
    /// Ensures that there is space for a copy of `live_bytes`. Call this only once a donor has
    /// offered a copy.
    pub(super) async fn check_space(&self, need: Need, live_bytes: u64) -> Result<(), Refusal> {
        let installer = self.deps.installer.clone();
        let received = move || installer.remove_unfinished().and(installer.received_engines());
        let received = on_disk(received).await.map_err(ReplaceError::from)?;
        let (free_bytes, segment_bytes) = (self.deps.free_bytes, self.deps.wal.segment_end());
        let needed = move |live_bytes| repair_bytes(need, live_bytes, segment_bytes);
        self.with_dir(move |dir| make_room(dir, live_bytes, &needed, &received, &free_bytes)).await
    }
}

/// Frees space for the repair. Nothing is deleted unless the repair would fit afterwards. The
/// `received` engines of an interrupted repair go last, and only if they must.
fn make_room(
    dir: &DamagedDir,
    live_bytes: u64,
    repair_bytes: &dyn Fn(u64) -> u64,
    received: &[PathBuf],
    free_bytes: &dyn Fn(&Path) -> Option<u64>,
) -> Result<(), Refusal> {
    let snap_dir = dir.snapshots.dir();
    // Opening the directory creates it, and removes any partial copy that a crash has left.
    SnapDir::open(dir.disk.clone(), snap_dir).map_err(ReplaceError::from)?;

    let mut to_delete = Vec::new();
    // The WAL may be on another disk.
    for (place, live_bytes) in [(snap_dir, live_bytes), (&*dir.wal_dir, 0)] {
        let Some(mut free) = free_bytes(place) else { continue };
        // The copy left by an interrupted repair is deleted once the new copy has arrived, before
        // anything else is written.
        let released = if device(place) == device(snap_dir) { received_bytes(snap_dir) } else { 0 };
        let needed = repair_bytes(live_bytes).saturating_sub(released).max(copy_bytes(live_bytes));
        // This repair replaces the superseded files anyway, so they also make room for an engine
        // that pads its rows more than the donor's.
        let superseded = superseded(dir).into_iter().map(|path| (path, needed + live_bytes));
        for (path, wanted) in superseded.chain(received.iter().map(|path| (path.clone(), needed))) {
            if free < wanted && device(&path) == device(place) {
                free += used_bytes(&path);
                if !to_delete.contains(&path) {
                    to_delete.push(path);
                }
            }
        }
        if free < needed {
            return Err(Refusal::NoSpace { dir: place.to_owned(), needed, free });
        }
    }
    for path in to_delete {
        let bytes = used_bytes(&path);
        let removed = dir.disk.remove_dir_all(&path).map_err(FileError::at("remove", &path));
        removed.map_err(ReplaceError::from)?;
        tracing::warn!(
            path = %path.display(),
            bytes,
            "deleted the damaged files of an earlier repair to make room"
        );
    }
    Ok(())
}

/// Returns the set-aside directories whose engine or WAL has been superseded by a newer one. After
/// an interrupted repair, the set-aside files are the newest that the member has, so they are
/// excluded.
fn superseded(dir: &DamagedDir) -> Vec<PathBuf> {
    let mut kept = dir.kept();
    kept.retain(|path| match path.ends_with(DAMAGED) {
        true => dir.home.as_ref().is_none_or(|home| home.path().exists()),
        false => wal::has_log(&*dir.disk, &dir.wal_dir).unwrap_or(false),
    });
    kept
}

/// The disk space of the received databases in `dir`.
fn received_bytes(dir: &Path) -> u64 {
    entries(dir)
        .filter(|entry| entry.file_name().to_str().and_then(parse_db_name).is_some())
        .map(|entry| used_bytes(&entry.path()))
        .sum()
}

/// The disk space of the files at or below `path`, as far as they can be examined.
fn used_bytes(path: &Path) -> u64 {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => entries(path).map(|entry| used_bytes(&entry.path())).sum(),
        Ok(found) => found.blocks() * 512,
        Err(_) => 0,
    }
}

fn entries(dir: &Path) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

fn device(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().map(|found| found.dev())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use engine_built_in::Home;
    use quorate_storage::disk::{OsDisk, SharedDisk};

    use super::*;

    const ENGINE: &str = "engine/data";
    const WAL: &str = "wal/0000000000000000-0000000000000000.wal";
    const OLD_ENGINE: &str = "damaged/engine/data";
    const OLD_WAL: &str = "wal/damaged.tmp/0000000000000000-0000000000000000.wal";
    const COPY: &str = "snap/0000000000000009.snap.db";

    /// Runs `make_room` on a disk that is short of space by the size of `lacking` files. Returns
    /// whether the repair fits, and which of the `files` were deleted.
    fn outcome(files: &[&'static str], lacking: u64) -> (bool, Vec<&'static str>) {
        let data_dir = tempfile::tempdir().unwrap();
        let member = data_dir.path().join("member");
        for path in files.iter().map(|file| member.join(file)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, [1; 16 << 10]).unwrap();
        }
        let disk: SharedDisk = Arc::new(OsDisk);
        let dir = DamagedDir {
            data_dir: data_dir.path().into(),
            wal_dir: member.join("wal"),
            snapshots: SnapDir::at(disk.clone(), &member.join("snap")),
            home: Some(Home::own(member.join("engine"))),
            disk,
        };
        let needed = |live_bytes| repair_bytes(Need::Barrier, live_bytes, 1 << 20);
        let free = needed(1000) + 1000 - lacking * used_bytes(&member.join(files[0]));
        let result = make_room(&dir, 1000, &needed, &[], &|_| Some(free));
        assert!(matches!(result, Ok(()) | Err(Refusal::NoSpace { .. })), "{result:?}");
        (result.is_ok(), files.iter().copied().filter(|file| !member.join(file).exists()).collect())
    }

    #[test]
    fn earlier_files_are_deleted_only_if_that_is_needed_and_enough() {
        let files = [ENGINE, WAL, OLD_ENGINE, OLD_WAL];
        assert_eq!(outcome(&files, 0), (true, vec![]));
        assert_eq!(outcome(&files, 1), (true, vec![OLD_ENGINE]));
        assert_eq!(outcome(&files, 2), (true, vec![OLD_ENGINE, OLD_WAL]));
        assert_eq!(outcome(&files, 3), (false, vec![]));
    }

    #[test]
    fn an_interrupted_repair_keeps_its_files_and_needs_no_more_room() {
        let files = [OLD_ENGINE, OLD_WAL, COPY];
        assert_eq!(outcome(&files, 1), (true, vec![]));
        assert_eq!(outcome(&files, 2), (false, vec![]));
    }
}
