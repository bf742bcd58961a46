//! A connection whose next bytes were read already.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A connection that gives some bytes before those of its socket.
pub struct Rest<IO> {
    io: IO,
    /// Empty as soon as they were given.
    before: Vec<u8>,
    given: usize,
    has_ended: bool,
}

impl<IO> Rest<IO> {
    /// `before`, and then what comes from `io`.
    pub fn new(before: Vec<u8>, io: IO) -> Self {
        Rest { io, before, given: 0, has_ended: false }
    }

    /// The connection is only to be closed: it gives no more bytes.
    pub fn ended(self) -> Self {
        Rest { has_ended: true, ..Rest::new(Vec::new(), self.io) }
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for Rest<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.has_ended {
            discard(Pin::new(&mut this.io), cx);
            return Poll::Ready(Ok(()));
        }
        let left = &this.before[this.given..];
        if left.is_empty() {
            return Pin::new(&mut this.io).poll_read(cx, buf);
        }
        let taken = left.len().min(buf.remaining());
        buf.put_slice(&left[..taken]);
        this.given += taken;
        if this.given == this.before.len() {
            (this.before, this.given) = (Vec::new(), 0);
        }
        Poll::Ready(Ok(()))
    }
}

/// Drops up to 256 KiB that have arrived. A socket that is closed with unread bytes is reset, and loses what it has not sent.
fn discard(mut io: Pin<&mut impl AsyncRead>, cx: &mut Context<'_>) {
    let mut room = [0; 4 << 10];
    for _ in 0..64 {
        let mut arrived = ReadBuf::new(&mut room);
        if io.as_mut().poll_read(cx, &mut arrived).is_pending() || arrived.filled().is_empty() {
            return;
        }
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for Rest<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn what_was_read_comes_first() {
        let mut rest = Rest::new(b"abcd".to_vec(), &b"efgh"[..]);
        let mut three = [0; 3];
        for expected in [&b"abc"[..], b"d", b"efg", b"h", b""] {
            let read = rest.read(&mut three).await.unwrap();
            assert_eq!(&three[..read], expected);
        }
    }

    #[tokio::test]
    async fn an_ended_connection_gives_nothing_and_leaves_nothing_unread() {
        let mut rest = Rest::new(b"abcd".to_vec(), &[1; 10_000][..]).ended();
        assert_eq!(rest.read(&mut [0; 3]).await.unwrap(), 0);
        assert!(rest.io.is_empty());
        let mut endless = Rest::new(Vec::new(), tokio::io::repeat(1)).ended();
        assert_eq!(endless.read(&mut [0; 3]).await.unwrap(), 0);
    }
}
