//! Prefetches files sequentially into the page cache, without copying their content to user space.
//!
//! A request that misses the page cache queues behind the read-ahead I/O, and a transport thread
//! reads such pages one at a time. While other threads are reading from disk, the prefetching
//! thread therefore pauses for up to half of the time.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::resource::{UsageWho, getrusage};

use super::FileError;
use super::disk::data_from;

/// The number of bytes prefetched per step. A file is open only during a step, so the space of a
/// file that is deleted in the meantime is soon freed.
const STEP_BYTES: u64 = 16 << 20;

/// The number of bytes in a turn, after which the prefetch may pause for other threads.
const TURN_BYTES: u64 = 2 << 20;

/// The longest pause, even after a turn in which the disk stalled.
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// Up to two reads of this size are in flight. That keeps the disk busy during a turn, and delays a
/// WAL fsync only briefly.
const PIECE_BYTES: u64 = 512 << 10;

/// The size of each read-ahead request. On some disks Linux truncates larger requests. A plain read
/// would create large pages, and a later write to such a page is accounted as a write of the entire
/// page.
const ADVICE_BYTES: u64 = 128 << 10;

/// The files that remain to be prefetched.
pub struct ReadAheadQueue {
    paths: VecDeque<PathBuf>,
    /// The remaining range of the first file, once it has been started. Data that the engine
    /// appends later is skipped.
    begun: Option<Range<u64>>,
    /// The bytes that may still be read.
    budget: u64,
}

impl ReadAheadQueue {
    /// Queues `paths`, which may be files or directories, and limits the prefetch to `bytes_max`
    /// bytes in total.
    pub fn new(paths: Vec<PathBuf>, bytes_max: u64) -> Self {
        ReadAheadQueue { paths: paths.into(), begun: None, budget: bytes_max }
    }

    /// Whether all files are read or the byte limit is reached.
    pub fn is_empty(&self) -> bool {
        self.paths.is_empty() || self.budget == 0
    }

    /// Prefetches the next bytes, and returns how many. Holes and missing files are skipped.
    pub fn step(&mut self) -> Result<u64, FileError> {
        let Some(path) = self.paths.pop_front() else { return Ok(0) };
        match self.read(&path) {
            // A running engine may delete files.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            read => read.map_err(FileError::at("read", &path)),
        }
    }

    fn read(&mut self, path: &Path) -> io::Result<u64> {
        let begun = self.begun.take();
        let file = File::open(path)?;
        let metadata = file.metadata()?;
        if metadata.is_dir() {
            for entry in fs::read_dir(path)? {
                self.paths.push_front(entry?.path());
            }
            return Ok(0);
        }
        let (Range { start: mut at, end }, mut bytes) = (begun.unwrap_or(0..metadata.len()), 0);
        let step = STEP_BYTES.min(self.budget);
        while bytes < step {
            let Some((from, to)) = data_from(&file, at, end)? else { return Ok(bytes) };
            at = to.min(from + step - bytes);
            fetch_in_turns(&file, from..at, read_by_others, std::thread::sleep)?;
            bytes += at - from;
            self.budget -= at - from;
        }
        self.paths.push_front(path.to_path_buf());
        self.begun = Some(at..end);
        Ok(bytes)
    }
}

/// Returns the number of blocks that the other threads of this process have read from disk. It
/// stays 0 on systems that do not count block reads.
fn read_by_others() -> i64 {
    let read = |who| getrusage(who).map_or(0, |usage| usage.block_reads());
    read(UsageWho::RUSAGE_SELF) - read(UsageWho::RUSAGE_THREAD)
}

/// Prefetches `bytes` in turns. After each turn in which the counter `others` has grown, pauses for
/// as long as the turn took.
fn fetch_in_turns(
    file: &File,
    bytes: Range<u64>,
    mut others: impl FnMut() -> i64,
    mut pause: impl FnMut(Duration),
) -> io::Result<()> {
    for at in bytes.clone().step_by(TURN_BYTES as usize) {
        let (began, before) = (Instant::now(), others());
        fetch(file, at..bytes.end.min(at + TURN_BYTES))?;
        if others() > before {
            pause(began.elapsed().min(PAUSE_MAX));
        }
    }
    Ok(())
}

