//! Frees the space of a deleted file gradually.
//!
//! When the last handle of an unlinked file is closed, the file system frees all its blocks in one
//! journal transaction. Every fsync of any file waits for that transaction, especially on ext4 with
//! discards. The wait stalls the WAL, and so every write of the member. To avoid this, the file is
//! truncated piece by piece before it is closed.
//!
//! A WAL purge deletes several files at once. One thread per process truncates them in turn, so a
//! sync waits for one piece, not for one piece per file.
//!
//! A piece is 1 MiB, plus 1 MiB for every two queued files. Files are closed without truncation if
//! more than 100 are queued, or if the queued files occupy more space than was free on their disk
//! when they were deleted.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::ops::Deref;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::free_space::FileSystem;

/// The smallest piece to truncate at a time. Truncating this much blocks the syncs of other files
/// for less than a millisecond.
const PIECE_BYTES: u64 = 1 << 20;

/// The piece size grows by [`PIECE_BYTES`] for every this many queued files. On a busy disk, each
/// truncation waits behind large writes, so pieces of a fixed size would free space more slowly
/// than the WAL uses it.
const WAITING_PER_PIECE: usize = 2;

/// The maximum number of queued files. Each holds a file descriptor.
const FILES_MAX: usize = 100;

/// How long to wait for the file's other handles to close, since this process may be about to close
/// them.
const OTHERS_END_WITHIN: Duration = Duration::from_secs(1);

static REMOVED: Queue = Queue::new(free_bytes);

/// A file handle that must be the last one to be closed in this process.
///
/// If the file has been unlinked by the time this handle is dropped, a background thread truncates
/// the file gradually, unless another process still has it open.
#[derive(Debug)]
pub struct DeferredDelete(Option<File>);

impl DeferredDelete {
    /// Wraps `file`, which must be open for writing.
    pub fn new(file: File) -> Self {
        DeferredDelete(Some(file))
    }
}

impl Deref for DeferredDelete {
    type Target = File;

    fn deref(&self) -> &File {
        self.0.as_ref().expect("it is there until the end")
    }
}

impl Drop for DeferredDelete {
    fn drop(&mut self) {
        let Some(file) = self.0.take() else { return };
        if is_removed(&file) {
            REMOVED.free(file);
        }
    }
}

/// Unlinks a file, and frees its space gradually.
pub fn remove(path: &Path) -> io::Result<()> {
    let _last = File::options().write(true).open(path).map(DeferredDelete::new);
    fs::remove_file(path)
}

/// Whether the file is unlinked, and large enough to be freed in pieces.
fn is_removed(file: &File) -> bool {
    file.metadata().is_ok_and(|of| of.nlink() == 0 && of.blocks() * 512 > PIECE_BYTES)
}

/// The space available to this process on the file's disk.
fn free_bytes(file: &File) -> u64 {
    rustix::fs::fstatfs(file).map_or(0, |found| FileSystem::from(found).free_bytes)
}

/// A file that is queued for truncation.
struct UnlinkedFile {
    file: File,
    bytes: u64,
    /// The free space on the file's disk when the file was queued.
    free_bytes: u64,
    /// When to stop waiting for the file's other handles to close.
    deadline: Instant,
}

/// The files that are to be freed, oldest first.
struct Queue {
    /// The queued files, or `None` while no background thread is running.
    waiting: Mutex<Option<VecDeque<UnlinkedFile>>>,
    free_bytes: fn(&File) -> u64,
}

impl Queue {
    const fn new(free_bytes: fn(&File) -> u64) -> Self {
        Queue { waiting: Mutex::new(None), free_bytes }
    }

    fn free(&'static self, file: File) {
        // Sleep as long as the truncation took, so that the file system's journal is free for other
        // writers at least half of the time.
        let work = || self.work(|took| thread::sleep(took.max(Duration::from_millis(1))));
        if self.push(file) && thread::Builder::new().name("freeing".into()).spawn(work).is_err() {
            // Without a thread, close the files and let the kernel free them at once, as it does at
            // exit.
            while self.pop().is_some() {}
        }
    }

    /// Queues a file. Returns whether the caller has to start the background thread.
    fn push(&self, file: File) -> bool {
        let removed = UnlinkedFile {
            bytes: file.metadata().map_or(0, |of| of.len()),
            free_bytes: (self.free_bytes)(&file),
            deadline: Instant::now() + OTHERS_END_WITHIN,
            file,
        };
        let mut waiting = self.waiting.lock();
        let is_idle = waiting.is_none();
        waiting.get_or_insert_default().push_back(removed);
        is_idle
    }

