//! The byte format of the write-ahead log: etcd's segments, frames, records and checksums. `replay`
//! rebuilds a member's state from a list of records. `src/storage/wal/` handles the files.
//!
//! A segment is a sequence of frames, each a multiple of 8 bytes:
//!
//! ```text
//! length word, 8 bytes LE   bits 0..56 are the record's length L;
//!                           if P > 0, bit 63 is set and bits 56..59 are P
//! record, L bytes           protobuf { type = 1, crc = 2, data = 3 }
//! padding, P bytes          zeros up to the next multiple of 8
//! ```
//!
//! `crc` is the CRC-32C of all `data` written so far, across records and segments, so each record's
//! checksum also covers everything before it. The first record of a segment repeats the current
//! value. A segment is zero-filled before it is written, and a length word of zero marks the end of
//! the data.
//!
//! A disk writes 512-byte sectors atomically, so a record torn by a power failure can be
//! distinguished from a damaged one: in a zero-filled file, a torn record has a piece between two
//! sector boundaries that is all zero. Every other record that does not match its checksum is
//! damage. A sector that the disk has lost looks like a torn tail too; only the [`SyncMark`] tells
//! them apart.
//!
//! The checksum does not cover the length word. A wrong length word could make everything after it
//! look like a torn tail, or like the end, so the length has to match the record's own fields.

mod replay;
mod sync_mark;

use std::fmt;

use prost::Message;
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_varint, encoded_len_varint,
    skip_field,
};
use quorate_proto::{raftpb, walpb};

pub use self::replay::{Replay, ReplayedState, SnapshotScan, check_kind};
pub use self::sync_mark::{SYNC_MARK, SyncMark};

/// The size at which a segment is closed and the next begins, and the space that is allocated for
/// each segment. It is etcd's number, in megabytes, not mebibytes.
pub const SEGMENT_BYTES: u64 = 64_000_000;

/// The unit that a disk writes atomically.
const SECTOR_BYTES: u64 = 512;

/// Length of the word before each record.
const WORD_BYTES: usize = 8;

/// The kind of a record's content, with its number in the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RecordKind {
    /// The member and cluster IDs, with identical bytes in every segment.
    Metadata = 1,
    /// A raft log entry.
    Entry = 2,
    /// Term, vote and commit index.
    State = 3,
    /// The checksum so far, without data.
    Crc = 4,
    /// Index and term of a snapshot that has been saved.
    Snapshot = 5,
}

impl RecordKind {
    fn from_number(number: i64) -> Option<Self> {
        Some(match number {
            1 => RecordKind::Metadata,
            2 => RecordKind::Entry,
            3 => RecordKind::State,
            4 => RecordKind::Crc,
            5 => RecordKind::Snapshot,
            _ => return None,
        })
    }
}

impl fmt::Display for RecordKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RecordKind::Metadata => "metadata",
            RecordKind::Entry => "entry",
            RecordKind::State => "state",
            RecordKind::Crc => "crc",
            RecordKind::Snapshot => "snapshot",
        })
    }
}

/// The ways in which a WAL can be corrupt.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum Damage {
    #[error("record is cut short")]
    CutShort,
    #[error("length word {0:016x} does not fit what it stands before")]
    Length(u64),
    #[error("record does not parse: {0}")]
    Record(prost::DecodeError),
    #[error("record type {0} is unknown")]
    UnknownType(i64),
    #[error("crc mismatch: computed {computed:08x}, stored {stored:08x}")]
    Crc { computed: u32, stored: u32 },
    #[error(
        "crc mismatch with the segment before: it ended at {before:08x}, this begins at {here:08x}"
    )]
    Chain { before: u32, here: u32 },
    #[error("{kind} record does not decode: {source}")]
    Undecodable { kind: RecordKind, source: prost::DecodeError },
    #[error("metadata differs from that of an earlier segment")]
    MetadataDiffers,
    #[error("entry {found} follows entry {last}: those between are missing")]
    Hole { last: u64, found: u64 },
    #[error("snapshot record for index {index} has term {found}, not {asked}")]
    SnapshotTerm { index: u64, asked: u64, found: u64 },
    #[error(
        "the segment does not end with the record that was written last: it is cut short or replaced"
    )]
    WrongEnd,
    #[error("record type {0} does not fit the record's place or content")]
    WrongKind(RecordKind),
    #[error("no metadata record")]
    NoMetadata,
    #[error("no snapshot record for index {index}, term {term}")]
    SnapshotMissing { index: u64, term: u64 },
}

