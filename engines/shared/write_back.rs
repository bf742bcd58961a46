//! Writes pages to the disk little by little.
//!
//! A sync sends everything that was written since the last sync at once. The pages of a tree lie scattered, so these
//! are hundreds of requests. The syncs of other files on the same disk wait behind them, and so does the write-ahead
//! log, which every write waits for. So before a sync, the pages are sent in pieces of a few requests, and each piece
//! is waited for. This takes hardly longer, and another sync finds a short queue. An engine that writes much between
//! two syncs sends it in between, so that no sync takes seconds. It does not wait for long pages: these are few
//! requests, and the disk writes them while the next commit is made. They go in long pieces, because the log then has long
//! syncs too, and each piece waits for one.
//!
//! Disks have caches too. A sync waits until the whole cache is written, whichever file its content belongs to. So the
//! disk is told to write its cache after each MiB at the latest, or after each piece of long pages.
//!
//! A copy of a whole engine would have to wait for each of these pieces. So another thread sends the copy's pages
//! meanwhile.
//!
//! Nobody waits behind the syncs of an engine that is only filled. The disk then writes while the engine is filled, and
//! is not waited for before the sync.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{OnceLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::deferred_delete::DeferredDelete;

/// Requests on their way at a time: ranges of bytes that do not adjoin.
const RUNS_MAX: usize = 8;

/// Bytes on their way at a time, and in the disk's cache. A disk writes a run of this length in a millisecond or two. With
/// shorter pieces, a copy of the whole engine waits for the disk too often to end in time on a busy machine.
const PIECE_BYTES: u64 = 1 << 20;

/// The few bytes of a sync of a file in use are sent in so many shorter pieces. Under a steady load of puts, some
/// hundredths of all syncs of the log wait for a piece, so its length is a part of their 99th percentile.
const SHORT_PIECES: u64 = 32;

/// Syncs are rare if the pause between them is so many times as long as they are. Long pieces then delay less than a
/// hundredth of a steady load. Short pieces would delay more puts, because a client with one put at a time meets each piece.
const RARE: u32 = 100;

/// A shorter piece takes the disk hardly less time.
const SHORT_PIECE_MIN: u64 = 128 << 10;

/// Bytes that wait for the next sync at most, if they are also sent between two syncs.
const WAITING_MAX: u64 = 16 << 20;

/// The average length of ranges that are few requests, even if none of them adjoin.
const LONG_RUN: u64 = 32 << 10;

/// Bytes in long ranges that the disk writes while the engine goes on, at most. A batch of large values has some 4 MiB,
/// and so has a sync of the log then.
const BEGUN_MAX: u64 = 8 << 20;

/// Bytes that a thread of its own sends at a time. Of fewer bytes, more would lie apart.
const MEANWHILE_BYTES: u64 = 8 << 20;

/// The largest number of noted ranges, which take 1 MiB of memory. Further writes are left to the sync.
const RANGES_MAX: usize = 64 << 10;

/// Bytes after which the disk begins to write a file in a hurry. Pages of a tree come in no exact order. With fewer
/// bytes at a time, fewer of them would adjoin, and the disk would get more and shorter requests.
const HURRY_BYTES: u64 = 64 << 20;

/// Knows the writes to a file since its last sync.
#[derive(Debug)]
pub struct WriteBack {
    file: DeferredDelete,
    /// The directory of the file. It has hardly anything to write itself, so syncing it only empties the disk's cache,
    /// at least on ext4.
    dir: File,
    written: Mutex<Vec<Range<u64>>>,
    /// The part of the file with the writes that the disk has begun and nobody has waited for.
    begun: Mutex<Range<u64>>,
    /// Locked while pieces are sent, so that one is on its way at a time.
    sending: Mutex<()>,
    /// When [`WriteBack::send_gently`] last sent more than a short piece.
    sent: Mutex<Option<Range<Instant>>>,
    /// In a hurry: the bytes written since the disk last began to write.
    hurry: OnceLock<AtomicU64>,
}

