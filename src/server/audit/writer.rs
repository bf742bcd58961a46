//! The thread that writes the audit lines. If a write fails, it keeps the lines and retries until
//! it succeeds.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use memchr::{memchr, memchr_iter, memrchr};
use quorate_telemetry::logging::rate_limit::Seldom;
use quorate_telemetry::logging::rfc3339_nanos;
use quorate_telemetry::metrics::Metrics;

use super::line::Line;
use super::output::Output;
use super::queue::{Gap, Queue};

/// The batching interval, which is also the delay before a failed write is retried.
const PAUSE: Duration = Duration::from_millis(100);
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// A write ends with the line that reaches this many bytes, so that a backlog is spread over
/// rotated files.
const CHUNK_BYTES: usize = 256 << 10;
/// The capacity that the batch buffer shrinks to after a backlog.
const BUFFER_KEPT: usize = 2 << 20;
const WARNING_PAUSE: Duration = Duration::from_secs(60);

struct Writer {
    queue: Arc<Queue>,
    output: Box<dyn Output>,
    member: String,
    metrics: &'static Metrics,
    unsynced_lines: u64,
    synced_at: Instant,
    has_synced: bool,
    warnings: Seldom,
}

pub(super) fn start(
    queue: Arc<Queue>,
    output: Box<dyn Output>,
    member: String,
    metrics: &'static Metrics,
) -> io::Result<()> {
    let (synced_at, warnings) = (Instant::now(), Seldom::every(WARNING_PAUSE));
    let writer = Writer {
        queue,
        output,
        member,
        metrics,
        unsynced_lines: 0,
        synced_at,
        has_synced: true,
        warnings,
    };
    std::thread::Builder::new().name("audit".to_owned()).spawn(move || writer.run()).map(drop)
}

impl Writer {
    fn run(mut self) {
        let mut batch = Vec::new();
        loop {
            self.queue.wait(PAUSE, self.unsynced_lines == 0);
            let (gap, waiters) = self.queue.take(&mut batch);
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            self.metrics.audit_pending_since.set(now.as_secs() as f64);
            let mut rest = &batch[..];
            while !rest.is_empty() {
                let end = rest.get(CHUNK_BYTES..).and_then(|behind| memchr(b'\n', behind));
                let chunk;
                (chunk, rest) = rest.split_at(end.map_or(rest.len(), |end| CHUNK_BYTES + end + 1));
                let lines = self.write(chunk);
                self.queue.note_written(lines, chunk.len());
            }
            if let Some(gap) = gap {
                self.write_gap(gap);
            }
            let is_sound = self.sync_if_due(!waiters.is_empty());
            self.metrics.audit_pending_since.set(0.0);
            self.queue.end_write(is_sound);
            for waiter in waiters.into_iter().filter(|_| is_sound) {
                waiter.send(()).ok();
            }
            batch.clear();
            batch.shrink_to(BUFFER_KEPT);
        }
    }

    /// Writes complete lines, retrying for as long as necessary. Returns the number of lines.
    fn write(&mut self, lines: &[u8]) -> usize {
        let mut written = 0;
        while let Err(error) = self.try_write(lines, &mut written) {
            self.queue.note_failure();
            if self.warnings.is_due() {
                let hint = "make room on its disk; lines wait in memory meanwhile";
                tracing::error!(%error, hint, "cannot write the audit log");
            }
            std::thread::sleep(PAUSE);
        }
        let count = memchr_iter(b'\n', lines).count();
        self.unsynced_lines += count as u64;
        self.metrics.audit_written.increment(count as u64);
        count
    }

    /// Resumes writing after the first `written` bytes, which may end in the middle of a line.
    fn try_write(&mut self, lines: &[u8], written: &mut usize) -> io::Result<()> {
        let line_start = memrchr(b'\n', &lines[..*written]).map_or(0, |end| end + 1);
        if self.output.prepare()? {
            *written = line_start;
        }
        if *written == line_start {
            self.output.make_room(lines.len() - *written);
        }
        while *written < lines.len() {
            match self.output.append(&lines[*written..]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(bytes) => *written += bytes,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Writes a `Gap` line, which shows readers that the audit log is incomplete.
    fn write_gap(&mut self, Gap { since, dropped, refused }: Gap) {
        let mut line = Line::new(&self.member, "audit", "Gap");
        line.field("since", &rfc3339_nanos(since));
        line.field("dropped", &dropped);
        line.field("refused", &refused);
        self.write(&line.end());
        if self.warnings.is_due() {
            tracing::warn!(dropped, refused, "audit log has fallen behind");
        }
    }

    /// Returns whether the last sync has succeeded.
    fn sync_if_due(&mut self, is_awaited: bool) -> bool {
        let is_due =
            is_awaited || self.synced_at.elapsed() >= SYNC_INTERVAL || self.queue.is_flushing();
        if self.unsynced_lines == 0 || !is_due {
            return self.has_synced;
        }
        let lines = std::mem::take(&mut self.unsynced_lines);
        // A failed fsync is not retried, because the retry would succeed although the kernel has
        // discarded the data.
        let synced = self.output.sync();
        self.has_synced = synced.is_ok();
        if let Err(error) = synced {
            self.queue.note_lost(lines);
            if self.warnings.is_due() {
                tracing::error!(%error, lines, "cannot sync the audit log");
            }
            // Wait before the `Gap` line is written, because its fsync may fail too.
            std::thread::sleep(PAUSE);
        }
        self.synced_at = Instant::now();
        self.has_synced
    }
}
