//! Spells the headers of a WebSocket handshake as RFC 6455 and etcd do. Title case would give
//! `Sec-Websocket-Accept`.

use std::convert::Infallible;
use std::future::ready;
use std::sync::OnceLock;

use axum::body::Body;
use http::{Extensions, Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;

const SAMPLE: &[u8] =
    b"GET / HTTP/1.0\r\nSec-WebSocket-Accept: x\r\nSec-WebSocket-Protocol: x\r\n\r\n";

/// Returns the response extensions that give a handshake's headers this spelling.
///
/// hyper takes header spellings from an extension whose type is private. Only hyper's parser
/// creates one, so this function has it parse a sample request.
pub async fn websocket() -> Extensions {
    let parsed = OnceLock::new();
    let keep = service_fn(|request: Request<Incoming>| {
        parsed.get_or_init(|| request.extensions().clone());
        ready(Ok::<_, Infallible>(Response::new(Body::empty())))
    });
    let io = TokioIo::new(tokio::io::join(SAMPLE, tokio::io::sink()));
    let mut builder = http1::Builder::new();
    builder.preserve_header_case(true).half_close(true).header_read_timeout(None);
    // Ignore a failure: the header names are then sent in title case, which is valid too.
    builder.serve_connection(io, keep).await.ok();
    parsed.into_inner().unwrap_or_default()
}
