//! Answers the most frequent calls of an HTTP/2 connection without the HTTP library, which takes as much of the thread's
//! time as such a call itself.
//!
//! [`Shortcut`] lies between the library and the connection. `switch.rs` takes those calls out of the client's frames,
//! and puts their answers between the library's frames. The library serves everything else, and holds clients to the
//! rules of HTTP/2. It does not learn of the calls that are answered here.
//! [`Runner`] runs these calls, in the connection's own task.
//!
//! A call passes the same service on both ways, so both count it, check it and keep its deadline. What is unusual about a
//! call, its headers or its message is left to the library, and not repeated here.

mod calls;
mod frames;
mod hpack;
mod huffman;
mod switch;

use std::cell::{Cell, RefCell};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

use self::calls::Calls;
use self::switch::{Call, OUT_MAX, Switch};
pub use self::switch::{Head, Limits};
use crate::transport::budget;
use crate::transport::held::Part;

/// Bytes that are read at a time.
const READ_MAX: usize = 64 << 10;
/// The largest buffer that is kept for the next connection.
const SPARE_MAX: usize = 1 << 20;
/// Frames of the library that may wait for the client's room. Calls that fail need no room, so a client can have any
/// number of them.
const LATE_MAX: usize = 1 << 16;
/// A connection keeps the memory for so many calls that come at a time.
const CALLS_KEPT: usize = 16;
/// How long a call waits here while nothing of its message comes, or up to twice as long. Most clients send it at once,
/// but not always in the same packet. Many long messages that come at a time take longer than this, but none of them
/// stops.
const PATIENCE: Duration = Duration::from_millis(10);

thread_local! {
    /// Where the bytes of all clients arrive, so that a silent connection has no buffer for them.
    static ARRIVALS: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_MAX]);
    /// The buffer for the next connection that needs one.
    static SPARE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Gives the memory of a buffer that is not needed to the next connection, if it is not unusually much. Of two buffers, the
/// larger one is kept.
fn give_up(buffer: &mut Vec<u8>) {
    let (mut given, kept) = (std::mem::take(buffer), SPARE.take());
    let is_better = (kept.capacity() + 1..=SPARE_MAX).contains(&given.capacity());
    given.clear();
    SPARE.set(if is_better { given } else { kept });
}

/// A connection between its client and the library.
struct Line<IO> {
    io: IO,
    switch: Switch,
    /// Bytes for the library, and how many of them it has read.
    library: Vec<u8>,
    given: usize,
    /// How many of the bytes for the client are sent.
    sent: usize,
    /// The connection has not taken all bytes that it was given.
    is_blocked: bool,
    /// A flush sends the bytes, because the [`Runner`] is gone.
    sends_on_flush: bool,
    /// Runs while calls wait for their message. It is not stopped when they have it, as a new timer costs a system call.
    patience: Option<Pin<Box<Sleep>>>,
    /// The client sends nothing more.
    has_ended: bool,
    /// An answer could not be sent.
    is_broken: bool,
    /// The library wants to close the connection, and waits for the calls that it does not know of.
    closes: bool,
}

impl<IO: AsyncRead + AsyncWrite + Unpin> Line<IO> {
    /// Reads from the client once.
    fn poll_arrive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ARRIVALS.with_borrow_mut(|arrivals| {
            let mut arrived = ReadBuf::new(arrivals);
            ready!(Pin::new(&mut self.io).poll_read(cx, &mut arrived))?;
            if arrived.filled().is_empty() {
                self.has_ended = true;
                self.switch.end();
            } else {
                if self.library.capacity() == 0 {
                    self.library = SPARE.take();
                }
                self.switch.read(arrived.filled(), &mut self.library);
                if self.library.is_empty() {
                    give_up(&mut self.library);
                }
            }
            Poll::Ready(Ok(()))
        })
    }

    /// Ready when the time for a look at the waiting calls has come. Those that have waited too long for their message
    /// are the library's then: it counts and charges what a silent client holds.
    fn poll_patience(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.patience.is_none() && self.switch.may_hand_over() {
            self.switch.look();
            self.patience = Some(Box::pin(tokio::time::sleep(PATIENCE)));
        }
        let Some(patience) = &mut self.patience else { return Poll::Pending };
        ready!(patience.as_mut().poll(cx));
        self.patience = None;
        if self.switch.may_hand_over() {
            self.switch.hand_over_late(&mut self.library);
        }
        Poll::Ready(())
    }

    /// Sends what is in `out`. The library waits only for that: there may always be more answers.
    fn poll_out(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.switch.out.len() {
            let rest = &self.switch.out[self.sent..];
            let taken = Pin::new(&mut self.io).poll_write(cx, rest);
            self.is_blocked = taken.is_pending();
            match ready!(taken)? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                taken => self.sent += taken,
            }
        }
        self.sent = 0;
        give_up(&mut self.switch.out);
        Poll::Ready(Ok(()))
    }

    /// Sends everything that the client takes.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            if self.switch.out.capacity() == 0 {
                self.switch.out = SPARE.take();
            }
            self.switch.send();
            let is_done = self.switch.out.is_empty();
            ready!(self.poll_out(cx))?;
            if is_done {
                return Poll::Ready(Ok(()));
            }
        }
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.switch.out.len() >= OUT_MAX {
            ready!(self.poll_out(cx))?;
        }
        if self.switch.late() > LATE_MAX {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        if self.switch.out.capacity() == 0 {
            self.switch.out = SPARE.take();
        }
        // Over HTTP/1.1, a response of any length may come at once.
        let taken = bytes.len().min(OUT_MAX);
        self.switch.write(&bytes[..taken]);
        Poll::Ready(Ok(taken))
    }
}

