//! Coalesces hyper's small writes into fewer system calls.
//!
//! hyper writes and flushes each part of a message separately, and a system call for each part
//! would cost more than the request itself. So [`CoalescingIo`] sits between hyper and the socket
//! and buffers the bytes. After each poll of the connection, [`FlushHandle::send`] writes them to
//! the socket together. Over TLS, this also means fewer records.
//!
//! If the socket does not accept everything, hyper gets backpressure as it would without this
//! layer. So a slow reader ties up at most `BUFFERED_MAX` bytes here, and does not delay other
//! connections.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The buffer size at which a connection sends its bytes without waiting for the end of the poll.
const BUFFERED_MAX: usize = 64 << 10;
/// A write of at least this size bypasses the buffer if the buffer is empty. Such a write is
/// usually coalesced already, so buffering would only add a copy.
const DIRECT_MIN: usize = 4 << 10;
/// The unused bytes at the start of a buffer. rustls copies each record to 5 bytes past the start
/// of an allocation, and large allocations are aligned to pages. AMD's Zen 3 copies 30 times slower
/// if the target's offset in its page is 1 to 31 bytes above the source's.
const LEAD: usize = 64;

thread_local! {
    /// A spare buffer for the next connection that writes. Bytes are normally buffered only during
    /// a poll, so the connections of a thread share one buffer, and idle connections have none.
    static SPARE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// The socket and the bytes that are buffered for it.
struct WriteBuffer<IO> {
    io: IO,
    /// Empty, or [`LEAD`] bytes followed by those to send.
    buffered: Vec<u8>,
    /// The offset in `buffered` of the first byte that the socket has not accepted.
    sent: usize,
    /// Whether a write to the socket is still unfinished.
    is_blocked: bool,
    /// Whether a flush sends the buffer, which it does once the [`FlushHandle`] is dropped.
    sends_on_flush: bool,
}

impl<IO: AsyncRead + AsyncWrite + Unpin> WriteBuffer<IO> {
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.buffered.is_empty() && !self.is_blocked {
            return Poll::Ready(Ok(()));
        }
        self.is_blocked = true;
        while self.sent < self.buffered.len() {
            let rest = &self.buffered[self.sent..];
            match ready!(Pin::new(&mut self.io).poll_write(cx, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                taken => self.sent += taken,
            }
        }
        if !self.buffered.is_empty() {
            self.buffered.clear();
            self.sent = 0;
            SPARE.set(std::mem::take(&mut self.buffered));
        }
        // TLS has a buffer of its own.
        ready!(Pin::new(&mut self.io).poll_flush(cx))?;
        self.is_blocked = false;
        Poll::Ready(Ok(()))
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let is_first = self.buffered.is_empty();
        if self.is_blocked || self.buffered.len() >= LEAD + BUFFERED_MAX {
            ready!(self.poll_send(cx))?;
        }
        if is_first && bytes.len() >= DIRECT_MIN {
            // TLS may buffer some of these bytes, which the next flush then sends.
            self.is_blocked = true;
            return Pin::new(&mut self.io).poll_write(cx, bytes);
        }
        if self.buffered.is_empty() {
            self.buffered = SPARE.take();
            self.buffered.resize(LEAD, 0);
            self.sent = LEAD;
        }
        let taken = bytes.len().min(LEAD + BUFFERED_MAX - self.buffered.len());
        self.buffered.extend_from_slice(&bytes[..taken]);
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_blocked || self.sends_on_flush {
            self.poll_send(cx)
        } else if self.buffered.is_empty() {
            // TLS may have a message of its own to send.
            Pin::new(&mut self.io).poll_flush(cx)
        } else {
            Poll::Ready(Ok(()))
        }
    }
}

/// A connection for hyper that buffers its writes.
pub struct CoalescingIo<IO>(Arc<Mutex<WriteBuffer<IO>>>);

/// The handle with which the task that polls hyper sends the buffer of a [`CoalescingIo`].
///
/// Once this handle is dropped, flushing the connection sends the buffer. A WebSocket needs that,
/// because it outlives hyper's connection.
pub struct FlushHandle<IO>(Arc<Mutex<WriteBuffer<IO>>>);

/// Wraps a connection, and returns it with the handle that sends its buffer.
pub fn coalesce_writes<IO>(io: IO) -> (CoalescingIo<IO>, FlushHandle<IO>) {
    let (buffered, sent) = (Vec::new(), 0);
    let buffer = WriteBuffer { io, buffered, sent, is_blocked: false, sends_on_flush: false };
    let buffer = Arc::new(Mutex::new(buffer));
    (CoalescingIo(buffer.clone()), FlushHandle(buffer))
}

impl<IO: AsyncRead + AsyncWrite + Unpin> FlushHandle<IO> {
    /// Writes the buffer to the socket, and returns the number of bytes that the socket did not
    /// accept. The task is woken when the socket is writable again.
    pub fn send(&self, cx: &mut Context<'_>) -> usize {
        let mut buffer = self.0.lock();
        if let Poll::Ready(Err(_)) = buffer.poll_send(cx) {
            // Wake the task, so that hyper uses the connection again and gets the same error.
            cx.waker().wake_by_ref();
        }
        buffer.buffered.len() - buffer.sent
    }

    /// Runs `work`, which polls hyper, and sends the buffer after each poll.
    pub async fn sending<F: Future>(&self, work: F) -> F::Output {
        let mut work = pin!(work);
        poll_fn(|cx| {
            let done = work.as_mut().poll(cx);
            self.send(cx);
            done
        })
        .await
    }
}

impl<IO> Drop for FlushHandle<IO> {
    fn drop(&mut self) {
        self.0.lock().sends_on_flush = true;
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncRead for CoalescingIo<IO> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut buffer = self.0.lock();
        let read = Pin::new(&mut buffer.io).poll_read(cx, buf);
        // A connection that only reads still has to learn of a failed write. Data that has already
        // arrived is returned first, because it may hold the peer's last responses.
        if read.is_pending()
            && buffer.is_blocked
            && let Poll::Ready(Err(error)) = buffer.poll_send(cx)
        {
            return Poll::Ready(Err(error));
        }
        read
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncWrite for CoalescingIo<IO> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.lock().poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffer = self.0.lock();
        ready!(buffer.poll_send(cx))?;
        Pin::new(&mut buffer.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    /// A mock socket that records each write, and accepts at most `room` bytes.
    #[derive(Default)]
    struct Socket {
        room: usize,
        writes: Vec<Vec<u8>>,
        is_shut: bool,
        is_broken: bool,
        arrived: &'static [u8],
    }

    impl AsyncRead for Socket {
        fn poll_read(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            buf: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            match self.arrived.is_empty() {
                true => Poll::Pending,
                false => Pin::new(&mut self.arrived).poll_read(cx, buf),
            }
        }
    }

    impl AsyncWrite for Socket {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            let taken = self.room.min(bytes.len());
            if self.is_broken {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
            if taken == 0 {
                return Poll::Pending;
            }
            self.room -= taken;
            self.writes.push(bytes[..taken].to_vec());
            Poll::Ready(Ok(taken))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            self.is_shut = true;
            Poll::Ready(Ok(()))
        }
    }

    /// Writes and then flushes, as hyper does for each part. Returns whether both completed without
    /// blocking.
    fn write(connection: &mut CoalescingIo<Socket>, mut bytes: &[u8]) -> bool {
        let cx = &mut Context::from_waker(Waker::noop());
        while !bytes.is_empty() {
            match Pin::new(&mut *connection).poll_write(cx, bytes) {
                Poll::Ready(taken) => bytes = &bytes[taken.expect("the socket works")..],
                Poll::Pending => return false,
            }
        }
        flush(connection)
    }

    fn flush(connection: &mut CoalescingIo<Socket>) -> bool {
        let cx = &mut Context::from_waker(Waker::noop());
        let flushed = Pin::new(connection).poll_flush(cx);
        matches!(flushed, Poll::Ready(Ok(())))
    }

    fn send(flush_handle: &FlushHandle<Socket>) -> usize {
        flush_handle.send(&mut Context::from_waker(Waker::noop()))
    }

    fn over(room: usize) -> (CoalescingIo<Socket>, FlushHandle<Socket>) {
        coalesce_writes(Socket { room, ..Socket::default() })
    }

    #[test]
    fn what_is_written_within_a_poll_leaves_as_one() {
        let (mut connection, flush_handle) = over(usize::MAX);
        for part in [&b"head"[..], b"body", b"trailer"] {
            assert!(write(&mut connection, part));
        }
        assert!(flush_handle.0.lock().io.writes.is_empty());
        assert_eq!(send(&flush_handle), 0);
        assert!(write(&mut connection, b"next"));
        assert_eq!((send(&flush_handle), send(&flush_handle)), (0, 0));
        assert_eq!(flush_handle.0.lock().io.writes, [&b"headbodytrailer"[..], b"next"]);
        assert_eq!(
            flush_handle.0.lock().buffered.capacity(),
            0,
            "a silent connection has no buffer"
        );
    }

    #[test]
    fn a_client_that_does_not_read_ties_up_a_bounded_number_of_bytes() {
        let (mut connection, flush_handle) = over(10);
        assert!(write(&mut connection, &[1; 30]));
        assert_eq!(send(&flush_handle), 20);
        // From here on, hyper waits for the socket.
        assert!(!flush(&mut connection) && !write(&mut connection, &[2; 30]));
        flush_handle.0.lock().io.room = 25;
        assert!(write(&mut connection, &[2; 30]));
        assert_eq!(send(&flush_handle), 25);
        flush_handle.0.lock().io.room = usize::MAX;
        assert!(flush(&mut connection));
        assert_eq!(flush_handle.0.lock().io.writes.concat(), [[1_u8; 30], [2; 30]].concat());

        flush_handle.0.lock().io = Socket::default();
        let bytes = vec![3; 2 * BUFFERED_MAX];
        assert!(!bytes.chunks(1000).all(|part| write(&mut connection, part)));
        assert_eq!(send(&flush_handle), BUFFERED_MAX);
    }

    #[test]
    fn much_leaves_before_the_end_of_the_poll() {
        let (mut connection, flush_handle) = over(usize::MAX);
        let bytes: Vec<u8> = (0..3 * BUFFERED_MAX + 1).map(|at| at as u8).collect();
        assert!(bytes.chunks(1000).all(|part| write(&mut connection, part)));
        assert_eq!(flush_handle.0.lock().io.writes.len(), 3);
        assert_eq!(send(&flush_handle), 0);
        assert_eq!(flush_handle.0.lock().io.writes.concat(), bytes);
    }

    #[test]
    fn a_long_write_is_gathered_only_behind_other_bytes() {
        let (mut connection, flush_handle) = over(DIRECT_MIN + 10);
        let long = [1; DIRECT_MIN];
        assert!(write(&mut connection, &long));
        assert_eq!(flush_handle.0.lock().io.writes, [&long[..]]);
        assert!(write(&mut connection, b"short") && write(&mut connection, &long));
        assert_eq!(flush_handle.0.lock().io.writes.len(), 1);
        assert_eq!(send(&flush_handle), DIRECT_MIN - 5);
        // The socket is full.
        assert!(!write(&mut connection, &long));
        flush_handle.0.lock().io.room = usize::MAX;
        assert!(write(&mut connection, &long));
        assert_eq!(send(&flush_handle), 0);
        let written = [&long[..], b"short", &long, &long].concat();
        assert_eq!(flush_handle.0.lock().io.writes.concat(), written);
    }

    #[test]
    fn the_end_comes_after_all_bytes() {
        let (mut connection, flush_handle) = over(2);
        let cx = &mut Context::from_waker(Waker::noop());
        assert!(write(&mut connection, b"last"));
        assert!(Pin::new(&mut connection).poll_shutdown(cx).is_pending());
        assert!(!flush_handle.0.lock().io.is_shut);
        flush_handle.0.lock().io.room = 2;
        assert!(Pin::new(&mut connection).poll_shutdown(cx).is_ready());
        let buffer = flush_handle.0.lock();
        assert!(buffer.io.is_shut);
        assert_eq!(buffer.io.writes.concat(), b"last");
    }

    #[test]
    fn without_the_outlet_a_flush_sends() {
        let (mut connection, flush_handle) = over(usize::MAX);
        drop(flush_handle);
        assert!(write(&mut connection, b"frame"));
        assert_eq!(connection.0.lock().io.writes, [b"frame"]);
    }

    #[test]
    fn hyper_learns_of_a_failed_write_after_all_that_has_arrived() {
        let (mut connection, flush_handle) = over(usize::MAX);
        assert!(write(&mut connection, b"reply"));
        flush_handle.0.lock().io.is_broken = true;
        assert_eq!(send(&flush_handle), 5);
        let cx = &mut Context::from_waker(Waker::noop());
        flush_handle.0.lock().io.arrived = b"last";
        let mut bytes = [0; 9];
        let mut buf = ReadBuf::new(&mut bytes);
        let mut read = || Pin::new(&mut connection).poll_read(cx, &mut buf);
        assert!(matches!([read(), read()], [Poll::Ready(Ok(())), Poll::Ready(Err(_))]));
        assert_eq!(buf.filled(), b"last");
    }

    #[test]
    fn a_flush_tells_of_a_failed_write() {
        let (mut connection, flush_handle) = over(usize::MAX);
        assert!(write(&mut connection, b"reply"));
        flush_handle.0.lock().io.is_broken = true;
        send(&flush_handle);
        let cx = &mut Context::from_waker(Waker::noop());
        assert!(matches!(Pin::new(&mut connection).poll_flush(cx), Poll::Ready(Err(_))));
    }
}
