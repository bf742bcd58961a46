//! Flushes an engine's dirty pages gradually, so that its syncs do not stall the WAL.
//!
//! A sync submits all dirty pages at once. A B-tree's pages are scattered, so a sync issues
//! hundreds of I/O requests, and WAL syncs on the same disk queue behind them. [`WriteBack`]
//! therefore tracks the dirty *extents* (contiguous byte ranges), and flushes them before the sync
//! in *chunks* of a few requests, waiting for each chunk. This takes barely longer, and keeps the
//! disk's queue short. A sync also waits for the disk to flush its entire write cache, including
//! the data of other files. So the write cache is flushed after each chunk's worth of bytes too.
//!
//! All of this affects only latency. Durability and error reporting come from the sync.
//!
//! | when | method | how it flushes |
//! | --- | --- | --- |
//! | before a sync | `flush` | in chunks of 1 MiB |
//! | before a sync of the live database | `flush_low_latency` | in chunks as small as 128 KiB |
//! | between syncs | `start_write_back` | early, so that no sync takes seconds |
//! | during a defragmentation | `with_background_flush` | on a second thread |
//! | during a bulk load | `start_bulk_load` | every 64 MiB, without waiting |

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

/// The maximum number of extents, and so of I/O requests, in a chunk.
const CHUNK_EXTENTS_MAX: usize = 8;

/// The normal chunk size, which a disk writes in a millisecond or two. With smaller chunks, a
/// defragmentation waits for the disk too often to finish in time on a busy machine.
const CHUNK_BYTES: u64 = 1 << 20;

/// A low-latency flush is split into about this many chunks. Under a steady load of puts, a few
/// percent of WAL syncs wait behind a chunk, so the chunk size affects their p99 latency.
const SMALL_CHUNKS_PER_SYNC: u64 = 32;

/// Syncs count as rare if `idle time > RARE_SYNC_IDLE_RATIO * duration of the last flush`. Chunks
/// of the normal size then delay under 1% of the puts of a steady load. Small chunks would delay
/// more puts, because every chunk delays one put of a sequential client.
const RARE_SYNC_IDLE_RATIO: u32 = 100;

/// The smallest chunk size. A disk writes a smaller chunk hardly any faster.
const SMALL_CHUNK_BYTES_MIN: u64 = 128 << 10;

/// Between syncs, flush once this many bytes are dirty.
const EARLY_FLUSH_BYTES: u64 = 16 << 20;

/// Extents count as large if their average size is at least this. Large extents need few I/O
/// requests, even if they are scattered.
const LARGE_EXTENT_BYTES: u64 = 32 << 10;

/// The chunk size for large extents. Under a load of large values, each batch and each WAL sync
/// writes about 4 MiB. Every chunk waits behind such a WAL sync, so the chunks must be large too.
const ASYNC_CHUNK_BYTES: u64 = 8 << 20;

/// Wake the background thread once this many bytes are dirty. With a lower threshold, the pages of
/// each flush would be more scattered.
const BACKGROUND_FLUSH_BYTES: u64 = 8 << 20;

/// Track at most this many extents, which take 1 MiB of memory. Further writes are not tracked, so
/// only the sync flushes them.
const TRACKED_EXTENTS_MAX: usize = 64 << 10;

/// In a bulk load, start write-back each time this many bytes are written. Pages arrive out of
/// order, so a lower threshold would give more and smaller I/O requests.
const BULK_LOAD_FLUSH_BYTES: u64 = 64 << 20;

/// Tracks and flushes the writes to a file since its last sync.
#[derive(Debug)]
pub struct WriteBack {
    file: DeferredDelete,
    /// The file's directory, for `flush_disk_cache`.
    dir: File,
    /// The dirty extents, in the order in which they were written.
    written: Mutex<Vec<Range<u64>>>,
    /// The range that `flush_async` has submitted and not waited for.
    in_flight: Mutex<Range<u64>>,
    /// Held by `flush_in_chunks`, so that two threads do not submit chunks at once.
    flushing: Mutex<()>,
    /// The start and end time of the last low-latency flush that wrote more than the smallest chunk
    /// size.
    last_flush: Mutex<Option<Range<Instant>>>,
    /// The bytes written since write-back was last started. Set only in bulk-load mode.
    bulk_load: OnceLock<AtomicU64>,
}

