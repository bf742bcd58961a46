//! Read and write timeouts for a connection.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

/// The timeouts for a single read and a single write. Zero means no timeout.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Limits {
    pub(crate) read: Duration,
    pub(crate) write: Duration,
}

pub(crate) struct TimeoutIo<IO> {
    io: IO,
    read: Wait,
    write: Wait,
}

impl<IO> TimeoutIo<IO> {
    pub(crate) fn new(io: IO, limits: Limits) -> Self {
        let wait = |limit| Wait { limit, since: None };
        TimeoutIo { io, read: wait(limits.read), write: wait(limits.write) }
    }
}

struct Wait {
    limit: Duration,
    /// The timer of the pending operation, if there is one.
    since: Option<Pin<Box<Sleep>>>,
}

impl Wait {
    /// Passes on the result of a poll, or fails with `TimedOut` if the operation has been pending
    /// for too long.
    fn judge<T>(
        &mut self,
        cx: &mut Context<'_>,
        outcome: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if outcome.is_ready() {
            self.since = None;
            return outcome;
        }
        if self.limit.is_zero() {
            return Poll::Pending;
        }
        let end =
            self.since.get_or_insert_with(|| Box::pin(sleep_until(Instant::now() + self.limit)));
        end.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }

    /// Restarts the timer of the pending operation.
    fn restart(&mut self) {
        if let Some(end) = &mut self.since {
            end.as_mut().reset(Instant::now() + self.limit);
        }
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for TimeoutIo<IO> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let outcome = Pin::new(&mut this.io).poll_read(cx, buf);
        this.read.judge(cx, outcome)
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for TimeoutIo<IO> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let outcome = Pin::new(&mut this.io).poll_write(cx, buf);
        if outcome.is_ready() {
            // Restart the read timer, because an idle connection also has a pending read, and the
            // response timeout should start with the request.
            this.read.restart();
        }
        this.write.judge(cx, outcome)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let outcome = Pin::new(&mut this.io).poll_flush(cx);
        this.write.judge(cx, outcome)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_time_for_an_answer_begins_with_the_request() {
        let limit = Duration::from_secs(10);
        let (near, mut far) = duplex(8);
        let mut near = TimeoutIo::new(near, Limits { read: limit, write: limit });
        // An idle connection has a pending read, which waits for EOF.
        timeout(limit * 2 / 3, near.read_u8()).await.unwrap_err();
        near.write_u8(1).await.unwrap();
        let answers = async {
            sleep(limit * 2 / 3).await;
            far.write_u8(2).await.unwrap();
        };
        assert_eq!(tokio::join!(near.read_u8(), answers).0.unwrap(), 2);
        let late = near.read_u8().await.unwrap_err();
        assert_eq!(late.kind(), io::ErrorKind::TimedOut);
    }
}
