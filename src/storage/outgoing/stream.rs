//! Streams a database from a view of the engine, without a file.
//!
//! The size, checksum and header of a bbolt file are sent first but depend on all rows, so the view
//! is read twice. While the view is open, the engine cannot reuse freed pages and grows with each
//! write. The stream is therefore aborted if its reader stalls, or before the disk fills up.

use std::io::{self, BufWriter, ErrorKind, Read, Write};
use std::sync::mpsc::{self, Receiver, SyncSender, TrySendError};
use std::sync::{Arc, OnceLock};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use engine_api::View;
use quorate_core::bbolt::{HEAD_BYTES, WriteError, write_tables_without_head};

use super::{Database, Producer, Source};
use crate::spool::{RESERVE_BYTES, receiver_gone};

const CHUNK_BYTES: usize = 128 << 10;
const QUEUED_CHUNKS: usize = 8;
/// How often a writer that is blocked on its reader checks the free disk space.
const POLL: Duration = Duration::from_millis(100);
/// The lower bound of the reserve. Without it, each retry would halve the free space until the next
/// WAL segment no longer fits.
const RESERVE_BYTES_MIN: u64 = 72 << 20;

/// Returns the free space below which a stream is aborted, given `free` bytes at its start. A
/// stream takes no space itself, so it may start however full the disk is.
pub(super) fn reserve(free: u64) -> u64 {
    (free / 2).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES).min(free)
}

pub(super) fn run(
    producer: &Producer<'_>,
    view: &dyn View,
    deliver: impl FnOnce(Database),
) -> Result<(), WriteError> {
    let (queue, chunks) = mpsc::sync_channel(QUEUED_CHUNKS);
    let writer = Writer { producer, queue, reserve: (producer.free_bytes)().map_or(0, reserve) };

    let (mut bytes, mut crc) = (0, 0);
    let head = writer.pass(view, &mut |chunk| {
        if !(producer.is_wanted)() {
            return Err(receiver_gone());
        }
        bytes += chunk.len();
        crc = crc32c::crc32c_append(crc, chunk);
        writer.check_disk()
    })?;
    let crc = crc32c::crc32c_combine(crc32c::crc32c(&head), crc, bytes);

    let failure = Arc::new(OnceLock::new());
    let reader =
        Reader { chunk: head.into(), chunks, writer: thread::current(), failure: failure.clone() };
    deliver(Database::new(Source::Streamed(reader), HEAD_BYTES + bytes as u64, crc));
    writer.pass(view, &mut |chunk| writer.send(chunk)).map(drop).inspect_err(|error| {
        tracing::warn!(%error, "gave up streaming a snapshot");
        failure.get_or_init(|| error.to_string());
    })
}

struct Writer<'a> {
    producer: &'a Producer<'a>,
    queue: SyncSender<Bytes>,
    reserve: u64,
}

type ChunkVisitor<'a> = dyn FnMut(&[u8]) -> io::Result<()> + 'a;

impl Writer<'_> {
    /// Passes the entire file except its header to `visit`, and returns the header.
    fn pass(&self, view: &dyn View, visit: &mut ChunkVisitor<'_>) -> Result<Vec<u8>, WriteError> {
        let mut out = BufWriter::with_capacity(CHUNK_BYTES, Chunks(visit));
        let head = write_tables_without_head(view, self.producer.target, &mut out);
        // Discard the buffer, because after an error a plain drop would retry the failed write.
        drop(out.into_parts());
        head
    }

    fn send(&self, chunk: &[u8]) -> io::Result<()> {
        let (mut chunk, since) = (Bytes::copy_from_slice(chunk), Instant::now());
        let timeout = self.producer.stall_timeout;
        loop {
            self.check_disk()?;
            chunk = match self.queue.try_send(chunk) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Disconnected(_)) => return Err(receiver_gone()),
                Err(TrySendError::Full(chunk)) => chunk,
            };
            if since.elapsed() >= timeout {
                let why = format!("the receiver has stalled for {timeout:?}");
                return Err(io::Error::new(ErrorKind::TimedOut, why));
            }
            thread::park_timeout(POLL);
        }
    }

    fn check_disk(&self) -> io::Result<()> {
        let Some(free) = (self.producer.free_bytes)().filter(|free| *free < self.reserve) else {
            return Ok(());
        };
        let why = format!(
            "the disk of {} is down to {} MiB, which writes need: free space there, or write less during a snapshot",
            self.producer.dir.display(),
            free >> 20
        );
        Err(io::Error::new(ErrorKind::StorageFull, why))
    }
}

struct Chunks<'a, 'v>(&'a mut ChunkVisitor<'v>);

impl Write for Chunks<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        (self.0)(chunk).map(|()| chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The reading end of a stream. The caller knows the size and never reads past it, so end of stream
/// is always an error.
#[derive(Debug)]
pub(super) struct Reader {
    chunk: Bytes,
    chunks: Receiver<Bytes>,
    /// The writer thread, which is unparked when the queue has room, because std's channel has no
    /// send with a timeout.
    writer: Thread,
    /// The writer's error. It bypasses the queue, which may be full when the writer aborts.
    failure: Arc<OnceLock<String>>,
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            self.chunk = self.chunks.recv().map_err(|_| {
                io::Error::other(
                    self.failure.get().map_or("the stream ended early", String::as_str),
                )
            })?;
            self.writer.unpark();
        }
        (&mut self.chunk).reader().read(buffer)
    }
}
