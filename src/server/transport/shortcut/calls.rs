//! The calls of a connection, which run in the connection's own task.
//!
//! A task for each call would cost an allocation, and two turns of the thread's loop. Here the answers of a batch wake the
//! connection once, and their memory is used again.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

/// Places that an idle connection keeps. Each takes some kilobytes.
const KEPT: usize = 8;
/// An idle connection keeps the room for so many places that are woken at a time.
const WOKEN_KEPT: usize = 64;

/// Calls that were woken, by their places.
#[derive(Default)]
struct Woken {
    places: Mutex<Vec<usize>>,
    /// The connection's task.
    task: AtomicWaker,
}

/// Wakes the call at a place.
struct PlaceWaker {
    place: usize,
    woken: Arc<Woken>,
}

impl Wake for PlaceWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let mut places = self.woken.places.lock();
        places.push(self.place);
        let is_first = places.len() == 1;
        drop(places);
        if is_first {
            self.woken.task.wake();
        }
    }
}

struct Place<F> {
    /// Whose call it is.
    stream: u32,
    /// `None` if the place is free.
    call: Pin<Box<Option<F>>>,
    waker: Waker,
}

/// The calls under way.
pub(super) struct Calls<F> {
    places: Vec<Place<F>>,
    free: Vec<usize>,
    woken: Arc<Woken>,
    /// Memory for the places that are woken next, so that the thread which wakes a single call does not allocate any.
    spare: Vec<usize>,
}

impl<F: Future> Calls<F> {
    pub(super) fn new() -> Self {
        Calls { places: Vec::new(), free: Vec::new(), woken: Arc::default(), spare: Vec::new() }
    }

    /// Begins a call. Answers its result if it has one at once.
    pub(super) fn begin(&mut self, stream: u32, call: F) -> Option<F::Output> {
        let at = self.free.pop().unwrap_or_else(|| {
            let waker = PlaceWaker { place: self.places.len(), woken: self.woken.clone() };
            let waker = Waker::from(Arc::new(waker));
            self.places.push(Place { stream, call: Box::pin(None), waker });
            self.places.len() - 1
        });
        let place = &mut self.places[at];
        place.stream = stream;
        place.call.as_mut().set(Some(call));
        self.run(at).map(|(_, result)| result)
    }

    /// Runs the calls that were woken; hands over the results of those that have ended.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, mut ended: impl FnMut(u32, F::Output)) {
        self.woken.task.register(cx.waker());
        let mut places = std::mem::take(&mut self.spare);
        std::mem::swap(&mut places, &mut *self.woken.places.lock());
        for at in places.drain(..) {
            if let Some((stream, result)) = self.run(at) {
                ended(stream, result);
            }
        }
        if places.capacity() <= WOKEN_KEPT {
            self.spare = places;
        }
        if self.free.len() == self.places.len() && self.places.len() > KEPT {
            self.places.truncate(KEPT);
            self.free = (0..KEPT).collect();
        }
    }

    /// Drops the call of a stream.
    pub(super) fn cancel(&mut self, stream: u32) {
        let is_it = |place: &Place<F>| place.stream == stream && place.call.is_some();
        if let Some(at) = self.places.iter().position(is_it) {
            self.places[at].call.as_mut().set(None);
            self.free.push(at);
        }
    }

    fn run(&mut self, at: usize) -> Option<(u32, F::Output)> {
        // A late waker may name a place that is free again, or gone.
        let Place { stream, call, waker } = self.places.get_mut(at)?;
        let polled = call.as_mut().as_pin_mut()?.poll(&mut Context::from_waker(waker));
        let Poll::Ready(result) = polled else { return None };
        call.as_mut().set(None);
        self.free.push(at);
        Some((*stream, result))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::oneshot;

    use super::*;

    #[derive(Default)]
    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn answers_that_come_together_wake_the_connection_once() {
        let count = Arc::new(Count::default());
        let waker = Waker::from(count.clone());
        let cx = &mut Context::from_waker(&waker);
        let mut calls = Calls::new();
        let mut poll = |calls: &mut Calls<oneshot::Receiver<u32>>| {
            let mut ended = Vec::new();
            calls.poll(cx, |stream, result| ended.push((stream, result.ok())));
            ended
        };
        let (ready, answer) = oneshot::channel();
        ready.send(7).unwrap();
        assert_eq!(calls.begin(1, answer), Some(Ok(7)));
        let mut callers = Vec::new();
        for stream in 0..10 {
            let (caller, answer) = oneshot::channel();
            assert_eq!(calls.begin(stream, answer), None);
            callers.push(caller);
        }
        assert_eq!(poll(&mut calls), []);
        calls.cancel(3);
        assert!(callers[3].is_closed());
        for (caller, number) in callers.drain(..).zip(100..) {
            // The cancelled call does not listen.
            caller.send(number).ok();
        }
        assert_eq!(count.0.load(Ordering::Relaxed), 1);
        let ended = poll(&mut calls);
        let expected = (0..10).filter(|n| *n != 3).map(|n| (n, Some(n + 100)));
        assert_eq!(ended, expected.collect::<Vec<_>>());
        assert_eq!((calls.places.len(), calls.free.len()), (KEPT, KEPT));
        assert_eq!(poll(&mut calls), []);
    }
}