/// The name of a segment, `%016x-%016x.wal`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SegmentName {
    /// The sequence number: 0 for the first segment ever, then rising by one.
    pub seq: u64,
    /// The index after the last entry that was written before this segment.
    pub index: u64,
}

impl SegmentName {
    /// The parts of `name`, or `None` if it is not the name of a segment.
    pub fn parse(name: &str) -> Option<Self> {
        let (seq, index) = name.strip_suffix(".wal")?.split_once('-')?;
        Some(SegmentName { seq: parse_hex16(seq)?, index: parse_hex16(index)? })
    }
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:016x}.wal", self.seq, self.index)
    }
}

/// Parses exactly 16 lower-case hexadecimal digits, as `%016x` prints them.
pub(crate) fn parse_hex16(text: &str) -> Option<u64> {
    let digits = text.len() == 16 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    if digits { u64::from_str_radix(text, 16).ok() } else { None }
}

/// Why the segments in a directory do not make a log.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum SegmentsError {
    #[error("no segment begins at or before index {index}")]
    NoneAt { index: u64 },
    #[error("segment {missing:016x} is missing between {before} and {after}")]
    Gap { missing: u64, before: SegmentName, after: SegmentName },
}

/// The position in `names` (ascending) of the first segment that a recovery from a snapshot at
/// `index` must read: the last segment that begins at or before `index`. All later segments must be
/// read too.
///
/// # Errors
/// If no segment begins early enough, or if one is missing in between.
pub fn first_segment(names: &[SegmentName], index: u64) -> Result<usize, SegmentsError> {
    let first = names
        .iter()
        .rposition(|name| name.index <= index)
        .ok_or(SegmentsError::NoneAt { index })?;
    for pair in names[first..].windows(2) {
        if pair[0].seq.checked_add(1) != Some(pair[1].seq) {
            return Err(SegmentsError::Gap {
                missing: pair[0].seq.wrapping_add(1),
                before: pair[0],
                after: pair[1],
            });
        }
    }
    Ok(first)
}

/// Whether an append must be fsynced before it is acknowledged. A change of only the commit index
/// need not be, because raft recovers it.
pub fn must_sync(before: &raftpb::HardState, after: &raftpb::HardState, entries: usize) -> bool {
    entries > 0 || before.vote != after.vote || before.term != after.term
}

/// Encodes records as frames, and maintains the running checksum.
#[derive(Clone, Debug)]
pub struct Encoder {
    crc: u32,
}

impl Encoder {
    /// An encoder that continues after a record with checksum `crc`; 0 for a new log.
    pub const fn new(crc: u32) -> Self {
        Encoder { crc }
    }

    /// The checksum of everything encoded so far.
    pub const fn crc(&self) -> u32 {
        self.crc
    }

    /// Appends the record with which every segment begins.
    pub fn crc_record(&mut self, out: &mut Vec<u8>) {
        self.frame(RecordKind::Crc, None, out);
    }

    /// Appends the metadata. It is passed already encoded, because all segments must hold the same
    /// bytes.
    pub fn metadata(&mut self, metadata: &[u8], out: &mut Vec<u8>) {
        self.frame(RecordKind::Metadata, Some((metadata, &[])), out);
    }

    /// Appends `entry`, copying its data once.
    pub fn entry(&mut self, entry: &raftpb::Entry, out: &mut Vec<u8>) {
        let mut head = StackMessage::default();
        head.varint_field(1, entry.r#type as u64);
        head.varint_field(2, entry.term);
        head.varint_field(3, entry.index);
        if !entry.data.is_empty() {
            head.push(4 << 3 | 2);
            head.varint(entry.data.len() as u64);
        }
        self.frame(RecordKind::Entry, Some((head.bytes(), &entry.data)), out);
    }

    /// Appends `state`.
    pub fn hard_state(&mut self, state: &raftpb::HardState, out: &mut Vec<u8>) {
        let mut data = StackMessage::default();
        data.varint_field(1, state.term);
        data.varint_field(2, state.vote);
        data.varint_field(3, state.commit);
        self.frame(RecordKind::State, Some((data.bytes(), &[])), out);
    }

    /// Appends `snapshot`.
    pub fn snapshot(&mut self, snapshot: &walpb::Snapshot, out: &mut Vec<u8>) {
        // Index and term are written even when zero, as etcd does.
        let data = walpb::Snapshot {
            index: Some(snapshot.index()),
            term: Some(snapshot.term()),
            conf_state: snapshot.conf_state.clone(),
        }
        .encode_to_vec();
        self.frame(RecordKind::Snapshot, Some((&data, &[])), out);
    }

    /// Writes a frame whose data comes in two pieces.
    fn frame(&mut self, kind: RecordKind, data: Option<(&[u8], &[u8])>, out: &mut Vec<u8>) {
        if let Some((head, tail)) = data {
            self.crc = crc32c::crc32c_append(crc32c::crc32c_append(self.crc, head), tail);
        }
        let mut fields = StackMessage::default();
        fields.varint_field(1, kind as u64);
        fields.varint_field(2, u64::from(self.crc));
        let mut length = fields.bytes().len();
        if let Some((head, tail)) = data {
            fields.push(3 << 3 | 2);
            fields.varint((head.len() + tail.len()) as u64);
            length = fields.bytes().len() + head.len() + tail.len();
        }
        let word = length_word(length as u64);
        let padding = padding(length as u64) as usize;
        out.reserve(WORD_BYTES + length + padding);
        out.extend_from_slice(&word.to_le_bytes());
        out.extend_from_slice(fields.bytes());
        if let Some((head, tail)) = data {
            out.extend_from_slice(head);
            out.extend_from_slice(tail);
        }
        out.extend_from_slice(&[0; 8][..padding]);
    }
}

/// A short message built on the stack: at most four varints with their keys, 44 bytes.
struct StackMessage {
    buffer: [u8; 44],
    len: usize,
}

impl Default for StackMessage {
    fn default() -> Self {
        StackMessage { buffer: [0; 44], len: 0 }
    }
}

impl StackMessage {
    fn bytes(&self) -> &[u8] {
        &self.buffer[..self.len]
    }

