//! Charges the headers and messages of a gRPC request.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::HeaderMap;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use quorate_net::drain_body::DrainOnDrop;
use tonic::Status;

use crate::admission::memory_budget::Account;
use crate::admission::request_charge::RequestCharge;

/// The approximate overhead of a header field in bytes, excluding its name and value.
const FIELD_BYTES: usize = 100;
/// Headers up to this size are not charged, and count as part of the cost of an open call.
const HEADERS_SMALL: usize = 4 << 10;
/// Length of the prefix of each gRPC message: whether it is compressed, and its length.
pub const PREFIX: usize = 5;

/// Returns the approximate size of a request's headers, or `None` if they are too small to charge.
pub fn header_bytes(headers: &HeaderMap) -> Option<usize> {
    let bytes = |(name, value): (&http::HeaderName, &http::HeaderValue)| {
        FIELD_BYTES + name.as_str().len() + value.len()
    };
    Some(headers.iter().map(bytes).sum()).filter(|bytes| *bytes > HEADERS_SMALL)
}

/// Tracks the message boundaries in a stream of gRPC messages.
#[derive(Default)]
struct MessageFraming {
    prefix: [u8; PREFIX],
    /// Bytes of the prefix received so far.
    filled: usize,
    /// Bytes of the message that are still to come.
    left: usize,
    /// Bytes of the message received so far.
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

    /// Returns the bytes received of an incomplete message, or `None` between messages.
    fn unfinished(&self) -> Option<usize> {
        (self.filled > 0).then_some(self.come)
    }
}

/// The body of a gRPC request. It is drained if the call is refused before the body is read.
pub struct MeteredRequest {
    inner: DrainOnDrop<Incoming>,
    messages: MessageFraming,
    charge: RequestCharge,
    /// The size limit of a body with a single message. `None` for a stream of messages.
    single_max: Option<usize>,
}

impl MeteredRequest {
    /// Wraps a stream of messages. Each message is charged while it is incomplete.
    pub fn new(inner: Incoming, account: &Arc<Account>) -> Self {
        MeteredRequest {
            inner: DrainOnDrop::new(inner, false),
            messages: MessageFraming::default(),
            charge: RequestCharge::new(account),
            single_max: None,
        }
    }

    /// Declares that the body has a single message of at most `length_max` bytes. Its memory is
    /// claimed as soon as the length prefix arrives.
    pub fn expect_single(&mut self, length_max: usize, may_reserve: bool) {
        self.single_max = Some(length_max);
        self.charge.expect_message();
        if !may_reserve {
            self.charge.never_reserve();
        }
    }

    /// Drops the rest of the body, and keeps the charge for its message.
    pub fn into_charge(self) -> RequestCharge {
        self.charge
    }

    /// The account of the connection.
    pub fn account(&self) -> &Arc<Account> {
        self.charge.account()
    }

    fn count(&mut self, data: &[u8]) -> Result<(), Status> {
        self.messages.feed(data);
        match (self.messages.unfinished(), self.single_max) {
            (Some(come), Some(length_max)) => {
                let length = (come + self.messages.left).min(length_max);
                self.charge.grow(length, length)?;
            }
            (Some(come), None) => {
                // A streaming service may wait for the client, and would hold the reservation in
                // the meantime.
                self.charge.never_reserve();
                self.charge.grow(come, come)?;
            }
            (None, Some(_)) => {}
            (None, None) => self.charge.clear(),
        }
        Ok(())
    }
}

impl Body for MeteredRequest {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let polled = this.charge.poll_frame(cx, &mut this.inner);
        // Once the service has polled the body, it is not drained: the stream is reset when the
        // call ends, as in etcd.
        this.inner.cancel_drain();
        let Some(frame) = ready!(polled)? else { return Poll::Ready(None) };
        let frame = frame.map_err(|error| Status::from_error(error.into()))?;
        if let Some(data) = frame.data_ref() {
            this.count(data)?;
        }
        Poll::Ready(Some(Ok(frame)))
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
