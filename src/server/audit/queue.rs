//! The bounded queue of lines between the request threads and the writer thread.

use std::time::{Duration, Instant, SystemTime};

use parking_lot::{Condvar, Mutex};
use quorate_telemetry::metrics::Metrics;
use tokio::sync::oneshot;

/// Bytes of unwritten lines above which further lines are dropped.
pub(super) const BACKLOG_MAX: usize = 16 << 20;
/// The backlog above which a strict log refuses requests. The remaining capacity is for the lines
/// of requests in flight.
const STRICT_BACKLOG_MAX: usize = BACKLOG_MAX / 2;
/// A strict log also refuses requests while the current write has been running for longer than
/// this. A reply waits as long for its lines.
pub(super) const STRICT_WRITE_MAX: Duration = Duration::from_secs(5);
/// The writer is woken early once this many bytes are queued.
const BATCH_BYTES: usize = 1 << 20;

/// Counts the requests that are missing from the log.
#[derive(Clone, Copy)]
pub(super) struct Gap {
    pub(super) since: SystemTime,
    pub(super) dropped: u64,
    pub(super) refused: u64,
}

#[derive(Default)]
struct State {
    /// Complete lines that the writer has not taken yet.
    lines: Vec<u8>,
    /// The requests that wait until these lines are on disk.
    waiters: Vec<oneshot::Sender<()>>,
    /// The number and size of all unwritten lines, including those that the writer has taken.
    backlog_lines: usize,
    backlog_bytes: usize,
    gap: Option<Gap>,
    /// When the writer took its lines. `None` between writes.
    writing_since: Option<Instant>,
    /// The writer's last attempt has failed.
    is_failing: bool,
    /// All lines are on disk, and the writer sleeps until the next one.
    is_idle: bool,
    is_flushing: bool,
}

impl State {
    fn gap(&mut self) -> &mut Gap {
        self.gap.get_or_insert_with(|| Gap { since: SystemTime::now(), dropped: 0, refused: 0 })
    }
}

pub(super) struct Queue {
    state: Mutex<State>,
    wakes_writer: Condvar,
    wakes_flush: Condvar,
    metrics: &'static Metrics,
}

impl Queue {
    pub(super) fn new(metrics: &'static Metrics) -> Self {
        let (wakes_writer, wakes_flush) = Default::default();
        Queue { state: Mutex::default(), wakes_writer, wakes_flush, metrics }
    }

    /// Returns whether a new line would be written soon. If not, counts the request as refused.
    pub(super) fn admit(&self) -> bool {
        let mut state = self.state.lock();
        let is_stalled = state.is_failing
            || state.backlog_bytes > STRICT_BACKLOG_MAX
            || state.writing_since.is_some_and(|since| since.elapsed() > STRICT_WRITE_MAX);
        if is_stalled {
            state.gap().refused += 1;
            self.metrics.audit_refused.increment(1);
        }
        !is_stalled
    }

    /// Appends a line, or drops and counts it if the backlog is full. A promised line is never
    /// dropped: such lines are bounded by the number of requests in flight instead.
    pub(super) fn push(&self, line: &[u8], is_promised: bool) {
        self.push_to(&mut self.state.lock(), line, is_promised);
    }

    /// Appends a promised line, and has it synced at once. The receiver fails if the sync does.
    pub(super) fn push_awaited(&self, line: &[u8]) -> oneshot::Receiver<()> {
        let ((waiter, synced), mut state) = (oneshot::channel(), self.state.lock());
        self.push_to(&mut state, line, true);
        state.waiters.push(waiter);
        self.wakes_writer.notify_one();
        synced
    }

    fn push_to(&self, state: &mut State, line: &[u8], is_promised: bool) {
        if !is_promised && state.backlog_bytes + line.len() > BACKLOG_MAX {
            state.gap().dropped += 1;
            return self.metrics.audit_dropped.increment(1);
        }
        let was_short = state.lines.len() < BATCH_BYTES;
        state.lines.extend_from_slice(line);
        state.backlog_lines += 1;
        state.backlog_bytes += line.len();
        if std::mem::take(&mut state.is_idle) || (was_short && state.lines.len() >= BATCH_BYTES) {
            self.wakes_writer.notify_one();
        }
    }

    /// Waits until all lines are on disk, and permanently disables the writer's batching delay.
    /// Returns the number of lines still unwritten.
    pub(super) fn flush(&self, timeout: Duration) -> usize {
        let mut state = self.state.lock();
        state.is_flushing = true;
        self.wakes_writer.notify_one();
        self.wakes_flush.wait_while_for(&mut state, |state| !state.is_idle, timeout);
        state.backlog_lines
    }
}

/// The writer's side.
impl Queue {
    /// Waits up to `pause` for lines to accumulate. If there are none and `may_sleep` is set, waits
    /// for the next line.
    pub(super) fn wait(&self, pause: Duration, may_sleep: bool) {
        let mut state = self.state.lock();
        let gathers = |state: &mut State| {
            !state.is_flushing && state.waiters.is_empty() && state.lines.len() < BATCH_BYTES
        };
        self.wakes_writer.wait_while_for(&mut state, gathers, pause);
        if may_sleep && state.lines.is_empty() && state.gap.is_none() {
            state.is_idle = true;
            self.wakes_flush.notify_all();
            self.wakes_writer.wait_while(&mut state, |state| state.is_idle);
        }
    }

    /// Begins a write by swapping the empty `batch` with the queued lines. Returns the gap that
    /// follows those lines, if any, and their waiters.
    pub(super) fn take(&self, batch: &mut Vec<u8>) -> (Option<Gap>, Vec<oneshot::Sender<()>>) {
        let mut state = self.state.lock();
        std::mem::swap(&mut state.lines, batch);
        state.writing_since = Some(Instant::now());
        (state.gap.take(), std::mem::take(&mut state.waiters))
    }

    pub(super) fn note_written(&self, lines: usize, bytes: usize) {
        let mut state = self.state.lock();
        state.backlog_lines -= lines;
        state.backlog_bytes -= bytes;
    }

    pub(super) fn note_failure(&self) {
        self.state.lock().is_failing = true;
    }

    /// Counts lines that were written, but that the disk may have lost.
    pub(super) fn note_lost(&self, lines: u64) {
        self.state.lock().gap().dropped += lines;
        self.metrics.audit_dropped.increment(lines);
    }

    pub(super) fn end_write(&self, is_sound: bool) {
        let mut state = self.state.lock();
        (state.writing_since, state.is_failing) = (None, !is_sound);
    }

    pub(super) fn is_flushing(&self) -> bool {
        self.state.lock().is_flushing
    }
}
