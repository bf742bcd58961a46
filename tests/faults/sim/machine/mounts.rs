//! The two directories that a simulated machine's data path can resolve to: its volume, and the
//! bare mount point.

use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_core::space::disk_space::Space;
use quorate_storage::disk::{Disk, DiskFile, Location, MemDisk, OpenMode, SharedDisk};

use super::{DATA_DIR, Machine, Tear, Volume, WAL_DIR};

#[derive(Default)]
pub struct Mounts {
    /// Whether the path leads to the bare mount point.
    pub is_bare: bool,
    /// In a container, both directories look like a volume.
    pub in_container: bool,
    /// The directory that the path does not lead to.
    pub hidden: Volume,
    /// Whether the path has changed under the present process.
    pub has_moved: bool,
    paths: Arc<Paths>,
}

impl Mounts {
    fn location(&self) -> Location {
        let device = u64::from(self.in_container || !self.is_bare);
        Location { device, mount: device, inode: 1 + u64::from(self.is_bare) }
    }
}

impl Machine {
    /// Mounts or unmounts the volume. A process keeps its open files.
    pub fn toggle_mount(&mut self) {
        self.mounts.has_moved = !self.is_idle();
        let mounts = &mut self.mounts;
        std::mem::swap(&mut self.disk, &mut mounts.hidden.disk);
        std::mem::swap(&mut self.engines, &mut mounts.hidden.engines);
        mounts.is_bare = !mounts.is_bare;
        *mounts.paths.mounted.lock() = (self.disk.clone(), mounts.location());
    }

    /// The file system of a new process.
    pub(super) fn new_paths(&mut self) -> SharedDisk {
        let mounted = Mutex::new((self.disk.clone(), self.mounts.location()));
        self.mounts.paths = Arc::new(Paths { mounted, tear: self.tear.clone() });
        self.mounts.paths.clone()
    }
}

/// Resolves each path on the disk that is mounted at that moment.
#[derive(Default, Debug)]
struct Paths {
    mounted: Mutex<(MemDisk, Location)>,
    tear: Tear,
}

impl Paths {
    fn disk(&self) -> MemDisk {
        self.mounted.lock().0.clone()
    }
}

impl Disk for Paths {
    fn space(&self, path: &Path) -> Option<Space> {
        self.disk().space(path)
    }

    fn locate(&self, path: &Path) -> io::Result<Option<Location>> {
        if !path.starts_with(DATA_DIR) {
            return Ok(Some(Location::default()));
        }
        let exists = path == Path::new(DATA_DIR) || self.exists(path)?;
        Ok(exists.then(|| self.mounted.lock().1))
    }

    fn open(&self, path: &Path, how: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let file = self.disk().open(path, how)?;
        Ok(if path.starts_with(WAL_DIR) { self.tear.watch(self.disk(), file) } else { file })
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.disk().create_dir_all(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk().list(dir)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.disk().exists(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk().rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.disk().remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.disk().remove_dir_all(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk().sync_dir(dir)
    }
}