impl WriteBack {
    /// Opens a separate handle to the file at `path`. Linux reports a write error once per open
    /// handle, so a flush through the engine's handle could hide the error from the engine's sync.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = DeferredDelete::new(File::options().read(true).write(true).open(path)?);
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
        let dir = File::open(dir.unwrap_or(Path::new(".")))?;
        Ok(WriteBack {
            file,
            dir,
            written: Mutex::default(),
            in_flight: Mutex::default(),
            flushing: Mutex::default(),
            last_flush: Mutex::default(),
            bulk_load: OnceLock::new(),
        })
    }

    /// Switches to bulk-load mode permanently. Use this mode when no WAL competes for the disk:
    /// write-back then runs concurrently with the load, and only the sync waits for it.
    pub fn start_bulk_load(&self) {
        self.bulk_load.get_or_init(AtomicU64::default);
    }

    fn is_bulk_load(&self) -> bool {
        self.bulk_load.get().is_some()
    }

    /// The file.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Records a write. It blocks only in a bulk load, if the disk has fallen behind.
    pub fn wrote(&self, offset: u64, bytes: usize) {
        if let Some(unflushed) = self.bulk_load.get() {
            let bytes = bytes as u64;
            if unflushed.fetch_add(bytes, Ordering::Relaxed) + bytes >= BULK_LOAD_FLUSH_BYTES {
                unflushed.store(0, Ordering::Relaxed);
                begin(&self.file, 0, 0);
            }
            return;
        }
        let end = offset + bytes as u64;
        let mut written = self.written.lock();
        if let Some(last) = written.last_mut().filter(|last| last.end == offset) {
            last.end = end;
        } else if written.len() < TRACKED_EXTENTS_MAX {
            written.push(offset..end);
        }
    }

    /// The total size of the recorded writes that are not flushed yet.
    pub fn dirty_bytes(&self) -> u64 {
        self.written.lock().iter().map(|range| range.end - range.start).sum()
    }

    /// Starts flushing early if the next sync would otherwise be slow. Large extents are written
    /// asynchronously while the engine prepares its next commit, and the next call waits for them.
    /// Call this between syncs, on a thread that may block.
    pub fn start_write_back(&self) {
        self.wait_for_in_flight();
        if self.has_large_extents() {
            self.flush_async();
        } else if self.dirty_bytes() >= EARLY_FLUSH_BYTES {
            self.flush();
        }
    }

    /// Whether at least `CHUNK_BYTES` are dirty, and the extents are large on average.
    fn has_large_extents(&self) -> bool {
        let dirty_bytes = self.dirty_bytes();
        let extents = self.written.lock().len() as u64;
        dirty_bytes >= CHUNK_BYTES && dirty_bytes >= extents * LARGE_EXTENT_BYTES
    }

    /// Flushes in large chunks, and leaves the last one in flight.
    fn flush_async(&self) {
        for Chunk { range, .. } in chunks(&self.take_extents(), ASYNC_CHUNK_BYTES, usize::MAX) {
            self.wait_for_in_flight();
            // The gaps in this range have no dirty pages, so one call can cover it.
            begin(&self.file, range.start, range.end - range.start);
            *self.in_flight.lock() = range;
        }
    }

    /// Waits for the chunk that `flush_async` left in flight.
    fn wait_for_in_flight(&self) {
        let in_flight = std::mem::take(&mut *self.in_flight.lock());
        if !in_flight.is_empty() {
            let bytes = in_flight.end - in_flight.start;
            sync_range(&self.file, in_flight.start, bytes, libc::SYNC_FILE_RANGE_WAIT_BEFORE);
            self.flush_disk_cache();
        }
    }

    /// Flushes the disk's write cache (best effort) by syncing the directory. The directory has
    /// almost nothing to write, so the sync has no other effect, at least on ext4.
    fn flush_disk_cache(&self) {
        let _ = self.dir.sync_data();
    }

    /// Removes and returns the dirty extents, sorted by offset.
    fn take_extents(&self) -> Vec<Range<u64>> {
        let mut written = std::mem::take(&mut *self.written.lock());
        written.sort_unstable_by_key(|range| range.start);
        written
    }

    /// Runs `work` while a second thread flushes, so that `work` need not wait for each chunk.
    /// `work` must periodically call the closure that it is passed, which wakes the thread if
    /// enough bytes are dirty.
    pub fn with_background_flush<T>(&self, work: impl FnOnce(&dyn Fn()) -> T) -> T {
        let (wake, wakeups) = mpsc::sync_channel(1);
        thread::scope(|scope| {
            let flush = move || wakeups.iter().for_each(|()| self.flush());
            // If the thread cannot start, everything is flushed at the next sync.
            let _ = thread::Builder::new().name("sending".into()).spawn_scoped(scope, flush);
            let done = work(&|| {
                if self.dirty_bytes() >= BACKGROUND_FLUSH_BYTES {
                    // A full channel means that a wakeup is already pending.
                    let _ = wake.try_send(());
                }
            });
            drop(wake);
            done
        })
    }

    /// Flushes the recorded writes, and waits for them. They are durable only after the next sync,
    /// which also reports any error. Does nothing in a bulk load.
    pub fn flush(&self) {
        self.flush_in_chunks(CHUNK_BYTES);
    }

    /// Like [`WriteBack::flush`], but for the live database, from which a member serves requests. A
    /// small flush uses smaller chunks, unless syncs are rare. Large extents are flushed in large
    /// chunks if the previous commit had large extents too.
    pub fn flush_low_latency(&self) {
        let had_large_extents = !self.in_flight.lock().is_empty();
        if had_large_extents && self.has_large_extents() {
            self.flush_async();
        }
        let total = self.dirty_bytes();
        let now = Instant::now();
        let last = self.last_flush.lock().clone().unwrap_or(now..now);
        self.flush_in_chunks(low_latency_chunk_bytes(total, last.end - last.start, now - last.end));
        // Ignore tiny flushes: a commit may end with a second sync for just its header.
        if total > SMALL_CHUNK_BYTES_MIN {
            *self.last_flush.lock() = Some(now..Instant::now());
        }
    }

    /// Flushes in chunks of at most `bytes_max` bytes, and waits for each.
    fn flush_in_chunks(&self, bytes_max: u64) {
        if self.is_bulk_load() {
            return;
        }
        let _flushing = self.flushing.lock();
        self.wait_for_in_flight();
        let mut cached = 0;
        for Chunk { range, bytes } in chunks(&self.take_extents(), bytes_max, CHUNK_EXTENTS_MAX) {
            if cached + bytes > bytes_max {
                self.flush_disk_cache();
                cached = 0;
            }
            write_and_wait(&self.file, range);
            cached += bytes;
        }
    }
}