    fn push(&mut self, byte: u8) {
        self.buffer[self.len] = byte;
        self.len += 1;
    }

    fn varint(&mut self, value: u64) {
        encode_varint(value, &mut &mut self.buffer[self.len..]);
        self.len += encoded_len_varint(value);
    }

    fn varint_field(&mut self, tag: u8, value: u64) {
        self.push(tag << 3);
        self.varint(value);
    }
}

/// The result of decoding at one position of a segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step<'a> {
    /// The window must hold this many bytes from the same position; never more than `rest`.
    Need(usize),
    /// A valid record; the next frame starts `frame_bytes` later.
    Record { kind: RecordKind, data: &'a [u8], frame_bytes: usize },
    /// The data of this segment ends here.
    End,
    /// A record that was being written when the power failed: the data of the WAL ends here.
    Torn,
}

/// Decodes frames into records and verifies them. The same decoder is used from the first segment
/// to the last.
#[derive(Clone, Debug, Default)]
pub struct Decoder {
    crc: u32,
}

impl Decoder {
    /// The checksum of everything decoded so far; from here an [`Encoder`] continues.
    pub const fn crc(&self) -> u32 {
        self.crc
    }

    /// Reads the frame at the beginning of `window`, which starts at byte `at` of a segment that
    /// has `rest` bytes left from there. `last` is whether this is the WAL's last segment, the only
    /// one that can be torn.
    ///
    /// The decoder's state advances only when it returns a record.
    ///
    /// # Errors
    /// If there is damage that a power failure cannot explain.
    pub fn step<'a>(
        &mut self,
        window: &'a [u8],
        at: u64,
        rest: u64,
        last: bool,
    ) -> Result<Step<'a>, Damage> {
        let torn = || if last { Ok(Step::Torn) } else { Err(Damage::CutShort) };
        if rest == 0 {
            return Ok(Step::End);
        }
        if rest < WORD_BYTES as u64 {
            return torn();
        }
        let to_border = (SECTOR_BYTES - at % SECTOR_BYTES) as usize;
        let beside = rest.min(to_border.max(WORD_BYTES + FIELDS_BYTES_MAX) as u64) as usize;
        let Some((word, beside)) = window.get(..beside).and_then(<[u8]>::split_first_chunk) else {
            return Ok(Step::Need(beside));
        };
        let word = u64::from_le_bytes(*word);
        let length = word & ((1 << 56) - 1);
        // After a power failure, the length word's sector is complete, and the next sector is
        // either complete or all zero.
        let (same, next) = beside.split_at(beside.len().min(to_border.saturating_sub(WORD_BYTES)));
        let written = if next.iter().all(|byte| *byte == 0) { same } else { beside };
        let declared = declared_length(written);
        // etcd 2 wrote no padding, and etcd 3 still reads its logs.
        let unpadded = word == length && declared == Some(length);
        let fits = match word {
            0 => same.iter().all(|byte| *byte == 0),
            _ => unpadded || (word == length_word(length) && declared.is_none_or(|n| n == length)),
        };
        if !fits {
            return Err(Damage::Length(word));
        }
        if word == 0 {
            return Ok(Step::End);
        }
        let padding = if unpadded { 0 } else { padding(length) };
        // At most 2^56 + 15: no overflow.
        let frame = WORD_BYTES as u64 + length + padding;
        if frame > rest {
            return torn();
        }
        let frame_bytes = usize::try_from(frame).map_err(|_| Damage::CutShort)?;
        let Some(body) = window.get(WORD_BYTES..frame_bytes) else {
            return Ok(Step::Need(frame_bytes));
        };
        // Exclude the padding, which is zero in an intact record too.
        let body = &body[..length as usize];
        let torn_or = |damage| {
            if last && has_zero_piece(body, at + WORD_BYTES as u64) {
                Ok(Step::Torn)
            } else {
                Err(damage)
            }
        };
        let record = match parse_record(body) {
            Ok(record) => record,
            Err(error) => return torn_or(Damage::Record(error)),
        };
        if record.kind == RecordKind::Crc as i64 {
            // A decoder that starts in the middle of the chain adopts the stored checksum.
            if self.crc != 0 && self.crc != record.crc {
                return Err(Damage::Chain { before: self.crc, here: record.crc });
            }
            self.crc = record.crc;
            return Ok(Step::Record { kind: RecordKind::Crc, data: &[], frame_bytes });
        }
        let computed = crc32c::crc32c_append(self.crc, record.data);
        if computed != record.crc {
            return torn_or(Damage::Crc { computed, stored: record.crc });
        }
        let kind = RecordKind::from_number(record.kind).ok_or(Damage::UnknownType(record.kind))?;
        self.crc = computed;
        Ok(Step::Record { kind, data: record.data, frame_bytes })
    }
}

