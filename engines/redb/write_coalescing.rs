//! Buffers page writes, so that adjacent pages can be written together.
//!
//! redb writes one page at a time, and often writes adjacent pages far apart in time. A page in a
//! long run costs the file system less than half as much. Buffered pages take memory, so they are
//! buffered only during a durable commit, which writes most of them, and during a bulk load.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use engine_shared::files::write_parts;
use engine_shared::write_back::WriteBack;
use parking_lot::{RwLock, RwLockUpgradableReadGuard as Turn};

/// The size of the buffer. It exceeds redb's default write buffer, so that few adjacent pages are
/// missing from a run.
const BUFFERED_MAX: usize = 32 << 20;

/// A page of at least this length is a long run by itself.
const LONG_PAGE: usize = 32 << 10;

/// The write buffer of a file. Only one thread writes at a time, and reads do not wait for its I/O.
#[derive(Default, Debug)]
pub(crate) struct WriteBuffer(RwLock<Pages>);

#[derive(Default, Debug)]
struct Pages {
    /// The buffered pages, keyed by file offset. No two overlap.
    pages: BTreeMap<u64, Box<[u8]>>,
    bytes: usize,
    /// The number of calls of [`WriteBuffer::begin`] without a matching [`WriteBuffer::end`].
    reasons: usize,
}

impl Pages {
    /// Returns the buffered pages that overlap the range `bytes` of the file.
    fn within(&self, bytes: Range<u64>) -> impl Iterator<Item = (u64, &[u8])> {
        let before = self.pages.range(..bytes.end).rev().map(|(at, page)| (*at, &**page));
        before.take_while(move |(at, page)| at + page.len() as u64 > bytes.start)
    }
}

impl WriteBuffer {
    /// Starts buffering writes.
    pub(crate) fn begin(&self) {
        self.0.write().reasons += 1;
    }

    /// Undoes one call of [`WriteBuffer::begin`], and writes all buffered pages.
    pub(crate) fn end(&self, file: &WriteBack) -> io::Result<()> {
        self.0.write().reasons -= 1;
        self.flush(file)
    }

    /// Writes a page, or adds it to the buffer.
    ///
    /// # Errors
    /// The I/O error of a failed write. All buffered pages are kept in that case.
    pub(crate) fn write(&self, offset: u64, page: &[u8], file: &WriteBack) -> io::Result<()> {
        let mut turn = self.0.upgradable_read();
        let replaces = turn.pages.get(&offset).is_some_and(|old| old.len() == page.len());
        let overlaps = || turn.within(offset..offset + page.len() as u64).next().is_some();
        if !replaces && (turn.bytes >= BUFFERED_MAX || overlaps()) {
            flush(&mut turn, file)?;
        }
        if !replaces && (turn.reasons == 0 || !(1..LONG_PAGE).contains(&page.len())) {
            return write_run(&[page], offset, file);
        }
        let page = Box::<[u8]>::from(page);
        let mut waiting = Turn::upgrade(turn);
        waiting.bytes += if replaces { 0 } else { page.len() };
        waiting.pages.insert(offset, page);
        Ok(())
    }

    /// Fills `out` from `offset`, overlaying the buffered pages on the file's content. `read` reads
    /// the same range from the file.
    pub(crate) fn read(
        &self,
        offset: u64,
        out: &mut [u8],
        read: impl FnOnce(&mut [u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let end = offset + out.len() as u64;
        let waiting = self.0.read();
        if waiting.within(offset..end).next().is_none() {
            // Release the lock, because the read may be slow. redb never writes a page while it is
            // being read.
            drop(waiting);
            return read(out);
        }
        // Usually one buffered page covers the entire range, and the file need not be read.
        if waiting.pages.get(&offset).is_none_or(|page| page.len() < out.len()) {
            read(out)?;
        }
        for (at, page) in waiting.within(offset..end) {
            let (from, to) = (at.max(offset), end.min(at + page.len() as u64));
            let shared = |start: u64| (from - start) as usize..(to - start) as usize;
            out[shared(offset)].copy_from_slice(&page[shared(at)]);
        }
        Ok(())
    }

    /// Writes all buffered pages.
    ///
    /// # Errors
    /// The I/O error of a failed write. All buffered pages are kept in that case.
    pub(crate) fn flush(&self, file: &WriteBack) -> io::Result<()> {
        flush(&mut self.0.upgradable_read(), file)
    }
}

fn flush(turn: &mut Turn<'_, Pages>, file: &WriteBack) -> io::Result<()> {
    let mut pages = turn.pages.iter().peekable();
    while let Some((start, page)) = pages.next() {
        let mut run = vec![&**page];
        let mut end = start + page.len() as u64;
        while let Some((_, page)) = pages.next_if(|(offset, _)| **offset == end) {
            run.push(page);
            end += page.len() as u64;
        }
        write_run(&run, *start, file)?;
    }
    // Free the pages after releasing the write lock, so that readers do not wait for the
    // deallocation.
    let _written = turn.with_upgraded(|waiting| {
        waiting.bytes = 0;
        std::mem::take(&mut waiting.pages)
    });
    Ok(())
}

fn write_run(run: &[&[u8]], at: u64, file: &WriteBack) -> io::Result<()> {
    write_parts(file.file(), run, at)?;
    file.wrote(at, run.iter().map(|page| page.len()).sum());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_that_cannot_be_written_stay_and_fail_each_flush() {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let (write_buffer, file) = (WriteBuffer::default(), WriteBack::open(&path).unwrap());
        // No file can be this long, so the write fails.
        let beyond = i64::MAX as u64 - 1;
        write_buffer.begin();
        for (offset, byte) in [(0, 1), (beyond, 2)] {
            write_buffer.write(offset, &[byte; 4096], &file).unwrap();
        }
        assert!(write_buffer.flush(&file).is_err());
        assert!(write_buffer.end(&file).is_err());
        for (offset, byte) in [(0, 1), (beyond, 2)] {
            let mut page = [0; 4096];
            write_buffer.read(offset, &mut page, |_| panic!("the file was read")).unwrap();
            assert_eq!(page, [byte; 4096]);
        }
    }
}
