//! Formats watch responses.

use quorate_proto::etcdserverpb as pb;
use quorate_proto::mvccpb::event::EventType;

use crate::output::{Object, Page, Reply, Unsupported, list, string};

pub fn event_name(event: i32) -> &'static str {
    EventType::try_from(event).map_or("UNKNOWN", |event| event.as_str_name())
}

impl Reply for pb::WatchResponse {
    fn simple(&self, page: &mut Page) {
        for event in &self.events {
            page.line(event_name(event.r#type));
            event.prev_kv.iter().chain(&event.kv).for_each(|pair| page.pair(pair));
        }
    }

    /// Uses the field names of the Go client's struct.
    fn json(&self, page: &mut Page) {
        Object::write(page, |object| {
            object.field("Header", |page| match &self.header {
                Some(header) => Object::of(page, header),
                None => Object::write(page, |_| {}),
            });
            object.field("Events", |page| match &self.events[..] {
                [] => page.bytes.extend_from_slice(b"null"),
                events => list(page, events, Object::of),
            });
            object.always("CompactRevision", self.compact_revision);
            object.always("Canceled", self.canceled);
            object.always("Created", self.created);
            object.field("CancelReason", |page| string(page, &self.cancel_reason));
        });
    }

    fn fields(&self, page: &mut Page) -> Result<(), Unsupported> {
        page.header(self.header.as_ref());
        for event in &self.events {
            page.field("Type", event_name(event.r#type));
            event.prev_kv.iter().for_each(|pair| page.pair_fields("Prev", pair));
            event.kv.iter().for_each(|pair| page.pair_fields("", pair));
        }
        Ok(())
    }

    fn protobuf(&self) -> Result<Vec<u8>, Unsupported> {
        let message = pb::WatchResponse {
            watch_id: 0,
            cancel_reason: String::new(),
            fragment: false,
            ..self.clone()
        };
        Ok(prost::Message::encode_to_vec(&message))
    }
}
