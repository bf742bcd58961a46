//! Responses with only the fields that the benchmark reads. prost skips the other fields.
//!
//! The generated types copy every key and value when they decode, which would make the benchmark
//! itself the bottleneck of large ranges and watches.

use bytes::Bytes;
use prost::Message;
use quorate_proto::KeyValue;

#[derive(Message)]
pub struct RangeResponse {
    /// `kvs`, declared as a single field so that each row replaces the previous one unparsed.
    #[prost(bytes = "bytes", optional, tag = "2")]
    last_row: Option<Bytes>,
    #[prost(int64, tag = "4")]
    count: i64,
}

impl RangeResponse {
    pub fn has_keys(&self) -> bool {
        self.last_row.is_some() || self.count > 0
    }
}

#[derive(Message)]
pub struct TxnResponse {
    #[prost(bool, tag = "2")]
    pub succeeded: bool,
}

#[derive(Message)]
pub struct WatchResponse {
    #[prost(int64, tag = "2")]
    pub watch_id: i64,
    #[prost(bool, tag = "3")]
    pub created: bool,
    #[prost(bool, tag = "4")]
    pub canceled: bool,
    #[prost(int64, tag = "5")]
    pub compact_revision: i64,
    #[prost(string, tag = "6")]
    pub cancel_reason: String,
    #[prost(message, repeated, tag = "11")]
    pub events: Vec<Event>,
}

#[derive(Message)]
pub struct Event {
    /// `type`, which is 0 for a put and 1 for a delete.
    #[prost(bool, tag = "1")]
    pub deleted: bool,
    #[prost(message, required, tag = "2")]
    pub kv: KeyValue,
}

#[cfg(test)]
mod tests {
    use quorate_proto::{etcdserverpb as pb, mvccpb};

    use super::*;

    fn slim<M: Message + Default>(full: impl Message) -> M {
        M::decode(&full.encode_to_vec()[..]).unwrap()
    }

    #[test]
    fn slim_responses_read_what_the_generated_types_write() {
        let kv = KeyValue { key: "k".into(), mod_revision: 300, ..Default::default() };
        for (rows, count, has_keys) in [(0, 0, false), (0, 3, true), (2, 0, true)] {
            let kvs = vec![(&kv).into(); rows];
            let range: RangeResponse = slim(pb::RangeResponse { kvs, count, ..Default::default() });
            assert_eq!(range.has_keys(), has_keys);
        }
        let txn: TxnResponse = slim(pb::TxnResponse { succeeded: true, ..Default::default() });
        assert!(txn.succeeded);

        let event = |r#type| mvccpb::Event { r#type, kv: Some((&kv).into()), prev_kv: None };
        let watch: WatchResponse = slim(pb::WatchResponse {
            watch_id: -2,
            canceled: true,
            compact_revision: 4,
            cancel_reason: "why".into(),
            events: vec![event(0), event(1)],
            ..Default::default()
        });
        assert_eq!((watch.watch_id, watch.created, watch.canceled), (-2, false, true));
        assert_eq!((watch.compact_revision, &*watch.cancel_reason), (4, "why"));
        let events: Vec<_> = watch.events.iter().map(|event| (event.deleted, &event.kv)).collect();
        assert_eq!(events, [(false, &kv), (true, &kv)]);
    }
}
