//! Reads the request messages of a client's gRPC stream.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use hyper::body::Body as _;
use quorate_client::frame;

use super::status::{Status, code};
use crate::web::RequestBody;

/// The size limit for a streamed request. Such requests are small, as they hold a key range or an
/// ID.
const REQUEST_MAX: usize = 2 << 20;

pub(crate) struct Requests {
    /// `None` once the client has closed its sending side.
    body: Option<RequestBody>,
    /// Bytes that were received but not yet returned as a message.
    received: BytesMut,
}

impl Requests {
    pub(crate) fn of(body: RequestBody) -> Self {
        Requests { body: Some(body), received: BytesMut::new() }
    }

    /// Polls for the next request message. Returns `None` once the client has closed its sending
    /// side.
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

    /// Buffers requests that cannot be served yet, because h2 ends a connection with too many
    /// unread short frames.
    pub(crate) fn fill_buffer(&mut self, cx: &mut Context<'_>) {
        while self.received.len() < REQUEST_MAX && self.poll_receive(cx) == Poll::Ready(true) {}
    }

    /// Receives one HTTP/2 frame. Returns false once the client has closed its sending side.
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        let Some(body) = &mut self.body else { return Poll::Ready(false) };
        match ready!(Pin::new(body).poll_frame(cx)) {
            Some(Ok(frame)) => {
                self.received.extend_from_slice(&frame.into_data().unwrap_or_default())
            }
            // An error is treated like the end of the body, because the response side detects a
            // broken stream.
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
