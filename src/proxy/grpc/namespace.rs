//! `--namespace`: clients see the keys below a prefix as if there were no others.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use quorate_proto::KeyValueBytes;
use quorate_proto::etcdserverpb::{
    Compare, RangeStreamResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse,
    request_op::Request, response_op::Response,
};
use quorate_proto::mvccpb::Event;

use super::watch::Events;

/// The prefix of all keys that clients see. If it is empty, clients see every key.
#[derive(Clone, Debug, Default)]
pub(crate) struct Namespace {
    prefix: Bytes,
    /// The first key after the namespace, or `\0` if there is none.
    end: Bytes,
}

impl Namespace {
    pub(crate) fn new(prefix: &[u8]) -> Self {
        let end = match prefix.iter().rposition(|byte| *byte < u8::MAX) {
            Some(at) => [&prefix[..at], &[prefix[at] + 1]].concat(),
            None => vec![0],
        };
        Namespace { prefix: Bytes::copy_from_slice(prefix), end: end.into() }
    }

    pub(crate) fn is_all(&self) -> bool {
        self.prefix.is_empty()
    }

    /// Adds the prefix to a client's key.
    pub(crate) fn key(&self, key: &Bytes) -> Bytes {
        match self.is_all() {
            true => key.clone(),
            false => [&self.prefix[..], key].concat().into(),
        }
    }

    /// Maps a client's range into the namespace.
    pub(crate) fn range(&self, key: &Bytes, end: &Bytes) -> (Bytes, Bytes) {
        let end = match &end[..] {
            [] => end.clone(),
            [0] if !self.is_all() => self.end.clone(),
            _ => self.key(end),
        };
        (self.key(key), end)
    }

    /// Strips the prefix from a key, or returns `None` if the key is outside the namespace.
    pub(crate) fn own(&self, key: &Bytes) -> Option<Bytes> {
        key.starts_with(&self.prefix).then(|| key.slice(self.prefix.len()..))
    }

    /// Strips the prefix from the key of `kv`.
    pub(crate) fn strip(&self, kv: &mut KeyValueBytes) {
        if let Ok(mut parsed) = kv.parse()
            && let Some(key) = self.own(&parsed.key)
        {
            parsed.key = key;
            *kv = KeyValueBytes::from(&parsed);
        }
    }

    /// Strips the prefix from the keys of a part of a `RangeStream`.
    pub(crate) fn leave_part(&self, reply: &mut RangeStreamResponse) {
        let kvs = reply.range_response.iter_mut().flat_map(|range| &mut range.kvs);
        kvs.for_each(|kv| self.strip(kv));
    }

    /// Returns the encoded events with the prefix stripped from their keys, or `None` if there is
    /// no prefix.
    pub(crate) fn events(&self, events: &Events) -> Option<Bytes> {
        if self.is_all() {
            return None;
        }
        let mut stripped = BytesMut::with_capacity(events.bytes.len());
        for event in events.each().flatten() {
            let Ok(mut event) = Event::decode(event.body(&events.bytes)) else { continue };
            event.kv.iter_mut().chain(&mut event.prev_kv).for_each(|kv| self.strip(kv));
            encode_key(Events::FIELD, WireType::LengthDelimited, &mut stripped);
            encode_varint(event.encoded_len() as u64, &mut stripped);
            stripped.put_slice(&event.encode_to_vec());
        }
        Some(stripped.freeze())
    }

    /// Adds the prefix to all keys of a transaction.
    pub(crate) fn enter(&self, txn: &mut TxnRequest) {
        for Compare { key, range_end, .. } in &mut txn.compare {
            (*key, *range_end) = self.range(key, range_end);
        }
        for RequestOp { request } in txn.success.iter_mut().chain(&mut txn.failure) {
            match request {
                Some(Request::RequestRange(range)) => {
                    (range.key, range.range_end) = self.range(&range.key, &range.range_end);
                }
                Some(Request::RequestPut(put)) => put.key = self.key(&put.key),
                Some(Request::RequestDeleteRange(delete)) => {
                    (delete.key, delete.range_end) = self.range(&delete.key, &delete.range_end);
                }
                Some(Request::RequestTxn(txn)) => self.enter(txn),
                None => {}
            }
        }
    }

    /// Strips the prefix from all keys of a transaction's response.
    pub(crate) fn leave(&self, reply: &mut TxnResponse) {
        for ResponseOp { response } in &mut reply.responses {
            match response {
                Some(Response::ResponseRange(range)) => {
                    range.kvs.iter_mut().for_each(|kv| self.strip(kv));
                }
                Some(Response::ResponsePut(put)) => {
                    put.prev_kv.iter_mut().for_each(|kv| self.strip(kv));
                }
                Some(Response::ResponseDeleteRange(delete)) => {
                    delete.prev_kvs.iter_mut().for_each(|kv| self.strip(kv));
                }
                Some(Response::ResponseTxn(txn)) => self.leave(txn),
                None => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn a_namespace_may_end_in_the_last_byte() {
        let end = |prefix| Namespace::new(prefix).range(&Bytes::new(), &"\0".into()).1;
        assert_eq!(end(b"a\xfe"), &b"a\xff"[..]);
        assert_eq!(end(b"a\xff\xff"), "b");
        assert_eq!(end(b"\xff"), "\0");
    }

    #[test]
    fn a_namespace_ends_with_its_last_key() {
        let range = |prefix: &str, key: &'static str, end: &'static str| {
            let (key, end) = Namespace::new(prefix.as_bytes()).range(&key.into(), &end.into());
            (String::from_utf8_lossy(&key).into_owned(), end.to_vec())
        };
        assert_eq!(range("n/", "a", ""), ("n/a".into(), vec![]));
        assert_eq!(range("n/", "a", "b"), ("n/a".into(), b"n/b".to_vec()));
        assert_eq!(range("n/", "\0", "\0"), ("n/\0".into(), b"n0".to_vec()));
        assert_eq!(range("", "a", "\0"), ("a".into(), vec![0]));
        assert_eq!(range("\u{7f}", "a", "\0").1, [0x80]);
    }

    #[test]
    fn events_lose_the_prefix() {
        let kv = KeyValue {
            key: "n/k".into(),
            mod_revision: 4,
            value: "v".into(),
            ..Default::default()
        };
        let event =
            Event { kv: Some((&kv).into()), prev_kv: Some((&kv).into()), ..Default::default() };
        let mut bytes = Vec::new();
        encode_key(Events::FIELD, WireType::LengthDelimited, &mut bytes);
        encode_varint(event.encoded_len() as u64, &mut bytes);
        event.encode(&mut bytes).unwrap();
        let events = Events::read(bytes.into()).unwrap();
        assert_eq!(Namespace::default().events(&events), None);
        let stripped = Events::read(Namespace::new(b"n/").events(&events).unwrap()).unwrap();
        assert_eq!((stripped.first, stripped.last), (4, 4));
        let event = stripped.each().next().unwrap().unwrap();
        let event = Event::decode(event.body(&stripped.bytes)).unwrap();
        for kv in [event.kv, event.prev_kv] {
            let kv = kv.unwrap().parse().unwrap();
            assert_eq!((&kv.key[..], &kv.value[..]), (&b"k"[..], &b"v"[..]));
        }
    }
}
