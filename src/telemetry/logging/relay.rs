//! Writes log lines on behalf of threads that must not block on a disk, such as the raft thread.
//!
//! Such a thread queues its line for the relay thread, and waits briefly for it to be written. As
//! long as the log's disk or pipe is responsive, lines therefore stay in order and none is left
//! pending.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, Sender, SyncSender};
use std::time::Duration;

use super::LogLevel;
use super::sink::Line;

/// How long a thread waits for its line, well below a heartbeat interval. After a timeout, no
/// thread waits until the relay has caught up.
const TIMEOUT: Duration = Duration::from_millis(50);
/// The size limit of the queue. Lines beyond it are dropped.
const PENDING_BYTES_MAX: usize = 4 << 20;

thread_local! {
    static IS_RELAYED: Cell<bool> = const { Cell::new(false) };
}

/// Sends the calling thread's lines through the relay, so that a hung log output cannot block it.
/// Fatal lines are still written directly.
pub fn never_block_here() {
    IS_RELAYED.set(true);
}

pub(super) fn is_relayed(level: LogLevel) -> bool {
    level as u8 <= LogLevel::Error as u8 && IS_RELAYED.try_with(Cell::get).unwrap_or(false)
}

struct Queued {
    text: String,
    level: LogLevel,
    file: String,
    /// The logging thread waits until this is dropped.
    _written: SyncSender<()>,
}

#[derive(Default)]
struct Backlog {
    bytes: AtomicUsize,
    is_overdue: AtomicBool,
    dropped: AtomicU64,
}

pub(super) struct Relay {
    queue: Sender<Queued>,
    backlog: Arc<Backlog>,
}

impl Relay {
    /// Starts the relay thread. Returns `None` if it cannot be spawned.
    pub(super) fn start(write: impl Fn(&Line<'_>) + Send + 'static) -> Option<Self> {
        let ((queue, lines), backlog) = (mpsc::channel::<Queued>(), Arc::<Backlog>::default());
        let left = backlog.clone();
        let run = move || {
            for line in lines {
                write(&Line { text: &line.text, level: line.level, file: &line.file });
                if left.bytes.fetch_sub(line.text.len(), Ordering::AcqRel) > line.text.len() {
                    continue;
                }
                left.is_overdue.store(false, Ordering::Release);
                if let lines @ 1.. = left.dropped.swap(0, Ordering::Relaxed) {
                    tracing::warn!(lines, "dropped lines, because the log's output was blocked");
                }
            }
        };
        std::thread::Builder::new().name("log".to_owned()).spawn(run).ok()?;
        Some(Relay { queue, backlog })
    }

    pub(super) fn write(&self, line: &Line<'_>) {
        let backlog = &self.backlog;
        if backlog.bytes.load(Ordering::Acquire) > PENDING_BYTES_MAX {
            backlog.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let before = backlog.bytes.fetch_add(line.text.len(), Ordering::AcqRel);
        let waits = before == 0 || !backlog.is_overdue.load(Ordering::Acquire);
        let (_written, written) = mpsc::sync_channel(0);
        let (text, file) = (line.text.to_owned(), line.file.to_owned());
        self.queue.send(Queued { text, level: line.level, file, _written }).ok();
        if waits && written.recv_timeout(TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            backlog.is_overdue.store(true, Ordering::Release);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blocked_output_holds_up_no_thread_and_gets_the_first_lines_later() {
        let (output, written) = mpsc::sync_channel(0);
        let relay = Relay::start(move |line| output.send(line.text.to_owned()).unwrap()).unwrap();
        let texts =
            ["a", "b", "c", "d", "e", "f"].map(|letter| letter.repeat(PENDING_BYTES_MAX / 3));
        for text in &texts {
            relay.write(&Line { text, level: LogLevel::Warn, file: "" });
        }
        assert_eq!(relay.backlog.dropped.load(Ordering::Relaxed), 2);
        drop(relay);
        assert!(written.iter().eq(texts.into_iter().take(4)));
    }
}
