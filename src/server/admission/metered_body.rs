//! Bodies between a connection and its services. Unfinished requests and unsent responses are charged to the
//! connection's [`Account`].

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes};
use http::HeaderMap;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use quorate_net::drain_body::DrainOnDrop;
use tokio::time::Sleep;

use crate::admission::memory_budget::{Account, CallGuard, Charge};

/// Responses up to this size are not charged: every call has as much in flight.
const SMALL: usize = 1 << 10;
/// Approximate bytes of a call without its messages and headers.
const CALL_BYTES: usize = 4 << 10;
/// Approximate bytes of a header field without its text.
const FIELD_BYTES: usize = 100;
/// Headers that count as part of [`CALL_BYTES`].
const HEADERS_SMALL: usize = 4 << 10;
/// Time between two looks whether there is room again.
const CAPACITY_POLL: Duration = Duration::from_millis(20);
/// Length of the prefix of each gRPC message: whether it is compressed, and its length.
pub const PREFIX: usize = 5;

/// The approximate bytes of a request's headers. `None` if there are only few.
pub fn header_bytes(headers: &HeaderMap) -> Option<usize> {
    let bytes = |(name, value): (&http::HeaderName, &http::HeaderValue)| {
        FIELD_BYTES + name.as_str().len() + value.len()
    };
    Some(headers.iter().map(bytes).sum()).filter(|bytes| *bytes > HEADERS_SMALL)
}

/// Progress within a stream of gRPC messages.
#[derive(Default)]
struct MessageFraming {
    prefix: [u8; PREFIX],
    /// Bytes of the prefix that have come.
    filled: usize,
    /// Bytes of the message that are still to come.
    left: usize,
    /// Bytes of the message that have come.
    come: usize,
}

impl MessageFraming {
    fn feed(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if self.filled < PREFIX {
                let take = bytes.len().min(PREFIX - self.filled);
                self.prefix[self.filled..self.filled + take].copy_from_slice(&bytes[..take]);
                self.filled += take;
                bytes = &bytes[take..];
                if self.filled == PREFIX {
                    let [_, length @ ..] = self.prefix;
                    self.left = u32::from_be_bytes(length) as usize;
                }
            } else {
                let take = bytes.len().min(self.left);
                self.left -= take;
                self.come += take;
                bytes = &bytes[take..];
            }
            if self.filled == PREFIX && self.left == 0 {
                (self.filled, self.come) = (0, 0);
            }
        }
    }

    /// Bytes of a message that is not whole. `None` between two messages.
    fn unfinished(&self) -> Option<usize> {
        (self.filled > 0).then_some(self.come)
    }
}

/// The received part of an unfinished message, charged to its connection's account.
pub struct PartialCharge {
    account: Arc<Account>,
    /// `None` between two messages.
    charge: Option<Charge>,
    /// The timer that runs while there is no room for more.
    waiting: Option<Pin<Box<Sleep>>>,
}

impl PartialCharge {
    pub fn new(account: Arc<Account>) -> Self {
        PartialCharge { account, charge: None, waiting: None }
    }

    /// Notes how many bytes of a message have come. `None` between two messages.
    pub fn set(&mut self, come: Option<usize>) {
        match come {
            None => self.charge = None,
            Some(come) => {
                let account = &self.account;
                self.charge.get_or_insert_with(|| account.hold(0)).set(CALL_BYTES + come);
            }
        }
    }

    /// Ready if more of a message may be read. This waits while all connections hold too much and this connection holds
    /// more than its share.
    pub fn poll_capacity(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.charge.is_none() {
            return Poll::Ready(());
        }
        let budget = self.account.budget();
        while budget.is_exceeded() && self.account.is_above_share() {
            budget.shed();
            let waiting =
                self.waiting.get_or_insert_with(|| Box::pin(tokio::time::sleep(CAPACITY_POLL)));
            std::task::ready!(waiting.as_mut().poll(cx));
            self.waiting = None;
        }
        Poll::Ready(())
    }
}

