//! The requests of a client in a stream of gRPC.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use hyper::body::Body as _;
use quorate_client::frame;

use super::status::{Status, code};
use crate::web::RequestBody;

/// Requests in streams are small: a key range, or a number.
const REQUEST_MAX: usize = 2 << 20;

pub(crate) struct Requests {
    /// `None` when the client has ended its side.
    body: Option<RequestBody>,
    /// Received, and not yet taken.
    received: BytesMut,
}

impl Requests {
    pub(crate) fn of(body: RequestBody) -> Self {
        Requests { body: Some(body), received: BytesMut::new() }
    }

    /// The message of the next request; `None` when the client has ended its side.
    pub(crate) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            match self.take() {
                Ok(None) => {}
                Ok(Some(message)) => return Poll::Ready(Some(Ok(message))),
                Err(status) => return Poll::Ready(Some(Err(status))),
            }
            if !ready!(self.poll_receive(cx)) {
                return Poll::Ready(None);
            }
        }
    }

    /// Buffers requests that cannot be served yet, because h2 ends a connection with too many unread short frames.
    pub(crate) fn fill_buffer(&mut self, cx: &mut Context<'_>) {
        while self.received.len() < REQUEST_MAX && self.poll_receive(cx) == Poll::Ready(true) {}
    }

    /// Receives a frame; false when the client has ended its side.
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        let Some(body) = &mut self.body else { return Poll::Ready(false) };
        match ready!(Pin::new(body).poll_frame(cx)) {
            Some(Ok(frame)) => {
                self.received.extend_from_slice(&frame.into_data().unwrap_or_default())
            }
            // Whether the client has ended or broken its side, the stream's other direction tells.
            Some(Err(_)) | None => self.body = None,
        }
        Poll::Ready(self.body.is_some())
    }

    fn take(&mut self) -> Result<Option<Bytes>, Status> {
        let Some([compressed, len @ ..]) = self.received.first_chunk::<{ frame::HEADER }>() else {
            return Ok(None);
        };
        let len = u32::from_be_bytes(*len) as usize;
        if *compressed != 0 {
            return Err(Status::new(code::UNIMPLEMENTED, "compressed requests cannot be shared"));
        }
        if len > REQUEST_MAX {
            let text = format!("grpc: received message larger than max ({len} vs. {REQUEST_MAX})");
            return Err(Status::new(code::RESOURCE_EXHAUSTED, text));
        }
        if self.received.len() < frame::HEADER + len {
            return Ok(None);
        }
        self.received.advance(frame::HEADER);
        Ok(Some(self.received.split_to(len).freeze()))
    }
}
