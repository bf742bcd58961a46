//! The payloads of frames, as protobuf messages.

use bytes::Bytes;
use prost::Message;
use quorate_core::backup::Point;
use quorate_core::backup::backlog::AppliedEntry;
use quorate_core::backup::digest::StateDigests;
use quorate_core::backup::redact::redacted;
use quorate_core::backup::times::Timing;
use quorate_proto::raftpb;

/// The table of the frames that hold the state of the v2 API, as etcd's JSON.
pub const V2_TABLE: &str = "v2";

/// The payload of a segment.
#[derive(Clone, PartialEq, Message)]
pub struct Entries {
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<Entry>,
    /// Digests of the state after the last entry. If the state is large, only some segments have
    /// them.
    #[prost(btree_map = "string, uint32", tag = "2")]
    pub digests: StateDigests,
    /// The learner limit of the member that shipped the entries. It decides whether adding a
    /// learner succeeds.
    #[prost(uint64, tag = "3")]
    pub learners_max: u64,
}

/// A log entry with the same fields as [`AppliedEntry`].
#[derive(Clone, PartialEq, Message)]
pub struct Entry {
    #[prost(message, required, tag = "1")]
    pub entry: raftpb::Entry,
    #[prost(int64, tag = "2")]
    pub revision: i64,
    #[prost(int64, tag = "3")]
    pub time: i64,
    #[prost(fixed32, optional, tag = "4")]
    pub changes: Option<u32>,
    /// Set if the member was catching up, so that `time` is only an upper bound. It says whether
    /// the entry may have changed data.
    #[prost(bool, optional, tag = "5")]
    pub late_write: Option<bool>,
}

impl Entry {
    /// Converts and redacts an applied entry. Every entry in a backup passes through here.
    pub fn of(applied: &AppliedEntry) -> Self {
        let AppliedEntry { entry, revision, time, changes, .. } = applied;
        let entry = raftpb::Entry { data: redacted(entry), ..*entry };
        let late_write = applied.is_late.then_some(applied.is_write);
        Entry { entry, revision: *revision, time: *time, changes: *changes, late_write }
    }

    pub fn timing(&self) -> Timing {
        // In format 1, only the lack of a digest shows that an entry was read from the WAL.
        let from_wal = self.changes.is_none().then(|| !self.entry.data.is_empty());
        match self.late_write.or(from_wal) {
            None => Timing::Exact,
            Some(false) => Timing::Late,
            Some(true) => Timing::LateWrite,
        }
    }

    pub fn point(&self) -> Point {
        Point { index: self.entry.index, revision: self.revision, time: self.time }
    }
}

/// The payload of a snapshot frame: rows of a table, as alternating keys and values.
#[derive(Clone, PartialEq, Message)]
pub struct Rows {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub fields: Vec<Bytes>,
}

impl Rows {
    /// Appends a row to an encoded message, without an intermediate copy.
    pub fn append(encoded: &mut Vec<u8>, key: &[u8], value: &[u8]) {
        use prost::encoding::{WireType, encode_key, encode_varint};
        for field in [key, value] {
            encode_key(1, WireType::LengthDelimited, encoded);
            encode_varint(field.len() as u64, encoded);
            encoded.extend_from_slice(field);
        }
    }
}
