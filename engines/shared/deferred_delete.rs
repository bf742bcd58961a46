//! Frees the space of a removed file little by little.
//!
//! When the last user closes a removed file, the file system frees all its space in a single change of its journal.
//! Every sync of any file waits for this change, above all on ext4 with discards. The write-ahead log's syncs wait too,
//! and every write of a member waits for them.
//!
//! A purge of the log removes several files at once. A single thread frees all files of the process in turn, so a
//! sync waits for one piece, and not for a piece of each file. Files that cannot wait for their turn are freed at once.
//!
//! A piece has 1 MiB, and 1 MiB more for every two files that wait. Files are freed at once if more
//! than 100 wait, or if they hold more space than their disk had left at their removal.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::ops::Deref;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The least bytes given back at a time: less than a millisecond in which others wait.
const PIECE_BYTES: u64 = 1 << 20;

/// A piece grows by [`PIECE_BYTES`] for so many files that wait. On a busy disk, each piece waits for long
/// writes. Pieces of a fixed length would free less than the log writes then.
const WAITING_PER_PIECE: usize = 2;

/// The most files that wait. Each takes a descriptor.
const FILES_MAX: usize = 100;

/// The wait for other users of the file: handles of this process that are just being closed.
const OTHERS_END_WITHIN: Duration = Duration::from_secs(1);

static REMOVED: Queue = Queue::new(free_bytes);

/// The handle of a file that outlives all others of it in this process.
///
/// If the file has no name any more when this is dropped, a thread empties it from its end, unless another process
/// still reads it.
#[derive(Debug)]
pub struct DeferredDelete(Option<File>);

impl DeferredDelete {
    /// `file` must be open for writing.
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

/// Removes a file, of which the space is given back little by little.
///
/// # Errors
/// If its name cannot be removed.
pub fn remove(path: &Path) -> io::Result<()> {
    let _last = File::options().write(true).open(path).map(DeferredDelete::new);
    fs::remove_file(path)
}

/// Whether the file has no name left, and is large enough to be freed in pieces.
fn is_removed(file: &File) -> bool {
    file.metadata().is_ok_and(|of| of.nlink() == 0 && of.blocks() * 512 > PIECE_BYTES)
}

/// The bytes that the disk of a file has left for this user.
fn free_bytes(file: &File) -> u64 {
    rustix::fs::fstatvfs(file).map_or(0, crate::files::available)
}

/// A file that waits for its turn.
struct UnlinkedFile {
    file: File,
    bytes: u64,
    /// What its disk had left when it came.
    free_bytes: u64,
    /// The end of the wait for its other users.
    deadline: Instant,
}

/// The files that are to be freed, oldest first.
struct Queue {
    /// `None` while no thread works.
    waiting: Mutex<Option<VecDeque<UnlinkedFile>>>,
    free_bytes: fn(&File) -> u64,
}

impl Queue {
    const fn new(free_bytes: fn(&File) -> u64) -> Self {
        Queue { waiting: Mutex::new(None), free_bytes }
    }

    fn free(&'static self, file: File) {
        // Other users get at least as much of the journal's time.
        let work = || self.work(|took| thread::sleep(took.max(Duration::from_millis(1))));
        if self.push(file) && thread::Builder::new().name("freeing".into()).spawn(work).is_err() {
            // Without a thread the system frees all at once; so it does if the process ends.
            while self.pop().is_some() {}
        }
    }

    /// Adds a file. Answers whether the caller has to start a thread.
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

    /// The next file. Without one, the thread has to end.
    fn pop(&self) -> Option<UnlinkedFile> {
        let mut waiting = self.waiting.lock();
        waiting.take_if(|files| files.is_empty());
        waiting.as_mut()?.pop_front()
    }

    /// A file that cannot wait: there are too many, or they hold more space than its disk has left. A full disk stops
    /// the member, which is worse than a slow sync.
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

    /// Empties files until none is left. After each piece, `pause` gets the time that it took.
    fn work(&self, mut pause: impl FnMut(Duration)) {
        while let Some(UnlinkedFile { file, mut bytes, deadline, .. }) = self.pop() {
            if !is_alone_by(&file, deadline) {
                continue;
            }
            while bytes > 0 {
                // Closing a file frees it.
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

/// Waits until no other user has the file open. Answers false if that has not happened by `deadline`.
fn is_alone_by(file: &File, deadline: Instant) -> bool {
    while !is_alone(file) {
        if Instant::now() > deadline {
            return false;
        }
        thread::sleep(Duration::from_millis(10));
    }
    true
}

/// Whether nobody else has opened the file: only then does the system grant a lease for writing.
fn is_alone(file: &File) -> bool {
    use std::os::fd::AsRawFd;

    // SAFETY: the descriptor is open; the calls take numbers alone.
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

    /// A clone is the same open file, so it counts as no other user.
    fn release(file: &File) {
        let queue = roomy();
        queue.push(file.try_clone().unwrap());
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

    /// The places of the files that are closed before the first piece, and so are not emptied.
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
        let deadline = Instant::now() + Duration::from_secs(60);
        while length(&file) > 0 {
            assert!(Instant::now() < deadline, "the file keeps its space");
            thread::sleep(Duration::from_millis(5));
        }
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

    /// Another process may copy it.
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

    /// A backup may be a second name.
    #[test]
    fn a_file_with_another_name_stays() {
        let (dir, file) = filled();
        fs::hard_link(dir.path().join("file"), dir.path().join("backup")).unwrap();
        fs::remove_file(dir.path().join("file")).unwrap();
        assert!(!is_removed(&file));
    }
}