/// A connection for the HTTP library.
pub struct Shortcut<IO>(Arc<Mutex<Line<IO>>>);

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncRead for Shortcut<IO> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let line = &mut *self.0.lock();
        if line.is_broken {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        while line.library.is_empty() && !line.has_ended {
            if line.poll_arrive(cx)?.is_pending() {
                ready!(line.poll_patience(cx));
            }
        }
        let rest = &line.library[line.given..];
        let taken = rest.len().min(buf.remaining());
        buf.put_slice(&rest[..taken]);
        line.given += taken;
        if line.given == line.library.len() {
            line.given = 0;
            give_up(&mut line.library);
        }
        Poll::Ready(Ok(()))
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Shortcut<IO> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.lock().poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let line = &mut *self.0.lock();
        // Over HTTP/1.1, the library does not read while another request waits behind the one at hand.
        if line.is_broken {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        // The library flushes after each frame. The runner sends all frames of a poll together, which saves a copy of
        // them on their way to the socket. If the connection takes no more, the library has to wait.
        if line.is_blocked || line.sends_on_flush {
            ready!(line.poll_out(cx))?;
        }
        Pin::new(&mut line.io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let line = &mut *self.0.lock();
        while line.switch.is_busy() && !line.is_broken {
            line.closes = true;
            line.switch.is_left = true;
            // The client may have to make room for the last answers. The library reads nothing more.
            ready!(line.poll_arrive(cx))?;
            line.given = 0;
            give_up(&mut line.library);
        }
        ready!(line.poll_out(cx))?;
        Pin::new(&mut line.io).poll_shutdown(cx)
    }
}

/// A call to be answered here.
pub struct Request {
    pub head: Arc<Head>,
    /// With its prefix.
    pub message: Bytes,
}

/// The message of a response with its prefix. Until it has left, the client is charged for it and the call is open.
pub struct Message {
    pub part: Part,
    pub call: budget::Call,
}

/// The message of a response, or the header fields of a refusal.
pub type Response = Result<Message, HeaderMap>;

/// Runs the calls that the library does not learn of, and sends what the library has written.
///
/// When this is dropped, a flush of the connection sends its bytes: a WebSocket goes on without the HTTP library.
pub struct Runner<IO, F, S> {
    line: Arc<Mutex<Line<IO>>>,
    calls: Calls<F>,
    serve: S,
}

/// Puts the layer over a connection. `serve` answers the calls.
pub fn over<IO, F, S>(io: IO, limits: Limits, serve: S) -> (Shortcut<IO>, Runner<IO, F, S>)
where
    F: Future<Output = Response>,
    S: FnMut(Request) -> F,
{
    let line = Arc::new(Mutex::new(Line {
        io,
        switch: Switch::new(limits),
        library: Vec::new(),
        given: 0,
        sent: 0,
        is_blocked: false,
        sends_on_flush: false,
        patience: None,
        has_ended: false,
        is_broken: false,
        closes: false,
    }));
    (Shortcut(line.clone()), Runner { line, calls: Calls::new(), serve })
}

impl<IO, F, S> Runner<IO, F, S>
where
    IO: AsyncRead + AsyncWrite + Unpin,
    F: Future<Output = Response>,
    S: FnMut(Request) -> F,
{
    /// Runs the calls as far as they get, and sends their answers. To be called after each poll of the library, by the
    /// same task. `library` wakes the library, which the calls do not need. Answers how many bytes wait here for either
    /// side, without the answers, which are charged already.
    pub fn poll(&mut self, cx: &mut Context<'_>, library: &Waker) -> usize {
        // Only this task wants the connection, and no call does.
        let line = &mut *self.line.lock();
        let resets = std::mem::take(&mut line.switch.resets);
        let mut calls = std::mem::take(&mut line.switch.calls);
        for Call { stream, head, message } in calls.drain(..) {
            if resets.contains(&stream) {
                continue;
            }
            let answer = (self.serve)(Request { head, message });
            if let Some(answer) = self.calls.begin(stream, answer) {
                line.switch.answer(stream, answer);
            }
        }
        if calls.capacity() <= CALLS_KEPT {
            line.switch.calls = calls;
        }
        for stream in resets {
            self.calls.cancel(stream);
        }
        self.calls.poll(cx, |stream, answer| line.switch.answer(stream, answer));
        if !line.is_broken {
            let sent = line.poll_send(&mut Context::from_waker(library));
            line.is_broken = matches!(sent, Poll::Ready(Err(_)));
            let may_close = line.closes && !line.switch.is_busy();
            let may_send = line.switch.repay(&mut line.library);
            if line.is_broken || may_close || may_send {
                line.closes = false;
                // The library goes on at once, or learns of the error.
                library.wake_by_ref();
            }
        }
        line.switch.out.len() - line.sent + line.switch.waiting() + line.library.len()
    }
}

impl<IO, F, S> Drop for Runner<IO, F, S> {
    fn drop(&mut self) {
        self.line.lock().sends_on_flush = true;
    }
}

#[cfg(test)]
mod tests;
