//! Reads the request body of a stream ahead of its service.
//!
//! h2 ends a connection that has too many short DATA frames unread, long before flow control would stop the client. But a
//! client sends a frame for each lease that it renews and each watcher that it cancels, also while the service waits for
//! a leader or for the client to read. So a task moves the frames into a buffer, where only their bytes count.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Bytes, BytesMut};
use hyper::body::{Body, Frame};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tonic::Status;

use super::request_stream::PART_MAX;
use crate::actors::spawn::task;
use crate::admission::memory_budget::{Account, Charge};
use crate::admission::metered_body;
use crate::admission::request_charge::STREAM_WINDOW;

/// Bytes that are read ahead on a stream: some 70,000 lease renewals.
const BUFFER_MAX: usize = 1 << 20;

/// A request body that is read ahead. Buffered bytes are charged to the connection.
pub struct RequestBuffer {
    buffer: Arc<Mutex<Buffer>>,
    reader: JoinHandle<()>,
}

struct Buffer {
    bytes: BytesMut,
    charge: Charge,
    /// Nothing follows `bytes` but `error`.
    has_ended: bool,
    error: Option<Status>,
    /// The service while `bytes` is empty, or the reader while it is full.
    waiting: Option<Waker>,
}

impl Buffer {
    fn changed(&mut self) {
        self.charge.set(self.bytes.len());
        if let Some(waiting) = self.waiting.take() {
            waiting.wake();
        }
    }

    /// Ready at the end of the body.
    fn poll_fill(
        &mut self,
        body: &mut metered_body::MeteredRequest,
        account: &Account,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        while !self.has_ended {
            if self.bytes.len() >= BUFFER_MAX
                || !(self.bytes.is_empty() || account.may_read_ahead())
            {
                // The client goes on until its window is full.
                self.charge.set(self.bytes.len() + STREAM_WINDOW);
                self.waiting = Some(cx.waker().clone());
                return Poll::Pending;
            }
            match ready!(Pin::new(&mut *body).poll_frame(cx)) {
                // The trailers of a request say nothing.
                Some(Ok(frame)) => {
                    self.bytes.extend_from_slice(&frame.into_data().unwrap_or_default())
                }
                end => (self.has_ended, self.error) = (true, end.and_then(Result::err)),
            }
            self.changed();
        }
        Poll::Ready(())
    }
}

impl RequestBuffer {
    /// Starts to read `body` on this thread.
    pub fn new(mut body: metered_body::MeteredRequest) -> Self {
        let account = body.account().clone();
        let buffer = Arc::new(Mutex::new(Buffer {
            bytes: BytesMut::new(),
            charge: account.hold_request(0),
            has_ended: false,
            error: None,
            waiting: None,
        }));
        let shared = buffer.clone();
        let reader = task(poll_fn(move |cx| shared.lock().poll_fill(&mut body, &account, cx)));
        RequestBuffer { buffer, reader }
    }
}

impl Body for RequestBuffer {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut buffer = self.buffer.lock();
        let part = match buffer.bytes.len() {
            0 if buffer.has_ended => return Poll::Ready(buffer.error.take().map(Err)),
            0 => {
                buffer.waiting = Some(cx.waker().clone());
                return Poll::Pending;
            }
            // A silent stream keeps no memory.
            1..=PART_MAX => std::mem::take(&mut buffer.bytes),
            _ => buffer.bytes.split_to(PART_MAX),
        };
        buffer.changed();
        Poll::Ready(Some(Ok(Frame::data(part.freeze()))))
    }
}

impl Drop for RequestBuffer {
    fn drop(&mut self) {
        self.reader.abort();
    }
}