impl WriteBack {
    /// Watches the file at `path`, and opens it once more for this. The system reports a failed write once to each open
    /// handle, and the sync's handle has to get this report.
    ///
    /// # Errors
    /// If it cannot be opened.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = DeferredDelete::new(File::options().read(true).write(true).open(path)?);
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
        let dir = File::open(dir.unwrap_or(Path::new(".")))?;
        Ok(WriteBack {
            file,
            dir,
            written: Mutex::default(),
            begun: Mutex::default(),
            sending: Mutex::default(),
            sent: Mutex::default(),
            hurry: OnceLock::new(),
        })
    }

    /// From now on, nobody else waits for the disk.
    pub fn hurry(&self) {
        self.hurry.get_or_init(AtomicU64::default);
    }

    /// Whether [`WriteBack::hurry`] was called.
    fn is_in_hurry(&self) -> bool {
        self.hurry.get().is_some()
    }

    /// The file.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Takes note of a write. This does not wait for the disk, unless the disk is behind in a hurry.
    pub fn wrote(&self, offset: u64, bytes: usize) {
        if let Some(unsent) = self.hurry.get() {
            let bytes = bytes as u64;
            if unsent.fetch_add(bytes, Ordering::Relaxed) + bytes >= HURRY_BYTES {
                unsent.store(0, Ordering::Relaxed);
                begin(&self.file, 0, 0);
            }
            return;
        }
        let end = offset + bytes as u64;
        let mut written = self.written.lock();
        if let Some(last) = written.last_mut().filter(|last| last.end == offset) {
            last.end = end;
        } else if written.len() < RANGES_MAX {
            written.push(offset..end);
        }
    }

    /// The bytes of the noted writes.
    pub fn waiting(&self) -> u64 {
        self.written.lock().iter().map(|range| range.end - range.start).sum()
    }

    /// Sends the noted writes if the next sync would take long with them. Long pages are only waited for in the next
    /// call. To be called between two syncs, by a thread that may wait.
    pub fn start_write_back(&self) {
        self.settle();
        if self.has_long_pages() {
            self.begin_long();
        } else if self.waiting() >= WAITING_MAX {
            self.send();
        }
    }

    /// Whether the noted writes are many bytes in few requests.
    fn has_long_pages(&self) -> bool {
        let (waiting, runs) = (self.waiting(), self.written.lock().len() as u64);
        waiting >= PIECE_BYTES && waiting >= runs * LONG_RUN
    }

    /// Sends the noted writes in long pieces, and waits for all but the last.
    fn begin_long(&self) {
        for Piece { range, .. } in pieces(&self.take(), BEGUN_MAX, usize::MAX) {
            self.settle();
            // Nothing else in this range waits to be written.
            begin(&self.file, range.start, range.end - range.start);
            *self.begun.lock() = range;
        }
    }

    /// Waits for the writes that the disk has begun.
    fn settle(&self) {
        let begun = std::mem::take(&mut *self.begun.lock());
        if !begun.is_empty() {
            let bytes = begun.end - begun.start;
            sync_range(&self.file, begun.start, bytes, libc::SYNC_FILE_RANGE_WAIT_BEFORE);
            // Only a hint as well.
            let _ = self.dir.sync_data();
        }
    }

    /// The noted writes in their order in the file, which are not noted any more.
    fn take(&self) -> Vec<Range<u64>> {
        let mut written = std::mem::take(&mut *self.written.lock());
        written.sort_unstable_by_key(|range| range.start);
        written
    }

    /// Does `work`, which writes to the file and calls its argument now and then. If much waits to be sent by then, a thread
    /// sends it while `work` goes on.
    pub fn send_meanwhile<T>(&self, work: impl FnOnce(&dyn Fn()) -> T) -> T {
        let (sign, signs) = mpsc::sync_channel(1);
        thread::scope(|scope| {
            let send = move || signs.iter().for_each(|()| self.send());
            // Without a thread, the syncs send all.
            let _ = thread::Builder::new().name("sending".into()).spawn_scoped(scope, send);
            let done = work(&|| {
                if self.waiting() >= MEANWHILE_BYTES {
                    // There is room unless the thread has still to begin with what waits.
                    let _ = sign.try_send(());
                }
            });
            drop(sign);
            done
        })
    }

    /// Sends the noted writes to the disk, and waits for them. They are durable only after the next sync, which also
    /// gets any error. In a hurry, all is left to the sync.
    pub fn send(&self) {
        self.send_in(PIECE_BYTES);
    }

    /// The same before a sync of the file that a member works with, which is no copy. Few bytes go in shorter pieces,
    /// unless syncs are rare. Long pages go in long pieces if the commit before had such pages too.
    pub fn send_gently(&self) {
        let had_long_pages = !self.begun.lock().is_empty();
        if had_long_pages && self.has_long_pages() {
            self.begin_long();
        }
        let (all, now) = (self.waiting(), Instant::now());
        let last = self.sent.lock().clone().unwrap_or(now..now);
        self.send_in(piece_bytes(all, last.end - last.start, now - last.end));
        // A commit may end with a sync of its header alone.
        if all > SHORT_PIECE_MIN {
            *self.sent.lock() = Some(now..Instant::now());
        }
    }

    /// Sends the noted writes in pieces of at most so many bytes.
    fn send_in(&self, most: u64) {
        if self.is_in_hurry() {
            return;
        }
        let _alone = self.sending.lock();
        self.settle();
        let mut cached = 0;
        for Piece { range, bytes } in pieces(&self.take(), most, RUNS_MAX) {
            if cached + bytes > most {
                // Only a hint as well.
                let _ = self.dir.sync_data();
                cached = 0;
            }
            send(&self.file, range);
            cached += bytes;
        }
    }
}