/// A range of the file that is flushed with one system call.
struct Chunk {
    range: Range<u64>,
    /// The number of dirty bytes in the range.
    bytes: u64,
}

/// The chunk size for a low-latency flush of `total` bytes. `took` is the duration of the previous
/// flush, and `pause` the time since it ended.
fn low_latency_chunk_bytes(total: u64, took: Duration, pause: Duration) -> u64 {
    if pause > RARE_SYNC_IDLE_RATIO * took {
        return CHUNK_BYTES;
    }
    (total / SMALL_CHUNKS_PER_SYNC)
        .next_multiple_of(SMALL_CHUNK_BYTES_MIN)
        .clamp(SMALL_CHUNK_BYTES_MIN, CHUNK_BYTES)
}

/// Groups the sorted extents in `written` into chunks of at most `bytes_max` dirty bytes and
/// `extents_max` extents.
fn chunks(written: &[Range<u64>], bytes_max: u64, extents_max: usize) -> Vec<Chunk> {
    let mut chunks: Vec<Chunk> = Vec::new();
    let mut extents = extents_max;
    for range in written {
        // Extents may overlap, so skip the bytes that the last chunk already covers.
        let mut start = chunks.last().map_or(range.start, |last| last.range.end.max(range.start));
        while start < range.end {
            let adjoins = chunks.last().is_some_and(|last| last.range.end == start);
            let full = chunks.last().is_none_or(|last| last.bytes == bytes_max);
            if full || (extents == extents_max && !adjoins) {
                chunks.push(Chunk { range: start..start, bytes: 0 });
                extents = 1;
            } else if !adjoins {
                extents += 1;
            }
            let last = chunks.last_mut().expect("one was pushed");
            last.range.end = range.end.min(start + bytes_max - last.bytes);
            last.bytes += last.range.end - start;
            start = last.range.end;
        }
    }
    chunks
}

