//! Streams a database from a view of the engine, without a file.
//!
//! The head of a bbolt file, its size and its checksum are sent first but depend on all rows, so the view is read twice.
//! While it is open, the engine cannot reuse freed pages and grows with each write. So the stream is given up if its
//! reader stalls, or before the disk is full.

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
/// How often a writer that waits for its reader checks the disk.
const POLL: Duration = Duration::from_millis(100);
/// Without a lower bound, one try after the other would halve the free space until the next WAL segment has none.
const RESERVE_BYTES_MIN: u64 = 72 << 20;

/// The free space below which a stream is given up, if it began with `free` bytes. A stream takes no space by itself,
/// so it may begin on any disk.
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
    /// Visits all of the file but its head, and returns the head.
    fn pass(&self, view: &dyn View, visit: &mut ChunkVisitor<'_>) -> Result<Vec<u8>, WriteError> {
        let mut out = BufWriter::with_capacity(CHUNK_BYTES, Chunks(visit));
        let head = write_tables_without_head(view, self.producer.target, &mut out);
        // After an error, a plain drop would try the failed write again.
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

/// The caller knows the size, so the end of the stream is always an error.
#[derive(Debug)]
pub(super) struct Reader {
    chunk: Bytes,
    chunks: Receiver<Bytes>,
    /// Woken when the queue has capacity: std's channel has no send with a timeout.
    writer: Thread,
    /// Beside the queue, which may be full when the writer gives up.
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