    /// Removes and returns the oldest file. If the result is `None`, the background thread must
    /// exit.
    fn pop(&self) -> Option<UnlinkedFile> {
        let mut waiting = self.waiting.lock();
        waiting.take_if(|files| files.is_empty());
        waiting.as_mut()?.pop_front()
    }

    /// Returns a file that must be freed at once, because the queue is too long or occupies more
    /// space than the file's disk has free. A full disk stops the member, which is worse than a
    /// slow sync.
    fn pop_urgent(&self) -> Option<UnlinkedFile> {
        let mut waiting = self.waiting.lock();
        let files = waiting.as_mut()?;
        let are_many = files.len() > FILES_MAX;
        let held: u64 = files.iter().map(|removed| removed.bytes).sum();
        files.remove(files.iter().rposition(|removed| are_many || held > removed.free_bytes)?)
    }

    fn piece_bytes(&self) -> u64 {
        let files = self.waiting.lock().as_ref().map_or(0, VecDeque::len);
        PIECE_BYTES * (1 + files / WAITING_PER_PIECE) as u64
    }

    /// Truncates files until the queue is empty. Calls `pause` after each piece, with the time that
    /// it took.
    fn work(&self, mut pause: impl FnMut(Duration)) {
        while let Some(UnlinkedFile { file, mut bytes, deadline, .. }) = self.pop() {
            if !is_alone_by(&file, deadline) {
                continue;
            }
            while bytes > 0 {
                // Drop the urgent files: closing them frees all their space at once.
                while self.pop_urgent().is_some() {}
                let began = Instant::now();
                bytes = bytes.next_multiple_of(PIECE_BYTES).saturating_sub(self.piece_bytes());
                if file.set_len(bytes).is_err() {
                    break;
                }
                pause(began.elapsed());
            }
        }
    }
}

/// Waits until nobody else has the file open. Returns false if `deadline` passes first.
fn is_alone_by(file: &File, deadline: Instant) -> bool {
    while !is_alone(file) {
        if Instant::now() > deadline {
            return false;
        }
        thread::sleep(Duration::from_millis(10));
    }
    true
}

