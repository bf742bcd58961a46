//! The writes and syncs of a log and of an engine, without any content.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;

/// The flag that lets writes pass the page cache.
const O_DIRECT: i32 = if cfg!(target_arch = "aarch64") { 0o200_000 } else { 0o40_000 };

const BLOCK: u64 = 4096;

/// A disk fetches long writes quickest from a huge page.
const HUGE_PAGE: usize = 2 << 20;
const MADV_HUGEPAGE: i32 = 14;

/// The longest write, and the length of each write to the engine's file.
pub const PIECE: u64 = 1 << 20;

/// The engine's file may lag by so many pieces.
const LAG_PIECES: usize = 32;

/// Short syncs go round and round in a file of this length, because a sync is quickest over earlier bytes. Other files are
/// allocated in such steps.
pub const SEGMENT: u64 = 64 << 20;

/// A longer sync goes to new space. etcd's log needs zeros behind its end, and to write them would take longer.
const SHORT_MAX: u64 = 256 << 10;

unsafe extern "C" {
    safe fn posix_fallocate(file: i32, from: i64, length: i64) -> i32;
    fn madvise(from: *const u8, length: usize, advice: i32) -> i32;
}

/// A file without a name that is written past the page cache.
struct Uncached {
    file: File,
    blocks: &'static [u8],
}

impl Uncached {
    fn create(dir: &Path) -> io::Result<Self> {
        let path = dir.join(format!("quorate-limits-{}", std::process::id()));
        File::create(&path)?;
        let open = |flags| File::options().write(true).custom_flags(flags).open(&path);
        let file = open(O_DIRECT).or_else(|_| open(0))?;
        fs::remove_file(path)?;
        let memory = vec![0_u8; 2 * HUGE_PAGE].leak();
        let start = memory.as_ptr().addr().wrapping_neg() % HUGE_PAGE;
        let blocks = &mut memory[start..][..HUGE_PAGE];
        // SAFETY: this advice changes no content of the memory.
        unsafe { madvise(blocks.as_ptr(), HUGE_PAGE, MADV_HUGEPAGE) };
        blocks.fill(1);
        Ok(Uncached { file, blocks })
    }

    /// Writes the blocks that have the bytes `from..to`.
    fn write(&self, from: u64, to: u64) -> io::Result<()> {
        let (from, to) = (from - from % BLOCK, to.next_multiple_of(BLOCK));
        let piece = |at| self.file.write_all_at(&self.blocks[..PIECE.min(to - at) as usize], at);
        (from..to).step_by(PIECE as usize).try_for_each(piece)
    }

    /// The same in new space.
    fn extend(&self, from: u64, to: u64) -> io::Result<()> {
        let allocated = self.file.metadata()?.len();
        if allocated < to {
            // Without it, the write finds its own space.
            posix_fallocate(self.file.as_raw_fd(), allocated as i64, SEGMENT as i64);
        }
        self.write(from, to)
    }
}

#[derive(Default)]
struct Ends {
    received: u64,
    synced: u64,
    is_syncing: bool,
}

pub struct Log {
    /// The file for short syncs, and that for long ones.
    files: [Uncached; 2],
    ends: Mutex<Ends>,
    has_synced: Condvar,
    /// The places of the pieces that the engine's file is to get.
    engine: SyncSender<u64>,
}

impl Log {
    /// So many bytes of the file for short syncs are written at once.
    pub fn create(dir: &Path, filled: u64) -> io::Result<Arc<Self>> {
        let (files, second) =
            ([Uncached::create(dir)?, Uncached::create(dir)?], Uncached::create(dir)?);
        files[0].write(0, filled)?;
        files[0].file.sync_all()?;
        let (engine, pieces) = sync_channel(LAG_PIECES);
        thread::spawn(move || pieces.iter().try_for_each(|at| second.extend(at, at + PIECE)));
        Ok(Arc::new(Log { files, ends: Mutex::default(), has_synced: Condvar::new(), engine }))
    }

    /// The bytes that are on disk.
    pub fn synced(&self) -> u64 {
        self.ends.lock().expect("no thread panics").synced
    }

    fn sync(&self, from: u64, to: u64) -> io::Result<()> {
        let [short, long] = &self.files;
        if to - from > SHORT_MAX {
            return long.extend(from, to).and_then(|()| long.file.sync_data());
        }
        let at = from % (SEGMENT - SHORT_MAX);
        short.write(at, at + to - from).and_then(|()| short.file.sync_data())
    }

    /// Waits until so many more bytes are on disk. Callers that come during a sync share the next.
    pub fn append(&self, bytes: u64) -> io::Result<()> {
        let mut ends = self.ends.lock().expect("no thread panics");
        ends.received += bytes;
        let own = ends.received;
        let waits = |ends: &mut Ends| ends.is_syncing && ends.synced < own;
        let mut ends = self.has_synced.wait_while(ends, waits).expect("no thread panics");
        if ends.synced >= own {
            return Ok(());
        }
        let (from, to) = (ends.synced, ends.received);
        ends.is_syncing = true;
        drop(ends);
        if let Err(error) = self.sync(from, to) {
            // Other callers would wait for ever.
            eprintln!("cannot write the log: {error}");
            std::process::exit(1);
        }
        for piece in from / PIECE..to / PIECE {
            self.engine.send(piece * PIECE).map_err(io::Error::other)?;
        }
        let mut ends = self.ends.lock().expect("no thread panics");
        (ends.synced, ends.is_syncing) = (to, false);
        self.has_synced.notify_all();
        Ok(())
    }
}
