//! What the guard knows about the flow of bytes: whether the client takes them, and when to yield the thread.

use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::task::{Context, Poll, ready};

use tokio::task::JoinHandle;

use crate::http2_frames::Increment;

/// The window of a new HTTP/2 connection.
const INITIAL_WINDOW: u64 = 65_535;

/// The sending side of a connection, which hyper does not expose. Only the connection's task changes it.
#[derive(Default, Debug)]
pub struct SendState {
    pub(super) written: AtomicU64,
    pub(super) write_waits: AtomicBool,
    pub(super) flush_waits: AtomicBool,
    pub(super) window_is_full: AtomicBool,
}

impl SendState {
    /// Bytes that hyper has written.
    pub fn written(&self) -> u64 {
        self.written.load(Relaxed)
    }

    /// Whether hyper waits for the socket, for its turn on the thread, or for the client's connection window.
    pub fn is_blocked(&self) -> bool {
        self.write_waits.load(Relaxed)
            || self.flush_waits.load(Relaxed)
            || self.window_is_full.load(Relaxed)
    }
}

/// Sums up the client's WINDOW_UPDATE frames for the connection, in whichever pieces they come.
#[derive(Default)]
pub(super) struct WindowUpdates {
    sum: u64,
    increment: Increment,
}

impl WindowUpdates {
    /// `bytes` follow the header of such a frame.
    pub(super) fn begin(&mut self, bytes: &[u8]) {
        self.sum += self.increment.begin(bytes).map_or(0, u64::from);
    }

    /// `bytes` begin a read.
    pub(super) fn resume(&mut self, bytes: &[u8]) {
        self.sum += self.increment.resume(bytes).map_or(0, u64::from);
    }

    /// Bytes of DATA that the client has allowed since the connection began.
    pub(super) fn allowed(&self) -> u64 {
        INITIAL_WINDOW + self.sum
    }
}

/// Holds a connection back until the thread has run its other tasks and polled its sockets.
///
/// A single `Pending` would not do, because hyper may poll again before its task yields.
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
