//! The database of a snapshot that is being sent to a member or a client.
//!
//! It is [spooled](crate::spool) if the disk has space, so that a slow receiver keeps no view of
//! the engine open. Otherwise it is streamed from the view. The receiver cannot tell the
//! difference.

mod stream;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::io::{self, ErrorKind, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use engine_api::View;
use engine_shared::deferred_delete::DeferredDelete;
use quorate_core::bbolt::{ExportTarget, WriteError};
use quorate_core::repair::policy::copy_bytes;

use crate::export::verify_read_back;
use crate::spool::{RESERVE_BYTES, SpoolFile, spool};

/// A transfer whose receiver reads nothing for this long has failed.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The permission to keep a temporary file. It ends when the last clone is dropped.
pub trait Permit: std::fmt::Debug + Send + Sync {
    /// Whether the file has to go, because writes need its space.
    fn is_revoked(&self) -> bool;
}

/// A bbolt file that can be read once, with blocking reads. The last read fails if the bytes do not
/// match `crc32c`.
#[derive(Debug)]
pub struct Database {
    pub size: u64,
    pub crc32c: u32,
    source: Source,
    permit: Option<Arc<dyn Permit>>,
    read_bytes: u64,
    read_crc32c: u32,
}

#[derive(Debug)]
enum Source {
    Spooled(DeferredDelete),
    Streamed(stream::Reader),
}

impl Database {
    fn new(source: Source, size: u64, crc32c: u32) -> Self {
        Database { size, crc32c, source, permit: None, read_bytes: 0, read_crc32c: 0 }
    }

    /// The permit of the temporary file. A reader that waits has to drop the database once this is
    /// revoked.
    pub fn permit(&self) -> Option<Arc<dyn Permit>> {
        self.permit.clone()
    }

    /// The bytes that are still to be read.
    pub fn remaining(&self) -> u64 {
        self.size - self.read_bytes
    }

    /// Returns the next `bytes_max` bytes, or all that remain.
    ///
    /// # Errors
    /// Fails on an I/O error or a checksum mismatch, or with the reason why the stream was aborted.
    pub fn read_chunk(&mut self, bytes_max: usize) -> io::Result<Bytes> {
        let mut chunk = vec![0; self.remaining().min(bytes_max as u64) as usize];
        self.read_exact(&mut chunk)?;
        Ok(chunk.into())
    }
}

impl From<SpoolFile> for Database {
    fn from(SpoolFile { file, size, crc32c }: SpoolFile) -> Self {
        Database::new(Source::Spooled(DeferredDelete::new(file)), size, crc32c)
    }
}

impl Read for Database {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.permit.as_ref().is_some_and(|permit| permit.is_revoked()) {
            let why = "the disk is nearly full, and writes need the space of the temporary copy";
            return Err(io::Error::new(ErrorKind::StorageFull, why));
        }
        let wanted = self.remaining().min(buffer.len() as u64) as usize;
        let buffer = &mut buffer[..wanted];
        match &mut self.source {
            Source::Spooled(file) => (&**file).read_exact(buffer)?,
            Source::Streamed(reader) => reader.read_exact(buffer)?,
        }
        self.read_bytes += wanted as u64;
        self.read_crc32c = crc32c::crc32c_append(self.read_crc32c, buffer);
        if self.remaining() == 0 {
            verify_read_back(self.crc32c, self.read_crc32c)?;
        }
        Ok(wanted)
    }
}

/// Produces a [`Database`] from a view.
pub struct Producer<'a> {
    pub target: ExportTarget,
    /// The directory for a temporary file, on the engine's disk.
    pub dir: &'a Path,
    /// The free space in `dir`, if it is known.
    pub free_bytes: &'a dyn Fn() -> Option<u64>,
    /// The size of the engine's live data, from which the size of the file is estimated.
    pub live_bytes: u64,
    /// Without this, the database is streamed.
    pub permit: Cell<Option<Arc<dyn Permit>>>,
    pub stall_timeout: Duration,
    /// Polled for cancellation until the database is delivered. After that, dropping the database
    /// cancels the work.
    pub is_wanted: &'a dyn Fn() -> bool,
}

impl Producer<'_> {
    /// Passes the database to `deliver`, and returns when `view` is no longer needed. A streamed
    /// database is written after `deliver` returns, so another thread must read it.
    ///
    /// # Errors
    /// Engine and I/O errors. If the database was already delivered, its reader gets the error too.
    pub fn run(&self, view: &dyn View, deliver: impl FnOnce(Database)) -> Result<(), WriteError> {
        let needed = copy_bytes(self.live_bytes).saturating_add(RESERVE_BYTES);
        let free = (self.free_bytes)();
        if let Some(permit) = self.permit.take().filter(|_| free.is_none_or(|free| free >= needed))
        {
            let free = || if permit.is_revoked() { Some(0) } else { (self.free_bytes)() };
            match spool(view, self.target, self.dir, &free, self.is_wanted) {
                // The estimate was too low, or something else has taken the space.
                Err(WriteError::Io(error))
                    if matches!(
                        error.kind(),
                        ErrorKind::StorageFull | ErrorKind::QuotaExceeded
                    ) => {}
                spooled => {
                    let permit = Some(permit);
                    return spooled.map(|file| deliver(Database { permit, ..file.into() }));
                }
            }
        }
        tracing::info!(
            dir = %self.dir.display(),
            "free-bytes" = free,
            "needed-bytes" = needed,
            "streaming a snapshot, because the disk has no room for a temporary copy"
        );
        stream::run(self, view, deliver)
    }
}
