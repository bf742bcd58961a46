//! A simulated connection between two machines. It is as slow as their link, and breaks on a
//! partition.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::time::{Sleep, sleep};

use crate::network::Network;

/// An end of a connection, which holds back what it reads by the lag of the link.
pub struct Inbound {
    stream: DuplexStream,
    network: Arc<Network>,
    /// The machine at the other end, and the one at this end.
    from: usize,
    to: usize,
    /// The bytes that are under way, each with its arrival. Empty bytes are the end of the stream.
    under_way: VecDeque<(Pin<Box<Sleep>>, Bytes)>,
}

impl Inbound {
    pub fn new(stream: DuplexStream, network: Arc<Network>, from: usize, to: usize) -> Self {
        Inbound { stream, network, from, to, under_way: VecDeque::new() }
    }
}

impl AsyncRead for Inbound {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let lag = self.network.lag(self.from, self.to);
        if lag.is_zero() && self.under_way.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buffer);
        }
        while self.under_way.back().is_none_or(|(_, bytes)| !bytes.is_empty()) {
            let mut space = [0; 4096];
            let mut sent = ReadBuf::new(&mut space);
            if Pin::new(&mut self.stream).poll_read(cx, &mut sent)?.is_pending() {
                break;
            }
            self.under_way.push_back((Box::pin(sleep(lag)), Bytes::copy_from_slice(sent.filled())));
        }
        let Some((arrival, bytes)) = self.under_way.front_mut() else { return Poll::Pending };
        ready!(arrival.as_mut().poll(cx));
        buffer.put_slice(&bytes.split_to(bytes.len().min(buffer.remaining())));
        if bytes.is_empty() {
            self.under_way.pop_front();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Inbound {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// The end of the machine that has dialled.
pub struct Pipe(pub Inbound);

impl Pipe {
    fn stream(&mut self) -> io::Result<Pin<&mut Inbound>> {
        match self.0.network.connects(self.0.from, self.0.to) {
            true => Ok(Pin::new(&mut self.0)),
            false => Err(io::ErrorKind::ConnectionReset.into()),
        }
    }
}

impl AsyncRead for Pipe {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream()?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let garbled = self.0.network.garbled(bytes);
        self.stream()?.poll_write(cx, garbled.as_deref().unwrap_or(bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_shutdown(cx)
    }
}
