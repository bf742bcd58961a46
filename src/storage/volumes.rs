//! The file systems that hold a member's engine and its WAL. Either may be apart from the data
//! directory, through `--wal-dir`, a mount or a symlink.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use engine_built_in::Home;
use engine_shared::replace::{dir_of, follow_links};
use quorate_core::space::disk_space::Space;

use crate::FileError;
use crate::commit_claim::CommitClaim;
use crate::disk::{SharedDisk, space_for};
use crate::index_file::IndexFile;
use crate::reserve_file::ReserveFile;
use crate::wal::Wal;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Volume {
    /// The file system of the engine's files.
    Data,
    Wal,
}

#[derive(Clone, Debug)]
pub struct Volumes {
    disk: SharedDisk,
    member_dir: PathBuf,
    /// A directory on each file system. `wal` is `None` if it is on that of `data`.
    data: PathBuf,
    wal: Option<PathBuf>,
    index_file: Option<IndexFile>,
    commit_claim: Arc<CommitClaim>,
}

impl Volumes {
    /// `home` is `None` for an engine without files. No directory has to exist yet.
    pub fn new(disk: SharedDisk, data_dir: &Path, wal_dir: &Path, home: Option<&Home>) -> Self {
        let member_dir = data_dir.join("member");
        let engine_dir = home.map(|home| match home.file {
            Some(_) => dir_of(&follow_links(&home.path()).unwrap_or_else(|_| home.path())).into(),
            None => home.dir.clone(),
        });
        let is_apart = |a: &Path, b: &Path| {
            let device = |dir: &Path| Some(disk.locate(dir).ok()??.device);
            device(a).zip(device(b)).is_some_and(|(a, b)| a != b)
        };
        // A snapshot replaces the engine's directory, so `member` is the steadier place.
        let data =
            engine_dir.filter(|dir| is_apart(dir, &member_dir)).unwrap_or(member_dir.clone());
        let wal = is_apart(wal_dir, &data).then(|| wal_dir.to_owned());
        let wal = wal.map(|dir| if is_apart(&dir, &member_dir) { dir } else { member_dir.clone() });
        let own_home = home.filter(|home| home.file.is_none());
        let index_file = own_home.map(|home| IndexFile::beside(disk.clone(), &home.dir));
        Volumes { disk, member_dir, data, wal, index_file, commit_claim: Arc::default() }
    }

    /// Returns `Data`, and also `Wal` if that is another file system.
    pub fn distinct(&self) -> impl Iterator<Item = Volume> + use<> {
        [Volume::Data].into_iter().chain(self.wal.is_some().then_some(Volume::Wal))
    }

    /// Returns a directory on this file system.
    pub fn dir(&self, volume: Volume) -> &Path {
        self.wal.as_ref().filter(|_| volume == Volume::Wal).unwrap_or(&self.data)
    }

    pub fn space(&self, volume: Volume) -> Option<Space> {
        space_for(&*self.disk, self.dir(volume))
    }

    /// Makes a file system that copies on write show what has been written to it, and freed.
    pub fn settle(&self, volume: Volume) {
        engine_shared::free_space::show_freed_blocks_at(self.dir(volume));
    }

    /// The claim of engine commits on the file system of the data. All clones share it.
    pub fn commit_claim(&self) -> &Arc<CommitClaim> {
        &self.commit_claim
    }

    /// Makes `wal` leave the space that commits have claimed, if it is on their file system.
    pub fn protect_commits_from(&self, wal: &mut Wal) {
        if self.wal.is_none() {
            wal.respect(self.commit_claim.clone());
        }
    }

    pub fn reserve_file(&self, volume: Volume) -> ReserveFile {
        let dir = self.dir(volume);
        // etcd ignores files with this ending in its own directories.
        let name = if dir == self.member_dir { "reserve" } else { "reserve.tmp" };
        ReserveFile::new(self.disk.clone(), dir.join(name))
    }

    pub fn index_file(&self) -> Option<&IndexFile> {
        self.index_file.as_ref()
    }

    /// Writes and syncs a block on each file system, which blocks for as long as one of them hangs.
    ///
    /// # Errors
    /// If a write fails for another reason than a full disk.
    pub fn probe(&self) -> Result<(), FileError> {
        let write = |dir: &Path| -> io::Result<()> {
            let mut file = tempfile::tempfile_in(dir)?;
            file.write_all(&[1; 4096])?;
            file.sync_all()
        };
        self.distinct().map(|volume| self.dir(volume)).try_for_each(|dir| {
            let written = write(dir).map_err(FileError::at("write a file in", dir));
            written.or_else(|error| if error.is_full() { Ok(()) } else { Err(error) })
        })
    }
}
