//! The `Disk` implementation for the real file system.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use engine_shared::free_space::FileSystem;
use engine_shared::{deferred_delete, write_back};
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, FcntlArg, fallocate, fcntl};
use nix::libc;
use nix::unistd::{Whence, lseek};
use parking_lot::Mutex;
use quorate_core::space::disk_space::Space;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use super::direct_io::DirectIo;
use super::{Disk, DiskFile, Location, LockKind, OpenMode, append_cached};

/// The file system of this machine.
#[derive(Clone, Copy, Default, Debug)]
pub struct OsDisk;

#[derive(Debug)]
struct OsFile {
    file: File,
    direct_io: Mutex<DirectIo>,
    has_tried_locks: AtomicBool,
}

impl OsFile {
    fn new(file: File) -> Self {
        OsFile { file, direct_io: Mutex::default(), has_tried_locks: AtomicBool::new(false) }
    }

    /// Sets a lock of [`LockKind::Range`], or releases it if `to` is `F_UNLCK`.
    fn set_range_lock(&self, to: libc::c_int) -> nix::Result<()> {
        // A length of 0 locks the entire file, however it grows. The casts are needed because
        // `l_type` and `l_whence` are narrower than the constants.
        let lock = libc::flock {
            l_type: to as libc::c_short,
            l_whence: libc::SEEK_SET as libc::c_short,
            l_start: 0,
            l_len: 0,
            l_pid: 0,
        };
        fcntl(&self.file, FcntlArg::F_OFD_SETLK(&lock)).map(drop)
    }
}

impl Drop for OsFile {
    /// Unlocks the file explicitly. Closing it is not enough, because a child process that was just
    /// forked shares the file until its exec. If unlocking fails, closing still releases the lock
    /// eventually.
    fn drop(&mut self) {
        if *self.has_tried_locks.get_mut() {
            self.set_range_lock(libc::F_UNLCK).ok();
            self.file.unlock().ok();
        }
    }
}

impl Disk for OsDisk {
    fn open(&self, path: &Path, how: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let mut options = File::options();
        options.read(true).mode(0o600);
        match how {
            OpenMode::Read => &mut options,
            OpenMode::Write => options.write(true),
            OpenMode::WriteOrCreate => options.write(true).create(true),
            OpenMode::Truncate => options.write(true).create(true).truncate(true),
        };
        Ok(Box::new(OsFile::new(options.open(path)?)))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        fs::exists(path)
    }

    fn locate(&self, path: &Path) -> io::Result<Option<Location>> {
        let found = match fs::metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            found => found?,
        };
        let mount =
            statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).map_or(0, |it| it.stx_mnt_id);
        Ok(Some(Location { device: found.dev(), inode: found.ino(), mount }))
    }

    fn space(&self, path: &Path) -> Option<Space> {
        let FileSystem { free_bytes, size_bytes, free_inodes, is_copy_on_write, .. } =
            FileSystem::of(path).ok()?;
        (size_bytes > 0).then_some(Space {
            free: free_bytes,
            size: size_bytes,
            inodes: free_inodes,
            is_copy_on_write,
        })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        // WAL segments and received databases are large, so their space is freed gradually.
        deferred_delete::remove(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }
}

/// Returns the start and end of the next data range (not a hole) at or after `at`, in a file of
/// `size` bytes.
pub fn data_from(file: &File, at: u64, size: u64) -> io::Result<Option<(u64, u64)>> {
    if at >= size {
        return Ok(None);
    }
    let from = i64::try_from(at).map_err(|_| io::ErrorKind::FileTooLarge)?;
    let begin = match lseek(file, from, Whence::SeekData) {
        // The data found lies beyond `size`, so the file has grown in the meantime.
        Ok(begin) if begin as u64 >= size => return Ok(None),
        Ok(begin) => begin,
        Err(Errno::ENXIO) => return Ok(None),
        // The file system cannot report holes, so the rest of the file counts as data.
        Err(Errno::EINVAL | Errno::EOPNOTSUPP) => return Ok(Some((at, size))),
        Err(errno) => return Err(errno.into()),
    };
    let end = lseek(file, begin, Whence::SeekHole)?;
    Ok(Some((begin as u64, (end as u64).min(size))))
}

