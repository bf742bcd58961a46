//! HTTP, as all proxies speak it to their clients.

pub(crate) mod body;
pub(crate) mod plain;
pub(crate) mod requests;
pub(crate) mod server;
pub(crate) mod status;
#[cfg(test)]
pub(crate) mod testing;
pub(crate) mod timed;
pub(crate) mod upload;

use bytes::{Bytes, BytesMut};
use http::{HeaderName, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;

use body::Body;
use status::{Status, code};

/// How the messages of a gRPC call may be compressed.
pub(crate) const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

/// Whether a request is a gRPC call.
pub(crate) fn is_grpc<B>(request: &Request<B>) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    request.version() == http::Version::HTTP_2
        && content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// A response with a text.
pub(crate) fn text(
    status: StatusCode,
    content_type: &'static str,
    text: impl Into<Bytes>,
) -> Response<Body> {
    let mut response = Response::new(Body::from(text.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// A reply of gRPC: `frame` has its only message. If a member has compressed it, then with gzip.
pub(crate) fn reply(frame: Bytes) -> Response<Body> {
    let is_compressed = frame.first() == Some(&1);
    let body = Body::Whole { data: Some(frame), trailers: Some(status::ok()) };
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, status::GRPC);
    if is_compressed {
        response.headers_mut().insert(ENCODING, HeaderValue::from_static("gzip"));
    }
    response
}

/// A whole body; `None` if it is longer than `max`, or the other side has given up.
pub(crate) async fn collect(
    mut body: impl hyper::body::Body<Data = Bytes> + Unpin,
    max: usize,
) -> Option<Bytes> {
    let mut whole: Option<BytesMut> = None;
    let mut first = Bytes::new();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.ok()?.into_data() else { continue };
        let len = whole.as_ref().map_or(first.len(), BytesMut::len) + data.len();
        if len > max {
            return None;
        }
        match &mut whole {
            None if first.is_empty() => first = data,
            None => {
                let mut joined = BytesMut::with_capacity(len);
                joined.extend_from_slice(&first);
                joined.extend_from_slice(&data);
                whole = Some(joined);
            }
            Some(whole) => whole.extend_from_slice(&data),
        }
        if body.is_end_stream() {
            break;
        }
    }
    Some(whole.map_or(first, BytesMut::freeze))
}

/// The frame with the only message of a gRPC request.
///
/// # Errors
/// If the body is not a single message, in the words of a gRPC server.
pub(crate) async fn request_frame(body: Incoming, max: usize) -> Result<Bytes, Status> {
    const HEADER: usize = quorate_client::frame::HEADER;
    let too_long = || {
        Status::new(
            code::RESOURCE_EXHAUSTED,
            format!("trying to send message larger than max ({max} bytes)"),
        )
    };
    let frame = collect(body, max.saturating_add(HEADER)).await.ok_or_else(too_long)?;
    match frame.first_chunk::<HEADER>() {
        Some([_, len @ ..]) if u32::from_be_bytes(*len) as usize == frame.len() - HEADER => {
            Ok(frame)
        }
        _ => Err(Status::new(code::INTERNAL, "the request is not exactly one message")),
    }
}
