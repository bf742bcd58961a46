//! Reads the request body of a stream ahead of its handler.
//!
//! h2 closes a connection that has too many small unread DATA frames, long before flow control
//! would stop the client. But clients send one frame for each lease renewal and each watch
//! cancellation, even while the handler waits for a leader or for the client to read. So a task
//! drains the frames into a buffer that is limited only by bytes.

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
use crate::admission::memory_budget::{Account, Charge};
use crate::admission::metered_body;
use crate::admission::request_charge::STREAM_WINDOW;
use crate::runtime::spawn::task;

/// Read at most this many bytes ahead on a stream, which is about 70,000 lease renewals.
const BUFFER_MAX: usize = 1 << 20;

/// A request body that is read ahead. Buffered bytes are charged to the connection.
pub struct RequestBuffer {
    buffer: Arc<Mutex<Buffer>>,
    reader: JoinHandle<()>,
}

struct Buffer {
    bytes: BytesMut,
    charge: Charge,
    /// Whether the body has ended. If so, the handler gets the remaining `bytes`, then `error` if
    /// it is set.
    has_ended: bool,
    error: Option<Status>,
    /// Wakes the handler if it waits for bytes, or the reading task if it waits for space.
    waiting: Option<Waker>,
}

impl Buffer {
    fn changed(&mut self) {
        self.charge.set(self.bytes.len());
        if let Some(waiting) = self.waiting.take() {
            waiting.wake();
        }
    }

    /// Moves frames from `body` into the buffer. Returns `Ready` when the body has ended.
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
                // The client can still send a full flow-control window, so charge that too.
                self.charge.set(self.bytes.len() + STREAM_WINDOW);
                self.waiting = Some(cx.waker().clone());
                return Poll::Pending;
            }
            match ready!(Pin::new(&mut *body).poll_frame(cx)) {
                // Trailers are ignored, because gRPC gives them no meaning in a request.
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
    /// Spawns a task on this thread that reads `body`.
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
            // Hand over the buffer's allocation too, so that an idle stream holds no memory.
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
