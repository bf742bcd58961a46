//! Cuts a database into chunks, and decides for each whether to wait for the reader, to use the
//! temporary file, or to give up.

use std::io::{self, ErrorKind, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use engine_shared::deferred_delete::DeferredDelete;
use quorate_core::bbolt::{BucketSource, PairVisitor, WriteError};
use quorate_core::space::copy_size::copy_bytes;

use super::queue::{Chunk, Queue, Spool, revoked};
use super::{Form, Permit, Producer, receiver_gone};
use crate::spool::{RESERVE_BYTES, append_within};

const CHUNK_BYTES: usize = 256 << 10;
/// How often a writer that waits for its reader checks the engine and the disk.
const POLL: Duration = Duration::from_millis(100);
/// The engine may grow by this much, or by a tenth of its live data, before a reader that the
/// writer has to wait for counts as slow.
pub(super) const GROWTH_BYTES: u64 = 64 << 20;
/// A reader also counts as slow once it lags behind this rate.
const BYTES_PER_SECOND_MIN: u64 = 8 << 20;
/// Ending a stream that holds less than this would not help writes.
const HELD_BYTES_MIN: u64 = 1 << 20;

pub(super) struct Writer<'a> {
    producer: &'a Producer<'a>,
    queue: Arc<Queue>,
    chunk: Vec<u8>,
    /// The engine's size and its unused bytes when the stream began.
    engine_before: (u64, u64),
    engine_bytes_max: u64,
    /// The most bytes that the database is expected to have.
    size: u64,
    /// The bytes that were queued in memory, and the time spent waiting for that.
    sent: u64,
    waited: Duration,
    /// `None` once the temporary file was made or found not to fit.
    permit: Option<Arc<dyn Permit>>,
    /// The temporary file, and its length.
    spool: Option<(Arc<Spool>, u64)>,
    has_been_slow: bool,
}

impl<'a> Writer<'a> {
    pub(super) fn new(producer: &'a Producer<'a>, queue: Arc<Queue>) -> Self {
        let growth = GROWTH_BYTES.max(producer.live_bytes / 10);
        Writer {
            producer,
            queue,
            chunk: Vec::with_capacity(CHUNK_BYTES),
            engine_before: ((producer.engine_bytes)(), (producer.unused_bytes)()),
            engine_bytes_max: (producer.engine_bytes)().saturating_add(growth),
            size: 0,
            sent: 0,
            waited: Duration::ZERO,
            permit: producer.permit.take(),
            spool: None,
            has_been_slow: false,
        }
    }

    /// Sets the [size](super::Database::size) of the database.
    pub(super) fn expect(&mut self, size: u64) {
        self.size = if self.producer.form == Form::HeadLast { copy_bytes(size) } else { size };
    }

    /// Calls `count` with buckets that fail once the database is unwanted or the disk is full.
    pub(super) fn watching<T>(
        &self,
        buckets: &[&dyn BucketSource],
        count: impl FnOnce(&[&dyn BucketSource]) -> T,
    ) -> T {
        let watched = Vec::from_iter(buckets.iter().map(|&bucket| Watched { bucket, by: self }));
        count(&Vec::from_iter(watched.iter().map(|bucket| bucket as &dyn BucketSource)))
    }

