//! Copies bytes between two connections.
//!
//! A thread has a single buffer for all its connections. A connection holds memory of its own only while the other side
//! does not take what was read. A message costs a `recv` and a `send`, and an idle connection costs nothing.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// Bytes that are read at once. Larger reads save few calls, and are what a connection holds back at most.
const READ_MAX: usize = 64 << 10;

thread_local! {
    static BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_MAX].into());
}

/// A direction of a connection.
#[derive(Default)]
struct CopyBuffer {
    /// The bytes that were read. The bytes behind `taken` are still to be written.
    held: Box<[u8]>,
    taken: usize,
    /// The reader has seen the end.
    ended: bool,
    /// The end was passed on.
    closed: bool,
}

impl CopyBuffer {
    /// Copies until the direction has ended.
    fn poll_copy(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut TcpStream,
        to: &mut TcpStream,
    ) -> Poll<io::Result<()>> {
        while !self.closed {
            while let Some(rest) = self.held.get(self.taken..).filter(|rest| !rest.is_empty()) {
                self.taken += ready!(Pin::new(&mut *to).poll_write(cx, rest))?;
            }
            self.held = Box::default();
            self.taken = 0;
            if self.ended {
                ready!(Pin::new(&mut *to).poll_shutdown(cx))?;
                self.closed = true;
                break;
            }
            // Nothing is read for a side that takes nothing.
            ready!(to.poll_write_ready(cx))?;
            ready!(BUFFER.with_borrow_mut(|buffer| {
                let mut read = ReadBuf::new(buffer);
                ready!(Pin::new(&mut *from).poll_read(cx, &mut read))?;
                let read = read.filled();
                self.ended = read.is_empty();
                if self.ended {
                    return Poll::Ready(Ok(()));
                }
                let taken = match Pin::new(&mut *to).poll_write(cx, read) {
                    Poll::Ready(taken) => taken?,
                    Poll::Pending => 0,
                };
                if taken < read.len() {
                    self.held = read[taken..].into();
                }
                Poll::Ready(io::Result::Ok(()))
            }))?;
        }
        Poll::Ready(Ok(()))
    }
}

/// Copies both ways until both directions have ended. A side that has sent everything can still receive.
///
/// # Errors
/// If a side breaks its connection. The other side then sees a broken connection too, not an end.
pub(super) async fn relay(mut client: TcpStream, mut server: TcpStream) -> io::Result<()> {
    let (mut up, mut down) = (CopyBuffer::default(), CopyBuffer::default());
    let done = std::future::poll_fn(|cx| {
        let up = up.poll_copy(cx, &mut client, &mut server)?;
        let down = down.poll_copy(cx, &mut server, &mut client)?;
        match up.is_ready() && down.is_ready() {
            true => Poll::Ready(io::Result::Ok(())),
            false => Poll::Pending,
        }
    })
    .await;
    if done.is_err() {
        for side in [&client, &server] {
            // Closing then resets the connection. A side that has gone needs no reset.
            let _ = socket2::SockRef::from(side).set_linger(Some(std::time::Duration::ZERO));
        }
    }
    done
}
