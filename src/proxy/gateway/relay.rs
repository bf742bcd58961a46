//! Copies bytes between two connections.
//!
//! All connections of a thread share one buffer. A connection allocates memory only while its
//! destination does not accept what was read. A message costs one `recv` and one `send`, and an
//! idle connection costs nothing.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// The size of one read, which is also the most that a direction buffers. Larger reads would save
/// few system calls.
const READ_MAX: usize = 64 << 10;

thread_local! {
    static BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_MAX].into());
}

/// The state of one direction of a connection.
#[derive(Default)]
struct CopyBuffer {
    /// Bytes that were read but could not be written at once. Those from offset `taken` on are
    /// still unwritten.
    held: Box<[u8]>,
    taken: usize,
    /// Whether the source has reached EOF.
    ended: bool,
    /// Whether the EOF has been passed on to the destination.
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
            // Apply backpressure by reading only when the destination is writable.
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

/// Copies in both directions until both reach EOF. A side that has half-closed can still receive.
///
/// # Errors
/// If either connection breaks. The other side then gets a reset rather than a clean EOF.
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
            // A zero linger makes the close send a reset. It may fail for a side that is gone,
            // which needs no reset.
            let _ = socket2::SockRef::from(side).set_linger(Some(std::time::Duration::ZERO));
        }
    }
    done
}