impl DiskFile for OsFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.blocks() * 512)
    }

    fn fingerprint(&self) -> Option<u64> {
        // The creation time is included, because a copy that is unpacked in place of its original
        // often gets the same inode number.
        let created = statx(&self.file, "", AtFlags::EMPTY_PATH, StatxFlags::BTIME)
            .ok()
            .filter(|found| found.stx_mask & StatxFlags::BTIME.bits() != 0)
            .map(|found| found.stx_btime)
            .and_then(|time| Some(Duration::new(time.tv_sec.try_into().ok()?, time.tv_nsec)));
        let inode = self.file.metadata().ok()?.ino();
        Some(inode.rotate_left(32) ^ created.unwrap_or_default().as_nanos() as u64)
    }

    fn data_end(&self) -> io::Result<u64> {
        // Evict the cached pages first, because unwritten space counts as data while its zeros are
        // in the page cache.
        self.forget();
        let (size, mut end) = (self.size()?, 0);
        while let Some((_, next)) = data_from(&self.file, end, size)? {
            end = next;
        }
        Ok(end)
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        self.direct_io.lock().leave(&self.file)?;
        let mut done = 0;
        while done < buffer.len() {
            match self.file.read_at(&mut buffer[done..], at + done as u64) {
                Ok(0) => break,
                Ok(n) => done += n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.direct_io.lock().leave(&self.file)?;
        self.file.write_all_at(bytes, at)
    }

    fn append_at(&self, bytes: &[u8], at: u64, zeros: u64) -> io::Result<()> {
        let is_written = self.direct_io.lock().append(&self.file, bytes, at, zeros)?;
        if is_written { Ok(()) } else { append_cached(self, bytes, at, zeros) }
    }

    fn set_size(&self, bytes: u64) -> io::Result<()> {
        self.direct_io.lock().leave(&self.file)?;
        self.file.set_len(bytes)
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        let length = libc::off_t::try_from(bytes).map_err(|_| io::ErrorKind::InvalidInput)?;
        if length == 0 {
            return Ok(());
        }
        loop {
            match fallocate(&self.file, FallocateFlags::empty(), 0, length) {
                Ok(()) => return Ok(()),
                Err(Errno::EINTR) => {}
                Err(Errno::EOPNOTSUPP | Errno::ENOSYS) => {
                    return if self.size()? < bytes { self.set_size(bytes) } else { Ok(()) };
                }
                Err(errno) => return Err(errno.into()),
            }
        }
    }

    // A failed sync evicts the cached pages, so that the next start does not mistake data that is
    // only in the page cache for durable data.
    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data().inspect_err(|_| write_back::forget(&self.file))
    }

    fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all().inspect_err(|_| write_back::forget(&self.file))
    }

    fn forget(&self) {
        write_back::forget(&self.file);
    }

    fn try_lock(&self, kind: LockKind) -> io::Result<bool> {
        self.has_tried_locks.store(true, Ordering::Relaxed);
        match kind {
            LockKind::Whole => match self.file.try_lock() {
                Ok(()) => Ok(true),
                Err(TryLockError::WouldBlock) => Ok(false),
                Err(TryLockError::Error(error)) => Err(error),
            },
            LockKind::Range => match self.set_range_lock(libc::F_WRLCK) {
                Ok(()) => Ok(true),
                Err(Errno::EAGAIN | Errno::EACCES) => Ok(false),
                // The file system does not support OFD locks. etcd falls back to `flock` in the
                // same way.
                Err(Errno::EINVAL | Errno::ENOSYS) => self.try_lock(LockKind::Whole),
                Err(errno) => Err(errno.into()),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_ends_with_its_file_although_a_child_process_shares_it() {
        for kind in [LockKind::Range, LockKind::Whole] {
            let named = tempfile::NamedTempFile::new().unwrap();
            let is_free =
                || OsDisk.open(named.path(), OpenMode::Write).unwrap().try_lock(kind).unwrap();
            let owner = OsFile::new(named.reopen().unwrap());
            assert!(owner.try_lock(kind).unwrap());
            let _of_a_child = owner.file.try_clone().unwrap();
            assert!(!is_free());
            assert!(!is_free(), "a refused file has ended the lock of another");
            drop(owner);
            assert!(is_free(), "{kind:?}");
        }
    }
}
