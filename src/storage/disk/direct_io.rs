//! Appends to a file with direct I/O (`O_DIRECT`).
//!
//! A WAL segment or a snapshot is written once, and read only at the next start. In the page cache,
//! each of its pages would have to be allocated, filled, looked up again by the sync and freed, and
//! would evict a page of the engine.
//!
//! A direct write must cover entire blocks, so it rewrites the existing bytes of its first block
//! and pads its last block with zeros. The page cache would write the same bytes to the disk.

use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use nix::fcntl::{FcntlArg, OFlag, fcntl};

/// The alignment of a write's offset, length and buffer address. A disk with larger blocks rejects
/// the write.
pub const BLOCK: usize = 4096;
/// The maximum size of a single write.
const PIECE_MAX: usize = 1 << 20;

thread_local! {
    /// The buffer is per thread rather than per file, because full WAL segments stay open and would
    /// keep their buffers.
    static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// The direct I/O state of an open file.
#[derive(Default, Debug)]
pub(super) struct DirectIo {
    /// Whether `O_DIRECT` is currently set on the file.
    is_on: bool,
    /// Whether the file system has rejected direct I/O.
    is_refused: bool,
    /// The end of the last append, if nothing else has changed the file since.
    end: Option<u64>,
    /// The content of the partial last block, up to `end`.
    begun: Vec<u8>,
}

impl DirectIo {
    /// Writes `bytes` at `at`, followed by at least `zeros` zeros. Returns `false` if the file can
    /// only be written through the page cache.
    pub fn append(&mut self, file: &File, bytes: &[u8], at: u64, zeros: u64) -> io::Result<bool> {
        if self.is_refused {
            return Ok(false);
        }
        match self.write(file, bytes, at, zeros) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                self.is_refused = true;
                self.leave(file).map(|()| false)
            }
            written => written.map(|()| true),
        }
    }

    /// Turns direct I/O off, so that the file can be used for something other than appends.
    pub fn leave(&mut self, file: &File) -> io::Result<()> {
        self.end = None;
        self.switch(file, false)
    }

    fn switch(&mut self, file: &File, on: bool) -> io::Result<()> {
        if self.is_on != on {
            fcntl(file, FcntlArg::F_SETFL(if on { OFlag::O_DIRECT } else { OFlag::empty() }))?;
            self.is_on = on;
        }
        Ok(())
    }

    fn write(&mut self, file: &File, bytes: &[u8], at: u64, zeros: u64) -> io::Result<()> {
        let before = (at % BLOCK as u64) as usize;
        let from = at - before as u64;
        if self.end.take() != Some(at) {
            self.begun.resize(before, 0);
            if before > 0 {
                self.switch(file, false)?;
                file.read_exact_at(&mut self.begun, from)?;
            }
        }
        self.switch(file, true)?;
        let end = at + bytes.len() as u64;
        write_blocks(file, &self.begun, bytes, from, (end + zeros).next_multiple_of(BLOCK as u64))?;
        let kept = (end % BLOCK as u64) as usize;
        if let Some(last) = bytes.len().checked_sub(kept) {
            self.begun.clear();
            self.begun.extend_from_slice(&bytes[last..]);
        } else {
            self.begun.extend_from_slice(bytes);
        }
        self.end = Some(end);
        Ok(())
    }
}

/// Writes `begun` and `bytes` at `from`, and zeros up to `to`.
fn write_blocks(
    file: &File,
    mut begun: &[u8],
    mut bytes: &[u8],
    mut from: u64,
    to: u64,
) -> io::Result<()> {
    while from < to {
        let length = (to - from).min(PIECE_MAX as u64) as usize;
        let (part, later) = bytes.split_at(bytes.len().min(length - begun.len()));
        BUFFER.with_borrow_mut(|buffer| {
            let blocks = aligned(buffer, length);
            let (data, padding) = blocks.split_at_mut(begun.len() + part.len());
            data[..begun.len()].copy_from_slice(begun);
            data[begun.len()..].copy_from_slice(part);
            padding.fill(0);
            file.write_all_at(blocks, from)
        })?;
        (begun, bytes, from) = (&[], later, from + length as u64);
    }
    Ok(())
}

