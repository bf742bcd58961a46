//! How the desk learns which of its connections need it.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;

/// The seats that were woken. Sockets wake them on the desk's thread, and answers also on the threads of actors.
#[derive(Default)]
pub struct Woken(Mutex<(Vec<usize>, Option<Waker>)>);

impl Woken {
    /// Moves the seats into `seats`, each once. Only if there are none, the next that is woken wakes the task of `cx`.
    ///
    /// A seat may be empty by now, or have another connection.
    pub fn poll_take(&self, cx: &Context<'_>, seats: &mut Vec<usize>) -> Poll<()> {
        seats.clear();
        let (woken, desk) = &mut *self.0.lock();
        if woken.is_empty() {
            *desk = Some(cx.waker().clone());
            return Poll::Pending;
        }
        std::mem::swap(woken, seats);
        seats.sort_unstable();
        seats.dedup();
        Poll::Ready(())
    }
}

/// What a connection's own task and the desk know of each other. Both run on the same thread. As a waker, it brings the
/// desk to the connection's seat.
pub struct Guest {
    woken: Arc<Woken>,
    seat: AtomicUsize,
    leaves: AtomicBool,
    is_gone: AtomicBool,
    was_used: AtomicBool,
    is_sending: AtomicBool,
}

impl Guest {
    /// The connection has this seat from now on.
    pub fn sit(self: &Arc<Self>, seat: usize) {
        self.seat.store(seat, Relaxed);
        self.wake_by_ref();
    }

    /// Asks for the connection back, as soon as it needs another read.
    pub fn leave(self: &Arc<Self>) {
        if !self.leaves.swap(true, Relaxed) {
            self.wake_by_ref();
        }
    }

    /// Whether the connection was asked back.
    pub fn leaves(&self) -> bool {
        self.leaves.load(Relaxed)
    }

    /// Whether the connection's task has ended.
    pub fn is_gone(&self) -> bool {
        self.is_gone.load(Relaxed)
    }

    /// Notes a request or a reply, and whether a part of the reply waits for the client.
    pub fn note_use(&self, is_sending: bool) {
        self.was_used.store(true, Relaxed);
        self.is_sending.store(is_sending, Relaxed);
    }

    /// Whether the connection was in use at any time since the last call.
    pub fn take_use(&self) -> bool {
        self.was_used.swap(false, Relaxed) || self.is_sending.load(Relaxed)
    }
}

impl Wake for Guest {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let desk = {
            let (woken, desk) = &mut *self.woken.0.lock();
            woken.push(self.seat.load(Relaxed));
            desk.take()
        };
        if let Some(desk) = desk {
            desk.wake();
        }
    }
}

/// A guest, as the connection's task holds it. When this is dropped, the desk closes the connection if it still has it.
pub struct Visit(Arc<Guest>);

impl Visit {
    /// A guest without a seat.
    pub fn new(woken: Arc<Woken>) -> Self {
        let [leaves, is_gone, was_used, is_sending] = Default::default();
        let seat = AtomicUsize::new(usize::MAX);
        Visit(Arc::new(Guest { woken, seat, leaves, is_gone, was_used, is_sending }))
    }
}

impl Deref for Visit {
    type Target = Arc<Guest>;

    fn deref(&self) -> &Arc<Guest> {
        &self.0
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        self.is_gone.store(true, Relaxed);
        self.wake_by_ref();
    }
}
