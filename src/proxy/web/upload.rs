//! A replayable streaming request, whose client keeps sending while a member already responds, as
//! in a watch.
//!
//! The start of the request is buffered until a member has accepted it. A request that one member
//! refuses is replayed to another member.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use hyper::body::{Body, Frame};
use parking_lot::Mutex;

use super::body::BoxError;
use crate::web::RequestBody;

/// The size of the replay buffer. A request that sends more before a member responds cannot be
/// retried.
const KEPT_MAX: usize = 64 << 10;

pub(crate) struct Upload(Arc<Mutex<Source>>);

struct Source {
    /// `None` once the client has sent everything.
    body: Option<RequestBody>,
    /// The number of attempts so far. Only the latest attempt can read the body.
    begun: u32,
    /// The chunks received so far, kept for as long as the request can be replayed.
    kept: Vec<Bytes>,
    kept_bytes: usize,
    can_begin: bool,
    /// Whether the client aborted before it had sent everything.
    is_broken: bool,
    /// How many of the buffered chunks the latest attempt has read.
    taken: usize,
    waiting: Option<Waker>,
}

/// The request body of one attempt at a member.
pub(crate) struct Attempt {
    source: Arc<Mutex<Source>>,
    number: u32,
}

impl Upload {
    pub(crate) fn new(body: RequestBody) -> Self {
        Upload::of(Some(body), Vec::new())
    }

    /// Wraps a complete request that the proxy has already read and rewritten.
    pub(crate) fn whole(request: Bytes) -> Self {
        Upload::of(None, vec![request])
    }

    fn of(body: Option<RequestBody>, kept: Vec<Bytes>) -> Self {
        Upload(Arc::new(Mutex::new(Source {
            body,
            begun: 0,
            kept,
            kept_bytes: 0,
            can_begin: true,
            is_broken: false,
            taken: 0,
            waiting: None,
        })))
    }

    /// Starts a new attempt from the beginning of the request, and cuts off the previous attempt.
    /// Returns `None` if the beginning is no longer buffered.
    pub(crate) fn begin(&self) -> Option<Attempt> {
        let mut source = self.0.lock();
        if !source.can_begin {
            return None;
        }
        source.begun += 1;
        source.taken = 0;
        if let Some(before) = source.waiting.take() {
            before.wake();
        }
        Some(Attempt { source: self.0.clone(), number: source.begun })
    }

    /// Returns whether the client aborted before it had sent everything. A failure is then not the
    /// member's fault.
    pub(crate) fn is_broken(&self) -> bool {
        self.0.lock().is_broken
    }

    /// Stops buffering for replay, because a member has accepted the request.
    pub(crate) fn settle(&self) {
        self.0.lock().forget();
    }
}

impl Source {
    /// Buffers a chunk that the latest attempt has just read, or disables replay if the buffer is
    /// full.
    fn keep(&mut self, part: &Bytes) {
        if self.can_begin && self.kept_bytes + part.len() <= KEPT_MAX {
            self.kept_bytes += part.len();
            self.kept.push(part.clone());
            self.taken += 1;
        } else {
            self.forget();
        }
    }

    /// Disables replay, and drops the chunks that the latest attempt has already read.
    fn forget(&mut self) {
        self.can_begin = false;
        self.kept.drain(..self.taken);
        self.taken = 0;
    }
}

impl Body for Attempt {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let mut source = self.source.lock();
        if source.begun != self.number {
            return Poll::Ready(Some(Err("the request has gone to another member".into())));
        }
        if let Some(part) = source.kept.get(source.taken).cloned() {
            source.taken += 1;
            return Poll::Ready(Some(Ok(Frame::data(part))));
        }
        let Some(body) = &mut source.body else { return Poll::Ready(None) };
        let Poll::Ready(frame) = Pin::new(body).poll_frame(cx) else {
            source.waiting = Some(cx.waker().clone());
            return Poll::Pending;
        };
        if frame.is_none() {
            source.body = None;
        }
        match frame.as_ref().map(|frame| frame.as_ref().map(Frame::data_ref)) {
            Some(Ok(Some(part))) => source.keep(part),
            Some(Err(_)) => {
                source.is_broken = true;
                source.forget();
            }
            _ => {}
        }
        Poll::Ready(frame).map_err(Into::into)
    }

    fn is_end_stream(&self) -> bool {
        let source = self.source.lock();
        let has_all = source.begun == self.number && source.taken == source.kept.len();
        has_all && source.body.as_ref().is_none_or(Body::is_end_stream)
    }
}