    fn send(&mut self, chunk: Vec<u8>) -> io::Result<()> {
        self.wait_for_reader()?;
        let (Some((spool, end)), bytes) = (&mut self.spool, chunk.len()) else {
            self.sent += chunk.len() as u64;
            return self.queue.push(Chunk::Memory(chunk.into()));
        };
        if spool.permit.is_revoked() {
            return Err(revoked());
        }
        let (spool, at) = (spool.clone(), *end);
        *end += bytes as u64;
        match append_within(&spool.file, at, &chunk, (self.producer.free_bytes)()) {
            Ok(()) => {
                self.queue.push(Chunk::Spooled { spool, at, bytes, crc32c: crc32c::crc32c(&chunk) })
            }
            // The estimate was too low, or something else has taken the space.
            Err(error)
                if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) =>
            {
                drop((spool, self.spool.take()));
                self.send(chunk)
            }
            Err(error) => Err(self.in_dir(error)),
        }
    }

    /// Returns once the queue has room, or there is a temporary file.
    fn wait_for_reader(&mut self) -> io::Result<()> {
        let (mut since, mut queued) = (Instant::now(), self.queue.len());
        let mut timeout = Duration::ZERO;
        while self.spool.is_none() {
            self.check_disk()?;
            self.permit.take_if(|permit| permit.is_revoked());
            let began = Instant::now();
            let has_room = self.queue.has_room_within(std::mem::replace(&mut timeout, POLL));
            self.waited += began.elapsed();
            if has_room {
                break;
            }
            if std::mem::replace(&mut queued, self.queue.len()) != queued {
                since = Instant::now();
            }
            let stall_timeout = self.producer.stall_timeout;
            if !self.has_been_slow && self.is_slow(since.elapsed()) {
                self.has_been_slow = true;
                self.begin_spool()?;
            } else if since.elapsed() >= stall_timeout {
                let why = format!("the receiver has stalled for {stall_timeout:?}");
                return Err(io::Error::new(ErrorKind::TimedOut, why));
            }
        }
        Ok(())
    }

    /// Whether a reader that has read nothing for `paused` keeps the view open for too long.
    fn is_slow(&self, paused: Duration) -> bool {
        let lag = self.waited.saturating_sub(Duration::from_secs(self.sent / BYTES_PER_SECOND_MIN));
        paused.max(lag) >= self.producer.slow_after
            || (self.producer.engine_bytes)() > self.engine_bytes_max
    }

    fn begin_spool(&mut self) -> io::Result<()> {
        let (dir, free) = (self.producer.dir, (self.producer.free_bytes)());
        let needed = self.size.saturating_sub(self.sent).saturating_add(RESERVE_BYTES);
        let Some(permit) = self.permit.take().filter(|_| free.is_none_or(|free| free >= needed))
        else {
            tracing::info!(
                dir = %dir.display(),
                "free-bytes" = free,
                "needed-bytes" = needed,
                "a snapshot waits for a slow receiver, because the disk has no room for a temporary copy"
            );
            return Ok(());
        };
        tracing::info!(
            dir = %dir.display(),
            "writing the rest of a snapshot to a temporary file, because its receiver is slow"
        );
        let file = tempfile::tempfile_in(dir).map_err(|error| self.in_dir(error))?;
        // XFS would set blocks aside behind the end of a file that grows.
        file.set_len(self.size.saturating_sub(self.sent)).map_err(|error| self.in_dir(error))?;
        self.spool = Some((Arc::new(Spool { file: DeferredDelete::new(file), permit }), 0));
        Ok(())
    }

    fn in_dir(&self, error: io::Error) -> io::Error {
        io::Error::new(
            error.kind(),
            format!("snapshot in {}: {error}", self.producer.dir.display()),
        )
    }

    /// The growth of the engine that new data does not explain. Without the stream, writes would
    /// have reused that much.
    fn held_bytes(&self) -> u64 {
        let (size, unused) = self.engine_before;
        let grown = (self.producer.engine_bytes)().saturating_sub(size);
        grown.min((self.producer.unused_bytes)().saturating_sub(unused))
    }

    fn check_disk(&self) -> io::Result<()> {
        let free = (self.producer.free_bytes)().filter(|free| *free < self.producer.free_bytes_min);
        let Some(free) = free.filter(|_| self.held_bytes() >= HELD_BYTES_MIN) else {
            return Ok(());
        };
        (self.producer.on_full)();
        let why = format!(
            "the disk of {} is down to {} MiB, and the snapshot holds pages that writes need: free space there, or write less during a snapshot",
            self.producer.dir.display(),
            free >> 20
        );
        Err(io::Error::new(ErrorKind::StorageFull, why))
    }
}

impl Write for Writer<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.chunk.len() == CHUNK_BYTES {
            self.flush()?;
        }
        let taken = bytes.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        let chunk = std::mem::replace(&mut self.chunk, Vec::with_capacity(CHUNK_BYTES));
        if chunk.is_empty() { Ok(()) } else { self.send(chunk) }
    }
}

impl Drop for Writer<'_> {
    /// Keeps the reader from waiting for a thread that has panicked.
    fn drop(&mut self) {
        self.queue.end(Err("the stream ended early".to_owned()));
    }
}

struct Watched<'a> {
    bucket: &'a dyn BucketSource,
    by: &'a Writer<'a>,
}

impl BucketSource for Watched<'_> {
    fn name(&self) -> &[u8] {
        self.bucket.name()
    }

    fn pairs(&self, visit: &mut PairVisitor<'_>) -> Result<(), WriteError> {
        let mut unchecked = 0;
        self.bucket.pairs(&mut |key, value| {
            unchecked += key.len() + value.len();
            if unchecked >= CHUNK_BYTES {
                unchecked = 0;
                if !(self.by.producer.is_wanted)() {
                    return Err(receiver_gone().into());
                }
                self.by.check_disk()?;
            }
            visit(key, value)
        })
    }
}
