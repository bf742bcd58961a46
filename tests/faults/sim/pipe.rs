//! A simulated connection between two machines, which breaks on a partition.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};

use crate::network::Network;

/// The end of the machine that has dialled.
pub struct Pipe {
    pub stream: DuplexStream,
    pub network: Arc<Network>,
    pub from: usize,
    pub to: usize,
}

impl Pipe {
    fn stream(&mut self) -> io::Result<Pin<&mut DuplexStream>> {
        match self.network.connects(self.from, self.to) {
            true => Ok(Pin::new(&mut self.stream)),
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
        let garbled = self.network.garbled(bytes);
        self.stream()?.poll_write(cx, garbled.as_deref().unwrap_or(bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_shutdown(cx)
    }
}