/// The largest number of bytes before a record's data: three fields of one byte and a varint.
const FIELDS_BYTES_MAX: usize = 3 * 11;

/// The number of zero bytes after a record of this length.
const fn padding(length: u64) -> u64 {
    length.wrapping_neg() % WORD_BYTES as u64
}

/// The length word for a record of this length.
const fn length_word(length: u64) -> u64 {
    match padding(length) {
        0 => length,
        padding => length | (0x80 | padding) << 56,
    }
}

/// Returns the length that a record's own fields declare, assuming etcd's field order, or `None` if
/// the fields end too early.
fn declared_length(body: &[u8]) -> Option<u64> {
    let mut rest = body;
    let mut field = |tag| {
        rest = rest.strip_prefix(&[tag])?;
        decode_varint(&mut rest).ok()
    };
    let kind = field(0x08)?;
    field(0x10)?;
    let data = if kind == RecordKind::Crc as u64 { 0 } else { field(0x1a)? };
    Some(((body.len() - rest.len()) as u64).saturating_add(data))
}

/// Whether any piece of `body` between sector boundaries is all zero. `body` starts at byte `at` of
/// the file.
fn has_zero_piece(body: &[u8], at: u64) -> bool {
    let mut rest = body;
    let mut at = at;
    while !rest.is_empty() {
        let to_border = (SECTOR_BYTES - at % SECTOR_BYTES) as usize;
        let (piece, after) = rest.split_at(to_border.min(rest.len()));
        if piece.iter().all(|byte| *byte == 0) {
            return true;
        }
        at += piece.len() as u64;
        rest = after;
    }
    false
}

struct RawRecord<'a> {
    kind: i64,
    crc: u32,
    data: &'a [u8],
}

/// Parses a record. Unlike the generated decoder, this does not copy its data.
fn parse_record(mut bytes: &[u8]) -> Result<RawRecord<'_>, prost::DecodeError> {
    let mut record = RawRecord { kind: 0, crc: 0, data: &[] };
    while !bytes.is_empty() {
        match decode_key(&mut bytes)? {
            (1, WireType::Varint) => record.kind = decode_varint(&mut bytes)? as i64,
            (2, WireType::Varint) => record.crc = decode_varint(&mut bytes)? as u32,
            (3, WireType::LengthDelimited) => {
                let length = decode_varint(&mut bytes)?;
                let data = usize::try_from(length).ok().and_then(|n| bytes.split_at_checked(n));
                let Some((data, rest)) = data else { return Err(underflow()) };
                record.data = data;
                bytes = rest;
            }
            (1..=3, _) => return Err(underflow()),
            (tag, wire_type) => {
                skip_field(wire_type, tag, &mut bytes, DecodeContext::default())?;
            }
        }
    }
    Ok(record)
}

/// Returns prost's own error for a truncated message, which cannot be constructed directly.
fn underflow() -> prost::DecodeError {
    decode_varint(&mut &[][..]).expect_err("an empty buffer holds no varint")
}

#[cfg(test)]
mod tests;
