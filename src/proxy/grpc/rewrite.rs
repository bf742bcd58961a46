//! Rewrites the responses of a stream for a namespace, one at a time as the client reads them.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use hyper::body::{Body as HttpBody, Frame};
use prost::Message;
use quorate_client::frame;

use super::namespace::Namespace;
use crate::web::body::{Body, BoxError};

/// Applies `leave` to each of a member's `replies`.
pub(super) fn strip<M: Message + Default + 'static>(
    replies: Body,
    namespace: &Namespace,
    leave: fn(&Namespace, &mut M),
) -> Body {
    if replies.is_end_stream() {
        // A trailers-only error response is left as it is, because its headers must end the stream.
        return replies;
    }
    Body::Own(Box::pin(Stripped {
        replies,
        namespace: namespace.clone(),
        leave,
        received: BytesMut::new(),
    }))
}

struct Stripped<M> {
    replies: Body,
    namespace: Namespace,
    leave: fn(&Namespace, &mut M),
    received: BytesMut,
}

impl<M: Message + Default> HttpBody for Stripped<M> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Stripped { replies, namespace, leave, received } = self.get_mut();
        loop {
            if let Some(len) = frame::split(received)? {
                let message = received.split_to(len).freeze().slice(frame::HEADER..);
                let mut reply = M::decode(message)?;
                leave(namespace, &mut reply);
                return Poll::Ready(Some(Ok(Frame::data(frame::encoded(&reply)))));
            }
            match ready!(Pin::new(&mut *replies).poll_frame(cx)?).map(Frame::into_data) {
                Some(Ok(data)) => received.extend_from_slice(&data),
                Some(Err(trailers)) => return Poll::Ready(Some(Ok(trailers))),
                None => return Poll::Ready(None),
            }
        }
    }
}
