//! Fuzzes the decoding of peer messages: on both kinds of raft stream, and at the start of a
//! snapshot transfer.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures_util::stream;
use quorate_core::repair::progress::{ProgressLedger, Report};
use quorate_core::types::MemberId;
use quorate_proto::raftpb::Message;
use quorate_server::peer::codec::{CodecError, Decoder, Encoder, StreamKind};
use quorate_server::peer::snapshot::Incoming;
use quorate_server::peer::stream::{ChunkedDecoder, Head};

use super::heap::bounded;
use super::input::Input;
use super::scratch::block_on;

const LOCAL: MemberId = MemberId(2);
const REMOTE: MemberId = MemberId(1);

type Read = (Vec<Message>, Option<CodecError>);

/// The content of a stream, behind a byte that says which of the two, and how it is cut.
pub fn peer_stream(data: &[u8]) {
    let mut input = Input(data);
    let choice = input.byte();
    let kind = StreamKind::ALL[usize::from(choice % 2)];
    let bytes = Bytes::copy_from_slice(input.0);
    let whole = bounded(data, 256, || read(kind, &bytes, usize::MAX));
    assert_eq!(read(kind, &bytes, usize::from(choice / 2) + 1), whole, "it depends on the cuts");
    written_again(kind, whole.0);
}

fn read(kind: StreamKind, bytes: &Bytes, step: usize) -> Read {
    let (mut decoder, mut messages) = (Decoder::new(kind, LOCAL, REMOTE), Vec::new());
    let mut left = bytes.clone();
    while !left.is_empty() {
        if let Err(error) = decoder.feed(left.split_to(step.min(left.len())), &mut messages) {
            return (messages, Some(error));
        }
    }
    (messages, None)
}

/// Messages that a member could have sent come back as they were.
fn written_again(kind: StreamKind, mut messages: Vec<Message>) {
    if kind == StreamKind::MsgApp {
        // The short form has no space for more than an append's own fields, of entries that follow.
        for message in &mut messages {
            let index = message.index.min(u64::MAX >> 1);
            let mut entries = std::mem::take(&mut message.entries);
            for (entry, index) in entries.iter_mut().zip(index + 1..) {
                entry.index = index;
            }
            let Message { r#type, term, log_term, commit, .. } = *message;
            let (to, from) = (LOCAL.0, REMOTE.0);
            *message = Message {
                r#type,
                to,
                from,
                term,
                log_term,
                index,
                entries,
                commit,
                ..Message::default()
            };
        }
    }
    let (mut encoder, mut bytes) = (Encoder::new(kind), BytesMut::new());
    messages.iter().for_each(|message| encoder.encode(message, &mut bytes));
    let again = read(kind, &bytes.freeze(), usize::MAX);
    assert_eq!(again, (messages, None));
}

/// The whole response that a stream is: its head, and a body in chunks.
pub fn peer_response(data: &[u8]) {
    let Ok(Some(head)) = Head::parse(data) else { return };
    assert!(head.bytes <= data.len());
    let body = &data[head.bytes..];
    let whole = bounded(data, 16, || unchunked(body, usize::MAX));
    assert!(whole.len() <= body.len());
    for step in [1, 7] {
        assert_eq!(unchunked(body, step), whole, "it depends on the cuts");
    }
}

fn unchunked(body: &[u8], step: usize) -> Vec<u8> {
    let (mut chunked, mut input, mut data) =
        (ChunkedDecoder::default(), BytesMut::new(), Vec::new());
    for part in body.chunks(step) {
        input.extend_from_slice(part);
        loop {
            match chunked.next(&mut input) {
                Ok(Some(part)) => data.extend_from_slice(&part),
                Ok(None) => break,
                Err(_) => return data,
            }
        }
    }
    data
}

/// The body of a snapshot's POST, of which the message in front is read; behind a byte that says
/// how it is cut.
pub fn peer_snapshot(data: &[u8]) {
    let mut input = Input(data);
    let step = usize::from(input.byte()) + 1;
    let bytes = Bytes::copy_from_slice(input.0);
    let message = |step: usize| {
        let parts = bytes.chunks(step).map(|part| Ok::<_, Infallible>(bytes.slice_ref(part)));
        let body = Body::from_stream(stream::iter(parts.collect::<Vec<_>>()));
        let mut incoming = Incoming::new(body, Duration::from_secs(60));
        block_on(async move { incoming.message().await.map_err(|error| error.to_string()) })
    };
    let whole = bounded(data, 256, || message(bytes.len().max(1)));
    assert_eq!(message(step), whole, "it depends on the cuts");
}

/// The report of a member, and the file that keeps reports. Its fields are read before its
/// checksum.
pub fn progress_ledger(data: &[u8]) {
    if let Ok(report) = String::from_utf8_lossy(data).parse::<Report>() {
        assert_eq!(report.to_string().parse(), Ok(report));
    }
    if let Some(ledger) = bounded(data, 16, || ProgressLedger::decode(data)) {
        assert_eq!(ProgressLedger::decode(&ledger.encode()), Some(ledger));
    }
}