/// Returns `length` bytes of `buffer` that are aligned to [`BLOCK`]. The buffer grows as needed.
fn aligned(buffer: &mut Vec<u8>, length: usize) -> &mut [u8] {
    if buffer.len() < length + BLOCK {
        *buffer = vec![0; length.next_power_of_two() + BLOCK];
    }
    let start = buffer.as_ptr().addr().wrapping_neg() % BLOCK;
    &mut buffer[start..][..length]
}

#[cfg(test)]
mod tests {
    use crate::disk::{Disk, OpenMode, OsDisk, read_file};

    use super::*;

    /// Mixes appends of various lengths and block offsets with other operations on the file.
    #[test]
    fn a_file_holds_what_was_appended() {
        needs::require!(Slow);
        let dir = tempfile::tempdir().unwrap();
        for seed in 0..4 {
            let (path, mut random) = (dir.path().join("log"), fastrand::Rng::with_seed(seed));
            let mut file = OsDisk.open(&path, OpenMode::Truncate).unwrap();
            let (mut expected, mut zeroed) = (Vec::new(), 0);
            for step in 0..60 {
                let at = expected.len();
                let to_border = BLOCK - at % BLOCK;
                let lengths = [0, 1, to_border - 1, to_border, to_border + 1, BLOCK, 3 * BLOCK + 5];
                let length =
                    if step == 30 { PIECE_MAX + 9 } else { random.choice(lengths).unwrap() };
                let bytes: Vec<u8> = (0..length).map(|_| random.u8(1..)).collect();
                let zeros = if step == 40 { PIECE_MAX } else { random.usize(..3) * 3000 };
                file.append_at(&bytes, at as u64, zeros as u64).unwrap();
                expected.extend(bytes);
                zeroed = zeroed.max(expected.len() + zeros);

                let last = expected.len().saturating_sub(1);
                match random.u8(..12) {
                    0 => file = OsDisk.open(&path, OpenMode::Write).unwrap(),
                    1 if !expected.is_empty() => {
                        expected[last] ^= 0xff;
                        file.write_at(&expected[last..], last as u64).unwrap();
                    }
                    2 => {
                        let mut read = vec![0; expected.len() - last];
                        file.read_at(&mut read, last as u64).unwrap();
                        assert_eq!(read, expected[last..], "seed {seed}, step {step}");
                    }
                    3 => {
                        expected.truncate(last);
                        file.set_size(last as u64).unwrap();
                        zeroed = last;
                    }
                    _ => {}
                }
                let found = read_file(&OsDisk, &path).unwrap();
                let lengths = zeroed..=zeroed.next_multiple_of(BLOCK);
                assert!(lengths.contains(&found.len()), "seed {seed}, step {step}");
                let mut whole = expected.clone();
                whole.resize(found.len(), 0);
                assert!(found == whole, "seed {seed}, step {step}");
            }
        }
    }

    /// No other test would catch a misaligned buffer, because the write falls back to the page
    /// cache.
    #[test]
    fn the_buffer_stays_aligned_as_it_grows() {
        let mut buffer = Vec::new();
        for length in [BLOCK, 3 * BLOCK, 4 * BLOCK, PIECE_MAX, BLOCK] {
            let blocks = aligned(&mut buffer, length);
            assert_eq!((blocks.as_ptr().addr() % BLOCK, blocks.len()), (0, length));
        }
    }

    #[test]
    fn a_file_that_refuses_is_left_to_the_cache() {
        let file = File::options().write(true).open("/dev/null").unwrap();
        let mut direct_io = DirectIo::default();
        assert!(!direct_io.append(&file, b"record", 0, 0).unwrap());
        assert!(direct_io.is_refused && !direct_io.is_on);
    }
}
