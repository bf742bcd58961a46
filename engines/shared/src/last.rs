//! Frees the space of a removed file little by little.
//!
//! When the last user closes a removed file, the file system frees all its space in a single change of its journal.
//! Every sync of any file waits for this change, above all on ext4 with discards. The write-ahead log's syncs wait too,
//! and every write of a member waits for them.
//!
//! A purge of the log may remove a hundred files at once. A single thread frees all files of the process in turn, so a
//! sync waits for one piece, and not for a piece of each file.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::ops::Deref;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Bytes given back at a time: less than a millisecond in which others wait.
const PIECE_BYTES: u64 = 1 << 20;

/// A piece grows by [`PIECE_BYTES`] for so many files that wait. On a busy disk, each piece waits for long writes. Pieces
/// of a fixed length would free less than the log writes then, and the disk would fill up.
const FILES_PER_PIECE: usize = 16;

/// The wait for other users of the file: handles of this process that are just being closed.
const OTHERS_END_WITHIN: Duration = Duration::from_secs(1);

static REMOVED: Queue = Queue::new();

/// The handle of a file that outlives all others of it in this process.
///
/// If the file has no name any more when this is dropped, a thread empties it from its end, unless another process
/// still reads it.
#[derive(Debug)]
pub struct LastHandle(Option<File>);

impl LastHandle {
    /// `file` must be open for writing.
    pub fn new(file: File) -> Self {
        LastHandle(Some(file))
    }
}

impl Deref for LastHandle {
    type Target = File;

    fn deref(&self) -> &File {
        self.0.as_ref().expect("it is there until the end")
    }
}

impl Drop for LastHandle {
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
    let _last = File::options().write(true).open(path).map(LastHandle::new);
    fs::remove_file(path)
}

/// Whether the file has no name left, and is large enough to be freed in pieces.
fn is_removed(file: &File) -> bool {
    file.metadata().is_ok_and(|of| of.nlink() == 0 && of.blocks() * 512 > PIECE_BYTES)
}

/// Removed files that wait to be freed, each with the end of its wait for other users. `None` while no thread works.
struct Queue(Mutex<Option<VecDeque<(File, Instant)>>>);

impl Queue {
    const fn new() -> Self {
        Queue(Mutex::new(None))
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
        let mut files = self.0.lock();
        let is_idle = files.is_none();
        files.get_or_insert_default().push_back((file, Instant::now() + OTHERS_END_WITHIN));
        is_idle
    }

    /// The next file. Without one, the thread has to end.
    fn pop(&self) -> Option<(File, Instant)> {
        let mut files = self.0.lock();
        files.take_if(|files| files.is_empty());
        files.as_mut()?.pop_front()
    }

    fn piece_bytes(&self) -> u64 {
        let waiting = self.0.lock().as_ref().map_or(0, VecDeque::len);
        PIECE_BYTES * (1 + waiting / FILES_PER_PIECE) as u64
    }

    /// Empties files until none is left. After each piece, `pause` gets the time that it took.
    fn work(&self, mut pause: impl FnMut(Duration)) {
        while let Some((file, deadline)) = self.pop() {
            if !is_alone_by(&file, deadline) {
                continue;
            }
            let mut bytes = file.metadata().map_or(0, |of| of.len());
            while bytes > 0 {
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

/// Whether no other process has the file open: only then does the system grant a lease for writing.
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
        let queue = Queue::new();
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

    #[test]
    fn files_are_freed_in_turn_and_in_longer_pieces_while_many_wait() {
        let queue = Queue::new();
        let files: Vec<_> = (0..=2 * FILES_PER_PIECE).map(|_| nameless(6 * PIECE_BYTES)).collect();
        let threads = files.iter().filter(|file| queue.push(file.try_clone().unwrap())).count();
        assert_eq!(threads, 1);
        let (mut left, mut pieces) = (files.iter().map(length).sum::<u64>(), Vec::new());
        queue.work(|_| {
            assert!(files.iter().map(length).is_sorted());
            let before = std::mem::replace(&mut left, files.iter().map(length).sum());
            pieces.push((before - left) / PIECE_BYTES);
        });
        let expected = [vec![3; 2], vec![2; 3 * FILES_PER_PIECE], vec![1; 6 * FILES_PER_PIECE]];
        assert_eq!(pieces, expected.concat());
    }

    #[test]
    fn a_file_needs_a_new_thread_only_if_the_last_has_ended() {
        let (queue, late) = (Queue::new(), nameless(1));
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
        drop(LastHandle::new(file.try_clone().unwrap()));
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
        release(&file);
        assert_eq!(reader.metadata().unwrap().len(), BYTES as u64);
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
