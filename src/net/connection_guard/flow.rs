//! The guard's view of flow control: whether the client is reading, and when to yield the thread.

use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::task::{Context, Poll, ready};

use tokio::task::JoinHandle;

use crate::http2_frames::Increment;

/// The window of a new HTTP/2 connection.
const INITIAL_WINDOW: u64 = 65_535;

/// The state of a connection's sending side, which hyper does not expose. Only the connection's
/// task changes it.
#[derive(Default, Debug)]
pub struct SendState {
    pub(super) written: AtomicU64,
    pub(super) write_waits: AtomicBool,
    pub(super) flush_waits: AtomicBool,
    pub(super) window_is_full: AtomicBool,
}

impl SendState {
    /// Returns the number of bytes that hyper has written.
    pub fn written(&self) -> u64 {
        self.written.load(Relaxed)
    }

    /// Whether hyper waits for the socket, for its turn on the thread, or for the client's
    /// connection window.
    pub fn is_blocked(&self) -> bool {
        self.write_waits.load(Relaxed)
            || self.flush_waits.load(Relaxed)
            || self.window_is_full.load(Relaxed)
    }
}

/// Sums the increments of the client's connection-level WINDOW_UPDATE frames, even if a frame is
/// split across reads.
#[derive(Default)]
pub(super) struct WindowUpdates {
    sum: u64,
    increment: Increment,
}

impl WindowUpdates {
    /// Starts reading an increment. `bytes` follow the header of a WINDOW_UPDATE frame.
    pub(super) fn begin(&mut self, bytes: &[u8]) {
        self.sum += self.increment.begin(bytes).map_or(0, u64::from);
    }

    /// Continues a split increment, if there is one. `bytes` are the start of a new read.
    pub(super) fn resume(&mut self, bytes: &[u8]) {
        self.sum += self.increment.resume(bytes).map_or(0, u64::from);
    }

    /// Returns the total bytes of DATA that the client has allowed since the connection opened.
    pub(super) fn allowed(&self) -> u64 {
        INITIAL_WINDOW + self.sum
    }
}

/// Pauses a connection until the thread has run its other tasks and polled its sockets.
///
/// A single `Pending` is not enough, because hyper may poll again before its task yields.
#[derive(Default)]
pub(super) struct Pause(Option<JoinHandle<()>>);

impl Pause {
    pub(super) fn begin(&mut self) {
        // A new task runs only after this task has yielded the thread.
        self.0 = Some(tokio::spawn(async {}));
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(task) = &mut self.0 {
            ready!(Pin::new(task).poll(cx)).ok();
            self.0 = None;
        }
        Poll::Ready(())
    }
}
