//! The database of a snapshot that is being sent to a member or a client.
//!
//! It is streamed from a view of the engine. While the view is open, the engine cannot reuse freed
//! pages, and grows with each write. So if the reader is slow, the rest goes to a temporary file at
//! full speed, and the view is closed. Without room for that file, the stream is aborted if its
//! reader stalls, or if the pages that it holds are about to fill the disk.

mod queue;
#[cfg(test)]
mod tests;
mod writer;

use std::cell::Cell;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use engine_api::View;
use quorate_core::bbolt::{
    ExportTarget, Layout, PAGE_BYTES, WriteError, with_tables, write_tables_head_last,
};

use self::queue::Queue;
use self::writer::Writer;

/// A transfer whose receiver reads nothing for this long has failed.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A reader counts as slow once it has read nothing for this long. A receiver that keeps up may
/// pause for a sync of its disk.
pub const SLOW_AFTER: Duration = Duration::from_secs(5);

/// The permission to keep a temporary file. It ends when the last clone is dropped.
pub trait Permit: std::fmt::Debug + Send + Sync {
    /// Whether the file has to go, because writes need its space.
    fn is_revoked(&self) -> bool;
}

/// How a database is sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Form {
    /// A bbolt file. Its first pages depend on all rows, so a first pass counts them.
    File,
    /// A [`head_last`](quorate_core::bbolt::head_last) stream, which takes one pass.
    HeadLast,
}

/// A database that can be read once, with blocking reads. Dropping it cancels its producer.
#[derive(Debug)]
pub struct Database {
    pub form: Form,
    /// The length of a file. For [`Form::HeadLast`], the engine's live bytes, which are near it.
    pub size: u64,
    queue: Arc<Queue>,
    /// The unread part of the last chunk.
    rest: Bytes,
}

impl Database {
    /// Returns a file that is in memory, or whose reader gets an error.
    pub fn of_file(file: Result<Bytes, String>) -> Self {
        let (queue, rest) = (Arc::<Queue>::default(), file.clone().unwrap_or_default());
        queue.end(file.map(drop));
        Database { form: Form::File, size: rest.len() as u64, queue, rest }
    }

    /// Whether writes need the space of the temporary file. A reader that waits has to drop the
    /// database then.
    pub fn is_revoked(&self) -> bool {
        self.queue.is_revoked()
    }

    /// Returns up to `bytes_max` bytes, or `None` at the end. If `bytes_max` is a power of two up
    /// to 256 KiB, only the last chunk is shorter.
    ///
    /// # Errors
    /// Fails on an I/O error or a checksum mismatch, or with the reason why the stream was aborted.
    pub fn read_chunk(&mut self, bytes_max: usize) -> io::Result<Option<Bytes>> {
        if self.rest.is_empty() {
            let Some(chunk) = self.queue.pop()? else { return Ok(None) };
            self.rest = chunk;
        }
        Ok(Some(self.rest.split_to(bytes_max.min(self.rest.len()))))
    }
}

impl io::Read for Database {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let chunk = self.read_chunk(buffer.len())?.unwrap_or_default();
        buffer[..chunk.len()].copy_from_slice(&chunk);
        Ok(chunk.len())
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        self.queue.close();
    }
}

/// Produces a [`Database`] from a view.
pub struct Producer<'a> {
    pub target: ExportTarget,
    pub form: Form,
    /// The directory for a temporary file, on the engine's disk.
    pub dir: &'a Path,
    /// The free space in `dir`, if it is known.
    pub free_bytes: &'a dyn Fn() -> Option<u64>,
    /// The current size of the engine's files.
    pub engine_bytes: &'a dyn Fn() -> u64,
    /// The part of that size that holds no live data.
    pub unused_bytes: &'a dyn Fn() -> u64,
    /// With less free space, the stream ends if it makes the engine grow, and calls `on_full`.
    pub free_bytes_min: u64,
    pub on_full: &'a dyn Fn(),
    /// The size of the engine's live data.
    pub live_bytes: u64,
    /// Without this, no temporary file is made.
    pub permit: Cell<Option<Arc<dyn Permit>>>,
    /// [`SLOW_AFTER`] and [`STALL_TIMEOUT`], except in tests.
    pub slow_after: Duration,
    pub stall_timeout: Duration,
    /// Polled for cancellation until the database is delivered. After that, dropping the database
    /// cancels the work.
    pub is_wanted: &'a dyn Fn() -> bool,
}

impl Producer<'_> {
    /// Passes the database to `deliver`, and returns when `view` is no longer needed. The database
    /// is written after `deliver` returns, so another thread must read it.
    ///
    /// # Errors
    /// Engine and I/O errors. If the database was already delivered, its reader gets the error too.
    pub fn run(&self, view: &dyn View, deliver: impl FnOnce(Database)) -> Result<(), WriteError> {
        let queue = Arc::<Queue>::default();
        let mut writer = Writer::new(self, queue.clone());
        let layout = self.plan(view, &writer)?;
        let size = layout.map_or(self.live_bytes, |layout| layout.bytes());
        writer.expect(size);
        deliver(Database { form: self.form, size, queue: queue.clone(), rest: Bytes::new() });
        let written = match layout {
            Some(layout) => with_tables(view, self.target, |it| layout.write(&mut writer, it)),
            None => write_tables_head_last(view, self.target, &mut writer),
        };
        if let Err(error) = &written {
            tracing::warn!(%error, "gave up streaming a snapshot");
        }
        queue.end(written.as_ref().map_err(ToString::to_string).copied());
        written
    }

    /// Makes the first pass, if the form needs one.
    fn plan(&self, view: &dyn View, writer: &Writer<'_>) -> Result<Option<Layout>, WriteError> {
        with_tables(view, self.target, |buckets| {
            writer.watching(buckets, |buckets| match self.form {
                Form::File => Ok(Some(Layout::plan(buckets, PAGE_BYTES)?)),
                Form::HeadLast => Ok(None),
            })
        })
    }
}

fn receiver_gone() -> io::Error {
    io::Error::other("its receiver is gone")
}