/// Whether nobody else has the file open. The test is whether Linux grants a write lease
/// (`F_SETLEASE`), which requires exclusive access.
fn is_alone(file: &File) -> bool {
    use std::os::fd::AsRawFd;

    // SAFETY: the descriptor is open, and the calls take no pointers.
    unsafe {
        let granted = libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_WRLCK) == 0;
        granted && libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_UNLCK) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: usize = 5 << 19;

    fn open(dir: &Path) -> File {
        let path = dir.join("file");
        File::options().read(true).write(true).create(true).truncate(false).open(path).unwrap()
    }

    fn filled() -> (tempfile::TempDir, File) {
        let dir = tempfile::tempdir().unwrap();
        let file = open(dir.path());
        fs::write(dir.path().join("file"), vec![1; BYTES]).unwrap();
        (dir, file)
    }

    /// Runs `file` through a queue, which truncates it. A duplicated descriptor does not count as a
    /// second open handle.
    fn release(file: &File) {
        let queue = roomy();
        queue.push(file.try_clone().unwrap());
        // On a busy machine, a reader may take longer than the queue waits by itself.
        queue.waiting.lock().as_mut().unwrap()[0].deadline += launcher::TIMEOUT;
        queue.work(|_| ());
    }

    fn nameless(bytes: u64) -> File {
        let file = tempfile::tempfile().unwrap();
        file.set_len(bytes).unwrap();
        file
    }

    fn length(file: &File) -> u64 {
        file.metadata().unwrap().len()
    }

    fn roomy() -> Queue {
        Queue::new(|_| u64::MAX)
    }

    /// Adds files of these lengths to an idle queue.
    fn queued(queue: &Queue, lengths: &[u64]) -> Vec<File> {
        let files: Vec<_> = lengths.iter().copied().map(nameless).collect();
        let threads = files.iter().filter(|file| queue.push(file.try_clone().unwrap())).count();
        assert_eq!(threads, 1);
        files
    }

    /// Queues files of these lengths, and returns the positions of those that are closed at once
    /// instead of being truncated.
    fn closed_at_once(queue: &Queue, lengths: &[u64]) -> Vec<usize> {
        let (files, mut waiting) = (queued(queue, lengths), None);
        queue.work(|_| waiting = waiting.or(queue.waiting.lock().as_ref().map(VecDeque::len)));
        let closed: Vec<_> = (0..files.len()).filter(|at| length(&files[*at]) > 0).collect();
        assert_eq!(waiting, Some(files.len() - closed.len() - 1));
        closed
    }

    #[test]
    fn files_are_freed_in_turn_and_in_longer_pieces_while_many_wait() {
        let queue = roomy();
        let files = queued(&queue, &[6 * PIECE_BYTES; 5]);
        let (mut left, mut pieces) = (files.iter().map(length).sum::<u64>(), Vec::new());
        queue.work(|_| {
            assert!(files.iter().map(length).is_sorted());
            let before = std::mem::replace(&mut left, files.iter().map(length).sum());
            pieces.push((before - left) / PIECE_BYTES);
        });
        assert_eq!(pieces, [vec![3; 2], vec![2; 6], vec![1; 12]].concat());
    }

    #[test]
    fn files_do_not_wait_with_more_space_than_their_disk_has_left() {
        let queue = Queue::new(|_| 25);
        assert_eq!(closed_at_once(&queue, &[100, 10, 15]), []);
        assert_eq!(closed_at_once(&queue, &[100, 10, 15, 1, 1]), [3, 4]);
        let two_disks = Queue::new(|file| if length(file) == 7 { 0 } else { u64::MAX });
        assert_eq!(closed_at_once(&two_disks, &[10, 10, 7, 10]), [2]);
        assert!(free_bytes(&nameless(0)) > 0);
    }

    #[test]
    fn only_so_many_files_wait() {
        assert_eq!(closed_at_once(&roomy(), &[1; FILES_MAX + 2]), [FILES_MAX + 1]);
    }

    #[test]
    fn a_file_needs_a_new_thread_only_if_the_last_has_ended() {
        let (queue, late) = (roomy(), nameless(1));
        queue.push(nameless(1));
        let mut coming = late.try_clone().ok();
        queue.work(|_| assert!(!coming.take().is_some_and(|file| queue.push(file))));
        assert_eq!(length(&late), 0);
        assert!(queue.push(late));
    }

    #[test]
    fn the_end_of_the_last_handle_frees_a_removed_file() {
        let (dir, file) = filled();
        fs::remove_file(dir.path().join("file")).unwrap();
        drop(DeferredDelete::new(file.try_clone().unwrap()));
        launcher::wait_for("the space of the file", || match length(&file) {
            0 => Ok(()),
            bytes => Err(format!("it keeps {bytes} bytes")),
        });
    }

    #[test]
    fn a_removed_file_is_emptied_once_nobody_else_has_it() {
        let (dir, file) = filled();
        assert!(!is_removed(&file));
        let reader = File::open(dir.path().join("file")).unwrap();
        fs::remove_file(dir.path().join("file")).unwrap();
        assert!(is_removed(&file) && !is_alone(&file));
        let ending = thread::spawn(move || {
            thread::sleep(Duration::from_millis(50));
            assert_eq!(reader.metadata().unwrap().len(), BYTES as u64);
        });
        release(&file);
        ending.join().unwrap();
        assert_eq!(file.metadata().unwrap().len(), 0);
    }

    /// Another process may still be copying the file.
    #[test]
    fn a_file_that_somebody_reads_stays() {
        let (dir, file) = filled();
        let reader = File::open(dir.path().join("file")).unwrap();
        fs::remove_file(dir.path().join("file")).unwrap();
        let (queue, next) = (roomy(), nameless(1));
        queue.push(file);
        queue.push(next.try_clone().unwrap());
        queue.work(|_| ());
        assert_eq!([&reader, &next].map(length), [BYTES as u64, 0]);
    }

    /// A backup may be a hard link to the file.
    #[test]
    fn a_file_with_another_name_stays() {
        let (dir, file) = filled();
        fs::hard_link(dir.path().join("file"), dir.path().join("backup")).unwrap();
        fs::remove_file(dir.path().join("file")).unwrap();
        assert!(!is_removed(&file));
    }
}