/// The body of a gRPC request. It is drained if the call is refused unread.
pub struct MeteredRequest {
    inner: DrainOnDrop<Incoming>,
    messages: MessageFraming,
    unfinished: PartialCharge,
}

impl MeteredRequest {
    pub fn new(inner: Incoming, account: Arc<Account>) -> Self {
        let inner = DrainOnDrop::new(inner, false);
        MeteredRequest {
            inner,
            messages: MessageFraming::default(),
            unfinished: PartialCharge::new(account),
        }
    }

    /// The account of the connection.
    pub fn account(&self) -> &Arc<Account> {
        &self.unfinished.account
    }
}

impl Body for MeteredRequest {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let this = &mut *self;
        std::task::ready!(this.unfinished.poll_capacity(cx));
        let polled = Pin::new(&mut this.inner).poll_frame(cx);
        // A call that was served resets its stream when it ends, as in etcd.
        this.inner.cancel_drain();
        let frame = std::task::ready!(polled);
        if let Some(data) = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()) {
            this.messages.feed(data);
            this.unfinished.set(this.messages.unfinished());
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// A part of a response, held until the connection has sent it.
pub struct ChargedChunk {
    bytes: Bytes,
    charge: Option<Charge>,
}

impl ChargedChunk {
    /// Charges `bytes` to the account of the connection that is to send them.
    pub fn new(bytes: Bytes, account: &Arc<Account>) -> Self {
        let charge = (bytes.len() > SMALL).then(|| account.hold(bytes.len()));
        ChargedChunk { bytes, charge }
    }
}

impl Buf for ChargedChunk {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        if let Some(charge) = &mut self.charge {
            charge.set(self.bytes.len());
        }
    }
}

/// The charge for a response that is not encoded yet. It travels in the response's extensions to its [`MeteredResponse`].
#[derive(Clone)]
pub struct ResponseCharge(#[allow(dead_code, reason = "held, not read")] Arc<Charge>);

impl ResponseCharge {
    pub fn new(account: &Arc<Account>, bytes: usize) -> Self {
        ResponseCharge(Arc::new(account.hold(bytes)))
    }
}

/// Marks the extensions of a response whose memory a pool or the watch hub accounts for.
#[derive(Clone, Copy, Debug)]
pub struct Reserved;

/// The body of a response.
pub struct MeteredResponse<B> {
    inner: B,
    account: Arc<Account>,
    /// The charge for the response, until its first part is there.
    reply: Option<ResponseCharge>,
    /// Ends with the body.
    _call: Option<CallGuard>,
}

impl<B> MeteredResponse<B> {
    /// Takes over the charge that a service put into the response.
    pub fn of(
        response: http::Response<B>,
        account: Arc<Account>,
        call: Option<CallGuard>,
    ) -> http::Response<Self> {
        let (mut head, inner) = response.into_parts();
        let reply = head.extensions.remove();
        http::Response::from_parts(head, MeteredResponse { inner, account, reply, _call: call })
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for MeteredResponse<B> {
    type Data = ChargedChunk;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<ChargedChunk>, B::Error>>> {
        let frame = std::task::ready!(Pin::new(&mut self.inner).poll_frame(cx));
        self.reply = None;
        Poll::Ready(
            frame.map(|frame| Ok(frame?.map_data(|bytes| ChargedChunk::new(bytes, &self.account)))),
        )
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_followed_however_they_are_cut() {
        let mut stream = vec![0, 0, 0, 0, 3, 1, 2, 3];
        stream.extend([0, 0, 0, 0, 0]);
        stream.extend([1, 0, 0, 1, 0]);
        stream.extend([7; 256]);
        let boundaries = [0, 8, 13, stream.len()];
        for size in 1..stream.len() {
            let (mut messages, mut fed) = (MessageFraming::default(), 0);
            for part in stream.chunks(size) {
                messages.feed(part);
                fed += part.len();
                let begun = boundaries.iter().copied().filter(|at| *at <= fed).max().unwrap_or(0);
                let expected = (fed > begun).then(|| (fed - begun).saturating_sub(PREFIX));
                assert_eq!(messages.unfinished(), expected, "after {fed} in parts of {size}");
            }
        }
    }
}
