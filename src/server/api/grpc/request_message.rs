//! Reads the request message of a unary or server-streaming call.

use std::error::Error;

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::Body;
use quorate_core::command::ROOM;
use tonic::Status;

use crate::admission::metered_body::PREFIX;

/// Returns the first message of `body`, including its gRPC prefix. As in etcd, this does not wait
/// for the body to end. A compressed message is an error if `is_plain` is set. Errors have the same
/// codes and texts as tonic's.
pub async fn receive<B>(mut body: B, is_plain: bool, length_max: usize) -> Result<Bytes, Status>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let end_of = |bytes: &[u8]| {
        let length = match *bytes {
            [1, a, b, c, d, ..] if !is_plain => length_of(&[0, a, b, c, d], length_max),
            _ => length_of(bytes, length_max),
        };
        length.map(|length| PREFIX + length.unwrap_or(0))
    };
    let Some(mut message) = next(&mut body).await? else {
        return Err(Status::internal("Missing request message."));
    };
    let mut end = end_of(&message)?;
    if message.len() < end {
        let mut parts = BytesMut::from(message);
        while parts.len() < end {
            let Some(part) = next(&mut body).await? else {
                return Err(Status::internal("Unexpected EOF decoding stream."));
            };
            // Allocate space for the entire message at once, with spare capacity so that a put can
            // be turned into its raft entry in place.
            parts.reserve(end - parts.len() + ROOM);
            parts.extend_from_slice(&part);
            end = end_of(&parts)?;
        }
        message = parts.freeze();
    }
    message.truncate(end);
    Ok(message)
}

/// Returns the next non-empty chunk of `body`, or `None` at its end.
pub(super) async fn next<B>(body: &mut B) -> Result<Option<Bytes>, Status>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Status::from_error(error.into()))?;
        // Trailers are ignored, because gRPC gives them no meaning in a request.
        if let Ok(data) = frame.into_data()
            && !data.is_empty()
        {
            return Ok(Some(data));
        }
    }
    Ok(None)
}

/// Returns the message length from the gRPC prefix at the start of `bytes`, or `None` if the prefix
/// is incomplete. Rejects compressed and oversized messages.
pub(super) fn length_of(bytes: &[u8], length_max: usize) -> Result<Option<usize>, Status> {
    let Some([compressed, length @ ..]) = bytes.first_chunk::<PREFIX>() else { return Ok(None) };
    match compressed {
        0 => {}
        1 => {
            return Err(Status::internal(
                "protocol error: received message with compressed-flag but no grpc-encoding was specified",
            ));
        }
        flag => {
            return Err(Status::internal(format!(
                "protocol error: received message with invalid compression flag: {flag} (valid flags are 0 and 1), \
                 while sending request"
            )));
        }
    }
    let length = u32::from_be_bytes(*length) as usize;
    if length > length_max {
        return Err(Status::out_of_range(format!(
            "Error, decoded message length too large: found {length} bytes, the limit is: {length_max} bytes"
        )));
    }
    Ok(Some(length))
}