/// Starts read-ahead for `bytes`, and waits for it to complete.
fn fetch(file: &File, bytes: Range<u64>) -> io::Result<()> {
    let wait_for = |at| file.read_at(&mut [0], at).map(drop);
    for at in bytes.clone().step_by(ADVICE_BYTES as usize) {
        let length = ADVICE_BYTES.min(bytes.end - at);
        posix_fadvise(file, at as i64, length as i64, PosixFadviseAdvice::POSIX_FADV_WILLNEED)?;
        let advised = at + length - bytes.start;
        if advised > PIECE_BYTES && advised.is_multiple_of(PIECE_BYTES) {
            wait_for(at + length - PIECE_BYTES - 1)?;
        }
    }
    wait_for(bytes.end - 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::counted;

    const MIB: u64 = 1 << 20;

    /// Writes 1 MiB at each of these offsets, given in MiB, and evicts the file from the page
    /// cache.
    fn write(path: &Path, places: impl IntoIterator<Item = u64>) -> File {
        let file = File::create_new(path).unwrap();
        for place in places {
            file.write_all_at(&vec![1; MIB as usize], place * MIB).unwrap();
        }
        file.sync_all().unwrap();
        engine_shared::write_back::forget(&file);
        file
    }

    /// Returns the MiB read by each step, omitting steps that read nothing.
    fn steps(mut unread: ReadAheadQueue) -> Vec<u64> {
        let steps = std::iter::from_fn(|| (!unread.is_empty()).then(|| unread.step().unwrap()));
        steps.filter(|bytes| *bytes > 0).map(|bytes| bytes / MIB).collect()
    }

    #[test]
    fn later_reads_need_no_disk_and_later_writes_count_as_small() {
        let dir = tempfile::tempdir_in(needs::disk()).unwrap();
        let (path, places) = (dir.path().join("file"), (0..3).chain(40..55));
        let file = write(&path, places.clone());
        let ahead = counted("read_bytes: ", || {
            assert_eq!(steps(ReadAheadQueue::new(vec![path], u64::MAX)), [16, 2])
        });
        if ahead == 0 {
            return needs::forbidden("this file system counts no reads");
        }
        // Disable the kernel's read-ahead, which would read into the holes.
        posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_RANDOM).unwrap();
        let mut bytes = vec![0; MIB as usize];
        let read = |place| file.read_exact_at(&mut bytes, place * MIB).unwrap();
        let later = counted("read_bytes: ", || places.for_each(read));
        assert!(later < MIB, "{ahead} B were read ahead, and {later} B later");
        let written = counted("write_bytes: ", || file.write_all_at(&[2], 50 * MIB).unwrap());
        assert!(written < ADVICE_BYTES, "a byte counts as {written} B");
    }

    #[test]
    fn a_pause_follows_only_a_turn_in_which_others_have_read() {
        let dir = tempfile::tempdir_in(needs::disk()).unwrap();
        let file = write(&dir.path().join("file"), 0..7);
        // The counts before and after each of four turns. The last turn is slow.
        let mut counts = [0, 0, 0, 8, 16, 16, 16, 24].into_iter();
        let others = || {
            if counts.len() == 1 {
                std::thread::sleep(2 * PAUSE_MAX);
            }
            counts.next().unwrap()
        };
        let (began, mut pauses) = (Instant::now(), Vec::new());
        let pause = |time| pauses.push((time, began.elapsed()));
        fetch_in_turns(&file, 0..7 * MIB, others, pause).unwrap();
        let [(first, until_then), (last, _)] = pauses[..] else { panic!("{pauses:?}") };
        assert!(!first.is_zero() && first <= until_then, "{first:?} after {until_then:?}");
        assert_eq!(last, PAUSE_MAX);
    }

    #[test]
    fn only_the_reads_of_other_threads_count() {
        // The threshold is half of the file, because pages with I/O still in flight cannot be
        // evicted.
        const BLOCKS: i64 = MIB as i64 / 512 / 2;
        let dir = tempfile::tempdir_in(needs::disk()).unwrap();
        let file = write(&dir.path().join("file"), 0..1);
        let read = || {
            engine_shared::write_back::forget(&file);
            fetch(&file, 0..MIB).unwrap();
        };
        if counted("read_bytes: ", read) < MIB {
            return needs::forbidden("this file system counts no reads");
        }
        let counted_in = |work: &dyn Fn()| {
            let before = read_by_others();
            work();
            read_by_others() - before
        };
        let on_another_thread = || std::thread::scope(|scope| scope.spawn(read).join().unwrap());
        assert!(counted_in(&on_another_thread) >= BLOCKS);
        // Other tests read too, but not all the time.
        assert!((0..1000).any(|_| counted_in(&read) < BLOCKS), "its own reads count");
    }

    #[test]
    fn what_is_appended_behind_a_hole_between_two_steps_is_left_out() {
        let dir = tempfile::tempdir_in(needs::disk()).unwrap();
        let path = dir.path().join("file");
        let file = write(&path, 0..16);
        file.set_len(20 * MIB).unwrap();
        let mut unread = ReadAheadQueue::new(vec![path], u64::MAX);
        assert_eq!(unread.step().unwrap(), STEP_BYTES);
        file.write_all_at(&[1], 30 * MIB).unwrap();
        assert_eq!(unread.step().unwrap(), 0);
        assert!(unread.is_empty());
    }

    #[test]
    fn the_limit_counts_the_data_of_all_files() {
        let dir = tempfile::tempdir_in(needs::disk()).unwrap();
        let paths = ["sparse", "long"].map(|name| dir.path().join(name));
        write(&paths[0], [0, 40]);
        write(&paths[1], 0..18);
        let limits: [(u64, &[u64]); 5] =
            [(0, &[]), (1, &[1]), (2, &[2]), (19, &[2, 16, 1]), (21, &[2, 16, 2])];
        for (mib, read) in limits {
            assert_eq!(steps(ReadAheadQueue::new(paths.to_vec(), mib * MIB)), read, "{mib} MiB");
        }
    }

    #[test]
    fn directories_are_entered_and_missing_files_are_left_out() {
        let dir = tempfile::tempdir_in(needs::disk()).unwrap();
        let path = |name| dir.path().join(name);
        fs::create_dir_all(path("trees/keys")).unwrap();
        write(&path("trees/keys/table"), 0..2);
        write(&path("empty"), []);
        write(&path("last"), 0..1);
        write(&path("other"), 0..3);
        let paths = ["missing", "trees", "empty", "last"].map(path);
        assert_eq!(steps(ReadAheadQueue::new(paths.into(), u64::MAX)), [2, 1]);
    }

    #[test]
    fn a_file_that_is_removed_between_two_steps_is_given_up() {
        let dir = tempfile::tempdir_in(needs::disk()).unwrap();
        let paths = ["removed", "next"].map(|name| dir.path().join(name));
        write(&paths[0], 0..17);
        write(&paths[1], 0..2);
        let mut unread = ReadAheadQueue::new(paths.to_vec(), u64::MAX);
        assert_eq!(unread.step().unwrap(), STEP_BYTES);
        fs::remove_file(&paths[0]).unwrap();
        assert_eq!(steps(unread), [2]);
    }
}
