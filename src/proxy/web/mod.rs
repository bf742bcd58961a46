//! The HTTP and gRPC plumbing that the proxies share.

pub(crate) mod body;
mod deadline;
pub(crate) mod http1_client;
pub(crate) mod io_timeout;
pub(crate) mod requests;
pub(crate) mod server;
pub(crate) mod status;
#[cfg(test)]
pub(crate) mod test_support;
pub(crate) mod upload;

use bytes::{Bytes, BytesMut};
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use quorate_client::frame::HEADER;
use quorate_net::drain_body::DrainOnDrop;
use quorate_net::sites::Refusal;

use body::Body;
use status::{Status, code};

/// The body of a client's request.
pub(crate) type RequestBody = DrainOnDrop<Incoming>;

/// The header that names the compression of a gRPC call's messages.
pub(crate) const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

/// Whether a request is a gRPC call.
pub(crate) fn is_grpc<B>(request: &Request<B>) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    request.version() == http::Version::HTTP_2
        && content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// Returns etcd's error response for a call that only resembles gRPC, such as gRPC-Web, or `None`
/// for a valid call.
fn refuse_malformed<B>(request: &Request<B>) -> Option<Response<Body>> {
    let (method, content_type) = (request.method(), request.headers().get(header::CONTENT_TYPE)?);
    let subtype = content_type.as_bytes().strip_prefix(b"application/grpc")?;
    let (http_status, status) = if !matches!(subtype, [] | [b'+' | b';', ..]) {
        let text = format!("invalid gRPC request content-type {content_type:?}");
        (StatusCode::UNSUPPORTED_MEDIA_TYPE, Status::new(code::INVALID_ARGUMENT, text))
    } else if method != Method::POST {
        let text =
            format!("Received a HEADERS frame with :method \"{method}\" which should be POST");
        (StatusCode::METHOD_NOT_ALLOWED, Status::new(code::INTERNAL, text))
    } else {
        return None;
    };
    let mut response = status.response();
    *response.status_mut() = http_status;
    Some(response)
}

/// Logs a request of a site that is not allowed, and returns the response.
fn refuse_site(refusal: &Refusal) -> Response<Body> {
    refusal.log();
    let mut response = text(refusal.status(), "text/plain; charset=utf-8", format!("{refusal}\n"));
    let headers = response.headers_mut();
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Builds a response with a text body.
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

/// Builds a unary gRPC response from a framed message. A message that a member has compressed is
/// assumed to use gzip.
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

/// Reads an entire body. Returns `None` if it is larger than `max`, or is aborted.
pub(crate) async fn collect(
    body: impl hyper::body::Body<Data = Bytes> + Unpin,
    max: usize,
) -> Option<Bytes> {
    collect_until(body, max, |_| false).await
}

/// Like `collect`, but stops as soon as `is_enough` accepts the bytes read so far.
async fn collect_until(
    mut body: impl hyper::body::Body<Data = Bytes> + Unpin,
    max: usize,
    is_enough: fn(&[u8]) -> bool,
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
        if body.is_end_stream() || is_enough(whole.as_deref().unwrap_or(&first)) {
            break;
        }
    }
    Some(whole.map_or(first, BytesMut::freeze))
}

/// Reads the single framed message of a gRPC request. Like etcd, it does not wait for END_STREAM.
///
/// # Errors
/// If the body is not a single message. The status is worded like a gRPC server's.
pub(crate) async fn request_frame(body: RequestBody, max: usize) -> Result<Bytes, Status> {
    let too_long = || {
        Status::new(
            code::RESOURCE_EXHAUSTED,
            format!("trying to send message larger than max ({max} bytes)"),
        )
    };
    let frame = collect_until(body, max.saturating_add(HEADER), is_one_message)
        .await
        .ok_or_else(too_long)?;
    match is_one_message(&frame) {
        true => Ok(frame),
        false => Err(Status::new(code::INTERNAL, "the request is not exactly one message")),
    }
}

fn is_one_message(bytes: &[u8]) -> bool {
    bytes
        .split_first_chunk::<HEADER>()
        .is_some_and(|([_, len @ ..], message)| u32::from_be_bytes(*len) as usize == message.len())
}