/// The bytes that are sent at a time.
struct Piece {
    range: Range<u64>,
    /// The written parts of the range.
    bytes: u64,
}

/// The most bytes in a piece if so many are to be sent. Those of the last sync `took` some time, and a `pause` followed.
fn piece_bytes(all: u64, took: Duration, pause: Duration) -> u64 {
    if pause > RARE * took {
        return PIECE_BYTES;
    }
    (all / SHORT_PIECES).next_multiple_of(SHORT_PIECE_MIN).clamp(SHORT_PIECE_MIN, PIECE_BYTES)
}

/// Cuts the ranges in `written`, which are in order, into pieces. A piece has at most `most` bytes and `runs_max`
/// runs.
fn pieces(written: &[Range<u64>], most: u64, runs_max: usize) -> Vec<Piece> {
    let mut pieces: Vec<Piece> = Vec::new();
    let mut runs = runs_max;
    for range in written {
        // overlapping bytes are sent already
        let mut start = pieces.last().map_or(range.start, |last| last.range.end.max(range.start));
        while start < range.end {
            let adjoins = pieces.last().is_some_and(|last| last.range.end == start);
            let full = pieces.last().is_none_or(|last| last.bytes == most);
            if full || (runs == runs_max && !adjoins) {
                pieces.push(Piece { range: start..start, bytes: 0 });
                runs = 1;
            } else if !adjoins {
                runs += 1;
            }
            let last = pieces.last_mut().expect("one was pushed");
            last.range.end = range.end.min(start + most - last.bytes);
            last.bytes += last.range.end - start;
            start = last.range.end;
        }
    }
    pieces
}

/// Lets the disk begin to write a part of a file, and does not wait for it. The part begins at `offset`, and ends with
/// the file if `bytes` is 0.
pub fn begin(file: &File, offset: u64, bytes: u64) {
    sync_range(file, offset, bytes, libc::SYNC_FILE_RANGE_WRITE);
}

/// Lets later readers of a file see what the disk has. Once a sync has failed, the system may keep bytes in memory that
/// it counts as written, although the disk does not have them.
pub fn forget(file: &File) {
    use std::os::fd::AsRawFd;

    // SAFETY: the descriptor is open; the call takes numbers alone.
    unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
}

fn send(file: &File, piece: Range<u64>) {
    const WRITE_AND_WAIT: libc::c_uint = libc::SYNC_FILE_RANGE_WAIT_BEFORE
        | libc::SYNC_FILE_RANGE_WRITE
        | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    sync_range(file, piece.start, piece.end - piece.start, WRITE_AND_WAIT);
}

