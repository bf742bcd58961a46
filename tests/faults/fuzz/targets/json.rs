//! Fuzzes the JSON mapping of requests and responses.

use std::fmt::Debug;

use prost::Message;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::json::{self, Json, Scanner};
use serde::de::IgnoredAny;

use super::heap::bounded;
use super::input::Input;

/// A text. The first byte chooses the type to read it as.
pub fn json(data: &[u8]) {
    let mut input = Input(data);
    let choice = input.byte();
    let text = input.0;
    bounded(data, 1024, || {
        found_alike(text, usize::from(choice >> 4) + 1);
        match choice & 15 {
            0 => message::<pb::PutRequest>(text),
            1 => message::<pb::RangeRequest>(text),
            2 => message::<pb::TxnRequest>(text),
            3 => message::<pb::WatchRequest>(text),
            4 => message::<pb::LeaseGrantRequest>(text),
            5 => message::<pb::AuthRoleGrantPermissionRequest>(text),
            6 => message::<pb::MemberAddRequest>(text),
            7 => message::<pb::AlarmRequest>(text),
            8 => message::<pb::AuthUserAddRequest>(text),
            9 => message::<pb::RangeResponse>(text),
            10 => message::<pb::TxnResponse>(text),
            11 => message::<pb::WatchResponse>(text),
            12 => message::<pb::StatusResponse>(text),
            _ => message::<pb::CompactionRequest>(text),
        }
    });
}

/// A message that can be read can be sent to other members, and comes back unchanged from its own
/// JSON.
fn message<T: Json + Message + PartialEq + Debug>(text: &[u8]) {
    let Ok(read) = json::decode::<T>(text) else { return };
    let sent = T::decode(&read.encode_to_vec()[..]).expect("a message that any member can read");
    assert_eq!(sent, read);
    let mut written = Vec::new();
    json::encode(&read, &mut written).expect("it was read from JSON");
    assert_eq!(json::decode::<T>(&written).expect("it was just written"), read);
}

/// A value ends at the same place however its bytes are cut, and is one for other readers too.
fn found_alike(text: &[u8], step: usize) {
    let mut whole = Scanner::default();
    let end = whole.feed(text);
    let (mut parts, mut at) = (Scanner::default(), 0);
    let in_parts = text.chunks(step).find_map(|part| {
        let found = parts.feed(part);
        let found = found.map(|end| end.map(|end| at + end)).transpose();
        at += part.len();
        found
    });
    assert_eq!(in_parts.transpose(), end, "it depends on the cuts");
    let value = match end {
        Ok(Some(end)) => Some(&text[..end]),
        Ok(None) => whole.finish().is_ok().then_some(text),
        // The other reader has no limit of depth.
        Err(error) if error.to_string() == "exceeded max depth" => return,
        Err(_) => None,
    };
    match value {
        Some(value) => drop(serde_json::from_slice::<IgnoredAny>(value).expect("it is JSON")),
        None => assert!(serde_json::from_slice::<IgnoredAny>(text).is_err(), "it is JSON"),
    }
}