/// Starts write-back of `bytes` bytes at `offset`, without waiting for it. If `bytes` is 0, the
/// range extends to the end of the file.
pub fn begin(file: &File, offset: u64, bytes: u64) {
    sync_range(file, offset, bytes, libc::SYNC_FILE_RANGE_WRITE);
}

/// Evicts the file's clean pages from the page cache, so that later reads see what is on disk.
/// After a failed sync, Linux may mark pages as clean that were never written.
pub fn forget(file: &File) {
    use std::os::fd::AsRawFd;

    // SAFETY: the descriptor is open, and the call takes no pointers.
    unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
}

pub(crate) fn write_and_wait(file: &File, chunk: Range<u64>) {
    const WRITE_AND_WAIT: libc::c_uint = libc::SYNC_FILE_RANGE_WAIT_BEFORE
        | libc::SYNC_FILE_RANGE_WRITE
        | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    sync_range(file, chunk.start, chunk.end - chunk.start, WRITE_AND_WAIT);
}

/// Calls `sync_file_range`, and ignores errors: the file system may not support the call, and the
/// next sync reports any write error.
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
        chunks(written, CHUNK_BYTES, CHUNK_EXTENTS_MAX)
            .into_iter()
            .map(|chunk| chunk.range)
            .collect()
    }

    #[test]
    fn scattered_pages_go_a_few_at_a_time() {
        let written: Vec<_> = (0..20).map(|n| page(n * 10)).collect();
        let expected = [page(0).start..page(70).end, page(80).start..page(150).end];
        let rest = page(160).start..page(190).end;
        assert_eq!(ranges(&written), [&expected[..], &[rest]].concat());
    }

    #[test]
    fn a_large_extent_is_split_and_overlaps_are_flushed_once() {
        let end = 2 * CHUNK_BYTES + PAGE;
        let written = [0..end, PAGE..2 * PAGE, end - PAGE..end + PAGE];
        let expected = [0..CHUNK_BYTES, CHUNK_BYTES..2 * CHUNK_BYTES, 2 * CHUNK_BYTES..end + PAGE];
        assert_eq!(ranges(&written), expected);
    }

    #[test]
    fn small_flushes_use_smaller_chunks_of_whole_pages_unless_syncs_are_rare() {
        let kib = |took, pause| {
            let [took, pause] = [took, pause].map(Duration::from_millis);
            [0, 3000, 5000, 20_000, 1 << 20]
                .map(|total| low_latency_chunk_bytes(total << 10, took, pause) >> 10)
        };
        // The cases are the first sync, a high load, and a slow disk.
        for (took, pause) in [(0, 0), (20, 250), (50, 3500)] {
            assert_eq!(kib(took, pause), [128, 128, 256, 640, 1024]);
        }
        assert_eq!(kib(20, 3500), [1024; 5]);
    }

    #[test]
    fn nothing_written_is_nothing_to_flush() {
        assert_eq!(ranges(&[]), []);
        assert_eq!(ranges(&[5..5, 7..7]), []);
    }

    /// Every written byte is in a chunk, and no chunk is too large.
    #[test]
    fn chunks_cover_all_writes_within_the_size_limit() {
        for stride in 1..40 {
            let mut written: Vec<_> = (0..500_u64).map(|n| page(n * stride % 397)).collect();
            written.sort_unstable_by_key(|range| range.start);
            let chunks = chunks(&written, CHUNK_BYTES, CHUNK_EXTENTS_MAX);
            let holds = |chunk: &Chunk, of: &Range<u64>| {
                chunk.range.start <= of.start && of.end <= chunk.range.end
            };
            for range in &written {
                assert!(chunks.iter().any(|chunk| holds(chunk, range)));
            }
            written.dedup();
            for chunk in &chunks {
                let held = written.iter().filter(|range| holds(chunk, range)).count() as u64;
                assert_eq!(held * PAGE, chunk.bytes);
                assert!(chunk.bytes <= CHUNK_BYTES);
            }
        }
    }

    #[test]
    fn an_early_flush_starts_at_its_threshold() {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let write_back = WriteBack::open(&path).unwrap();
        for n in 1..EARLY_FLUSH_BYTES / PAGE {
            write_back.wrote(2 * n * PAGE, PAGE as usize);
        }
        write_back.start_write_back();
        assert_eq!(write_back.dirty_bytes(), EARLY_FLUSH_BYTES - PAGE);
        write_back.wrote(0, PAGE as usize);
        write_back.start_write_back();
        assert_eq!(write_back.dirty_bytes(), 0);
    }

    #[test]
    fn large_extents_are_flushed_asynchronously() {
        const LARGE: u64 = 64 << 10;
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let write_back = WriteBack::open(&path).unwrap();
        let in_flight = || write_back.in_flight.lock().clone();
        // Each case has the size of a page, the number of pages written, and the first page that is
        // still in flight afterwards.
        for (bytes, count, first) in [
            (LARGE, 10, None),
            (LARGE, 20, Some(1)),
            (PAGE, 400, None),
            (LARGE, 200, Some(129)),
            (LARGE, 300, Some(257)),
        ] {
            for n in (1..=count).rev() {
                write_back.wrote(2 * n * LARGE, bytes as usize);
            }
            write_back.start_write_back();
            let expected = first.map_or(0..0, |first| 2 * first * LARGE..(2 * count + 1) * LARGE);
            assert_eq!(in_flight(), expected, "{count} pages");
            assert_eq!(write_back.dirty_bytes() == 0, first.is_some(), "{count} pages");
            write_back.flush();
            assert_eq!((in_flight(), write_back.dirty_bytes()), (0..0, 0));
        }
    }

    #[test]
    fn a_background_flush_starts_at_its_threshold() {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let write_back = WriteBack::open(&path).unwrap();
        let write = |bytes| {
            write_back.with_background_flush(|written| {
                write_back.wrote(0, bytes);
                written();
            });
            write_back.dirty_bytes()
        };
        assert_eq!(write(BACKGROUND_FLUSH_BYTES as usize - 1), BACKGROUND_FLUSH_BYTES - 1);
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
        write_back.flush();
        assert!(write_back.written.lock().is_empty());
        let mut read = [0; PAGE as usize];
        file.read_exact_at(&mut read, 300 * PAGE).unwrap();
        assert_eq!(read, [44; PAGE as usize]);

        write_back.start_bulk_load();
        file.write_all_at(&[9; PAGE as usize], 300 * PAGE).unwrap();
        write_back.wrote(300 * PAGE, BULK_LOAD_FLUSH_BYTES as usize);
        assert!(write_back.written.lock().is_empty());
        write_back.flush();
        file.read_exact_at(&mut read, 300 * PAGE).unwrap();
        assert_eq!(read, [9; PAGE as usize]);
    }
}
