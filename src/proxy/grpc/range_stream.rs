//! Rewrites the responses of a `RangeStream` for a namespace, one at a time as the client reads
//! them.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use hyper::body::{Body as HttpBody, Frame};
use prost::Message;
use quorate_client::frame;
use quorate_proto::etcdserverpb::RangeStreamResponse;

use super::namespace::Namespace;
use crate::web::body::{Body, BoxError};

/// Strips the prefix of `namespace` from the keys in a member's `replies`.
pub(super) fn strip(replies: Body, namespace: &Namespace) -> Body {
    if replies.is_end_stream() {
        // A trailers-only error response is left as it is, because its headers must end the stream.
        return replies;
    }
    Body::Own(Box::pin(Stripped {
        replies,
        namespace: namespace.clone(),
        received: BytesMut::new(),
    }))
}

struct Stripped {
    replies: Body,
    namespace: Namespace,
    received: BytesMut,
}

impl HttpBody for Stripped {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Stripped { replies, namespace, received } = self.get_mut();
        loop {
            if let Some(len) = frame::split(received)? {
                let message = received.split_to(len).freeze().slice(frame::HEADER..);
                let mut reply = RangeStreamResponse::decode(message)?;
                let kvs = reply.range_response.iter_mut().flat_map(|range| &mut range.kvs);
                kvs.for_each(|kv| namespace.strip(kv));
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