/// Only a hint. The next sync reports any failure here, also that of a file system without this call.
fn sync_range(file: &File, offset: u64, bytes: u64, flags: libc::c_uint) {
    use std::os::fd::AsRawFd;

    // SAFETY: the descriptor is open; the call reads and writes no memory of ours.
    unsafe { libc::sync_file_range(file.as_raw_fd(), offset as i64, bytes as i64, flags) };
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: u64 = 4096;

    fn page(number: u64) -> Range<u64> {
        number * PAGE..(number + 1) * PAGE
    }

    fn ranges(written: &[Range<u64>]) -> Vec<Range<u64>> {
        pieces(written, PIECE_BYTES, RUNS_MAX).into_iter().map(|piece| piece.range).collect()
    }

    #[test]
    fn scattered_pages_go_a_few_at_a_time() {
        let written: Vec<_> = (0..20).map(|n| page(n * 10)).collect();
        let expected = [page(0).start..page(70).end, page(80).start..page(150).end];
        let rest = page(160).start..page(190).end;
        assert_eq!(ranges(&written), [&expected[..], &[rest]].concat());
    }

    #[test]
    fn a_long_run_is_cut_and_what_overlaps_is_sent_once() {
        let end = 2 * PIECE_BYTES + PAGE;
        let written = [0..end, PAGE..2 * PAGE, end - PAGE..end + PAGE];
        let expected = [0..PIECE_BYTES, PIECE_BYTES..2 * PIECE_BYTES, 2 * PIECE_BYTES..end + PAGE];
        assert_eq!(ranges(&written), expected);
    }

    #[test]
    fn few_bytes_go_in_shorter_pieces_of_whole_pages_unless_syncs_are_rare() {
        let kib = |took, pause| {
            let [took, pause] = [took, pause].map(Duration::from_millis);
            [0, 3000, 5000, 20_000, 1 << 20].map(|all| piece_bytes(all << 10, took, pause) >> 10)
        };
        // The first sync, a high load, and a slow disk.
        for (took, pause) in [(0, 0), (20, 250), (50, 3500)] {
            assert_eq!(kib(took, pause), [128, 128, 256, 640, 1024]);
        }
        assert_eq!(kib(20, 3500), [1024; 5]);
    }

    #[test]
    fn nothing_written_is_nothing_to_send() {
        assert_eq!(ranges(&[]), []);
        assert_eq!(ranges(&[5..5, 7..7]), []);
    }

    /// Every written byte is in a piece, and no piece is too large.
    #[test]
    fn pieces_hold_all_that_is_written_and_little_each() {
        for stride in 1..40 {
            let mut written: Vec<_> = (0..500_u64).map(|n| page(n * stride % 397)).collect();
            written.sort_unstable_by_key(|range| range.start);
            let pieces = pieces(&written, PIECE_BYTES, RUNS_MAX);
            let holds = |piece: &Piece, of: &Range<u64>| {
                piece.range.start <= of.start && of.end <= piece.range.end
            };
            for range in &written {
                assert!(pieces.iter().any(|piece| holds(piece, range)));
            }
            written.dedup();
            for piece in &pieces {
                let held = written.iter().filter(|range| holds(piece, range)).count() as u64;
                assert_eq!(held * PAGE, piece.bytes);
                assert!(piece.bytes <= PIECE_BYTES);
            }
        }
    }

    #[test]
    fn only_much_is_sent_early() {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let write_back = WriteBack::open(&path).unwrap();
        for n in 1..WAITING_MAX / PAGE {
            write_back.wrote(2 * n * PAGE, PAGE as usize);
        }
        write_back.start_write_back();
        assert_eq!(write_back.waiting(), WAITING_MAX - PAGE);
        write_back.wrote(0, PAGE as usize);
        write_back.start_write_back();
        assert_eq!(write_back.waiting(), 0);
    }

    #[test]
    fn the_disk_writes_long_pages_while_the_engine_goes_on() {
        const LONG: u64 = 64 << 10;
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let write_back = WriteBack::open(&path).unwrap();
        let begun = || write_back.begun.lock().clone();
        // The length of a page, the number of pages, and the first page that the disk is still writing afterwards.
        for (bytes, count, first) in [
            (LONG, 10, None),
            (LONG, 20, Some(1)),
            (PAGE, 400, None),
            (LONG, 200, Some(129)),
            (LONG, 300, Some(257)),
        ] {
            for n in (1..=count).rev() {
                write_back.wrote(2 * n * LONG, bytes as usize);
            }
            write_back.start_write_back();
            let expected = first.map_or(0..0, |first| 2 * first * LONG..(2 * count + 1) * LONG);
            assert_eq!(begun(), expected, "{count} pages");
            assert_eq!(write_back.waiting() == 0, first.is_some(), "{count} pages");
            write_back.send();
            assert_eq!((begun(), write_back.waiting()), (0..0, 0));
        }
    }

    #[test]
    fn much_is_sent_while_the_work_goes_on() {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let write_back = WriteBack::open(&path).unwrap();
        let write = |bytes| {
            write_back.send_meanwhile(|written| {
                write_back.wrote(0, bytes);
                written();
            });
            write_back.waiting()
        };
        assert_eq!(write(MEANWHILE_BYTES as usize - 1), MEANWHILE_BYTES - 1);
        assert_eq!(write(1), 0);
    }

    #[test]
    fn the_content_of_the_file_stays() {
        use std::os::unix::fs::FileExt;

        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let file = File::options().read(true).write(true).open(&path).unwrap();
        let write_back = WriteBack::open(&path).unwrap();
        for n in [7_u64, 8, 300, 2] {
            file.write_all_at(&[n as u8; PAGE as usize], n * PAGE).unwrap();
            write_back.wrote(n * PAGE, PAGE as usize);
        }
        assert_eq!(*write_back.written.lock(), [page(7).start..page(8).end, page(300), page(2)]);
        write_back.send();
        assert!(write_back.written.lock().is_empty());
        let mut read = [0; PAGE as usize];
        file.read_exact_at(&mut read, 300 * PAGE).unwrap();
        assert_eq!(read, [44; PAGE as usize]);

        write_back.hurry();
        file.write_all_at(&[9; PAGE as usize], 300 * PAGE).unwrap();
        write_back.wrote(300 * PAGE, HURRY_BYTES as usize);
        assert!(write_back.written.lock().is_empty());
        write_back.send();
        file.read_exact_at(&mut read, 300 * PAGE).unwrap();
        assert_eq!(read, [9; PAGE as usize]);
    }
}
