//! Fuzzes the gRPC parsing that the server, the client and the proxy do without tonic.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use prost::Message;
use quorate_client::frame;
use quorate_proto::etcdserverpb::{WatchRequest, WatchResponse};
use quorate_proxy::grpc::fuzzing::Response;
use quorate_server::api::grpc::deadline;
use quorate_server::api::grpc::request_stream::RequestStream;
use tonic::metadata::MetadataMap;

use super::heap::bounded;
use super::input::Input;
use super::scratch::block_on;

/// Length-prefixed messages. The first byte says how they are cut. Server and client find the same
/// messages.
pub fn grpc_frames(data: &[u8]) {
    let mut input = Input(data);
    let step = usize::from(input.byte()) + 1;
    let parts: Vec<Result<Bytes, Infallible>> =
        input.0.chunks(step).map(Bytes::copy_from_slice).map(Ok).collect();
    let mut server =
        RequestStream::<_, WatchRequest>::new(Body::from_stream(stream::iter(parts)), 1 << 30);
    bounded(data, 64, || {
        let mut rest = input.0;
        while let Ok(Some(length)) = frame::split(rest) {
            let found = block_on(server.next()).expect("the client has found a message");
            assert_eq!(found.ok(), WatchRequest::decode(&rest[frame::HEADER..length]).ok());
            rest = &rest[length..];
        }
        match block_on(server.next()) {
            None => assert!(rest.is_empty(), "a torn message is an error"),
            Some(found) => assert!(found.is_err() && !rest.is_empty(), "{found:?}"),
        }
    });
}

/// The header `grpc-timeout` is either refused or gives a deadline.
pub fn grpc_timeout(data: &[u8]) {
    let Ok(value) = HeaderValue::from_bytes(data) else { return };
    let mut headers = HeaderMap::new();
    headers.insert("grpc-timeout", value);
    let is_refused = deadline::malformed(&headers).is_some();
    let timeout = deadline::timeout(&MetadataMap::from_headers(headers));
    assert_eq!(timeout.is_none(), is_refused);
    assert!(timeout < Some(Duration::from_secs(100_000_000 * 3600)));
}

/// A member's response. The gRPC proxy reads what prost reads.
pub fn grpc_response(data: &[u8]) {
    bounded(data, 256, || {
        if let Ok(read) = Response::read(&Bytes::copy_from_slice(data)) {
            assert!(read.events.from(read.events.last).each().all(|event| event.is_ok()));
        }
    });

    // Encoded anew, without the repeated and unknown fields that no member sends.
    let Ok(mut response) = WatchResponse::decode(data) else { return };
    let mut expected = Vec::new();
    for event in &mut response.events {
        let kv = event.kv.take().and_then(|kv| kv.parse().ok()).unwrap_or_default();
        event.kv = Some((&kv).into());
        expected.push((kv.key.to_vec(), kv.mod_revision));
    }
    let head = (response.watch_id, response.created, response.canceled, response.compact_revision);
    let encoded = Bytes::from(response.encode_to_vec());

    let read = Response::read(&encoded).expect("prost has written it");
    assert_eq!((read.watch_id, read.created, read.canceled, read.compact_revision), head);
    assert_eq!(read.revision, response.header.unwrap_or_default().revision);
    let events = read
        .events
        .each()
        .flatten()
        .map(|event| (read.events.bytes[event.key].to_vec(), event.revision));
    assert_eq!(Vec::from_iter(events), expected);
}
