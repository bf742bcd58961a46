//! The binary format of objects (docs/formats.md, "Continuous backup"). An object is one
//! or more frames:
//!
//! ```text
//! magic | version u32 | header length u32 | payload length u32 | header (JSON) | payload | CRC-32C u32
//! ```
//!
//! Headers are not encrypted, and frames can be concatenated unchanged. So members can continue,
//! merge and expire a backup that they cannot decrypt.

use bytes::{Buf, Bytes};
use quorate_core::backup::check::CheckRecord;
use quorate_core::backup::clock::ClockRecord;
use quorate_core::backup::layout::{HistoryId, SnapshotName};
use quorate_core::backup::records::Record;
use quorate_core::backup::{EntryId, Head, Origin, Point};
use serde::{Deserialize, Serialize};

use crate::error::{BackupError, BadObject, Flaw};
use crate::keys::{PrivateKey, PublicKey};

const MAGIC: &[u8; 8] = b"QUORATEB";
const VERSION: u32 = 1;
const PREFIX_BYTES: usize = MAGIC.len() + 12;
const CHECKSUM_BYTES: usize = 4;
/// The maximum size of an object, and of an uncompressed payload. A raft entry never reaches half
/// this size.
pub const BYTES_MAX: usize = 1 << 30;
/// Higher levels cost a member more CPU than they save.
const ZSTD_LEVEL: i32 = 1;

/// What a frame holds.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Content {
    Record(Record),
    Origin(Origin),
    Segment(Segment),
    Snapshot(Manifest),
    Check(CheckRecord),
    Clock(ClockRecord),
    /// Rows of a table, or a piece of the v2 API's state. The frames of a snapshot are numbered
    /// from 0.
    Rows {
        snapshot: u32,
        number: u64,
        table: String,
    },
}

/// The entries after `after`, up to `head`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Segment {
    /// The member that shipped the segment.
    pub member: u64,
    pub after: EntryId,
    pub head: Head,
}

impl Segment {
    /// A seal is a segment without entries. It takes the name that the next one would need.
    pub fn is_seal(&self) -> bool {
        self.after == self.head.entry
    }
}

/// Describes a snapshot. It is written after all parts, so a snapshot that has a manifest is
/// complete.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Manifest {
    pub point: Point,
    pub id: u32,
    pub parts: u32,
    /// The size of each part. Release 0.3.0 did not write it.
    #[serde(default)]
    pub part_bytes: Vec<u64>,
    pub frames: u64,
    /// The size of the payloads before compression.
    pub bytes: u64,
    /// [`Head::log_bytes`] when the snapshot was taken.
    pub log_bytes: u64,
    /// The engine and the minimum lease TTL of the member that took the snapshot.
    pub engine: String,
    pub ttl_min: i64,
    /// The public key that the parts are encrypted to.
    pub key: Option<String>,
    /// Whether that member's engine compressed its values.
    #[serde(default)]
    pub compresses: bool,
    /// The members, in the form of `--initial-cluster`.
    #[serde(default)]
    pub members: String,
}

impl Manifest {
    pub fn name(&self) -> SnapshotName {
        SnapshotName { point: self.point, id: self.id }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Header {
    history: HistoryId,
    content: Content,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    payload: Option<Encoding>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Encoding {
    codec: Codec,
    /// The size before compression.
    bytes: usize,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key: Option<String>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Codec {
    Zstd,
}

/// Encodes the frames of a history.
#[derive(Clone)]
pub struct Encoder {
    pub history: HistoryId,
    pub key: Option<PublicKey>,
}

impl Encoder {
    /// Encodes a frame without a payload.
    pub fn header(&self, content: Content) -> Vec<u8> {
        self.join(content, None, |_| Vec::new())
    }

    pub fn frame(&self, content: Content, payload: &[u8]) -> Vec<u8> {
        let compressed = zstd::bulk::compress(payload, ZSTD_LEVEL).expect("all bytes compress");
        let key = self.key.as_ref().map(PublicKey::to_string);
        let encoding = Encoding { codec: Codec::Zstd, bytes: payload.len(), key };
        self.join(content, Some(encoding), |header| match &self.key {
            Some(key) => key.seal(header, &compressed),
            None => compressed,
        })
    }

    fn join(
        &self,
        content: Content,
        payload: Option<Encoding>,
        stored: impl FnOnce(&[u8]) -> Vec<u8>,
    ) -> Vec<u8> {
        let header = Header { history: self.history.clone(), content, payload };
        let header = serde_json::to_vec(&header).expect("a header is always JSON");
        let payload = stored(&header);
        let length = |part: &[u8]| u32::try_from(part.len()).expect("entries are below 4 GiB");
        let numbers = [VERSION, length(&header), length(&payload)].map(u32::to_be_bytes);
        let mut frame = [MAGIC, numbers.as_flattened(), &header, &payload, &[0; 4]].concat();
        let (checked, sum) = frame.split_last_chunk_mut().expect("it ends in four bytes");
        *sum = crc32c::crc32c(checked).to_be_bytes();
        frame
    }
}

/// A frame whose checksum has been verified.
pub struct Frame {
    pub content: Content,
    encoding: Option<Encoding>,
    header: Bytes,
    stored: Bytes,
}

impl Frame {
    /// Parses the object `name`, which must belong to `history`. Returns at least one frame.
    pub fn all(history: &HistoryId, name: &str, mut object: Bytes) -> Result<Vec<Self>, BadObject> {
        let (mut frames, size) = (Vec::new(), object.len());
        while frames.is_empty() || !object.is_empty() {
            let at = size - object.len();
            frames.push(Frame::next(Some(history), &mut object, at).map_err(|flaw| flaw.of(name))?);
        }
        Ok(frames)
    }

    /// Parses the first frame of an object that lies outside the histories.
    pub fn first(name: &str, mut object: Bytes) -> Result<Self, BadObject> {
        Frame::next(None, &mut object, 0).map_err(|flaw| flaw.of(name))
    }

    fn next(history: Option<&HistoryId>, rest: &mut Bytes, at: usize) -> Result<Self, Flaw> {
        let damaged = |what: &str| Flaw::Damaged(format!("the frame at byte {at} {what}"));
        if !rest.starts_with(&MAGIC[..rest.len().min(MAGIC.len())]) {
            return Err(match at {
                0 => Flaw::Foreign("it does not begin as an object of Quorate".to_owned()),
                _ => damaged("has a wrong beginning"),
            });
        }
        let cut_short = || damaged("is cut short");
        let mut numbers = rest.get(MAGIC.len()..PREFIX_BYTES).ok_or_else(cut_short)?;
        let version = numbers.get_u32();
        let header_end = PREFIX_BYTES + numbers.get_u32() as usize;
        let end = header_end + numbers.get_u32() as usize;
        let sum = rest.get(end..end + CHECKSUM_BYTES).ok_or_else(cut_short)?;
        if sum != crc32c::crc32c(&rest[..end]).to_be_bytes() {
            return Err(damaged("has a wrong checksum"));
        }
        if version != VERSION {
            let why = format!("it has format version {version}, so it needs a later release");
            return Err(Flaw::Foreign(why));
        }
        let (text, stored) = (rest.slice(PREFIX_BYTES..header_end), rest.slice(header_end..end));
        rest.advance(end + CHECKSUM_BYTES);
        let header: Header = serde_json::from_slice(&text).map_err(|error| {
            damaged(&format!("has a header that does not parse: {:?}", error.to_string()))
        })?;
        if history.is_some_and(|history| header.history != *history) {
            return Err(Flaw::Foreign(format!("it belongs to history {}", header.history)));
        }
        Ok(Frame { content: header.content, encoding: header.payload, header: text, stored })
    }

    pub fn is_encrypted(&self) -> bool {
        self.encoding.as_ref().is_some_and(|encoding| encoding.key.is_some())
    }

    /// The size of the frame in its object.
    pub fn size(&self) -> usize {
        PREFIX_BYTES + self.header.len() + self.stored.len() + CHECKSUM_BYTES
    }

    /// Returns the payload, decrypted and decompressed. `name` is the object's name, for errors.
    ///
    /// # Errors
    /// `Damaged` if the payload cannot be decoded; `Refused` if none of `keys` matches.
    pub fn payload(&self, name: &str, keys: &[PrivateKey]) -> Result<Bytes, BackupError> {
        let damaged = |what: &str| Flaw::Damaged(format!("a payload {what}")).of(name);
        let Some(Encoding { codec: Codec::Zstd, bytes, key }) = &self.encoding else {
            return Err(damaged("is missing").into());
        };
        let compressed = match key {
            None => self.stored.clone(),
            Some(public) => {
                let key = keys.iter().find(|key| key.public.to_string() == *public);
                let key = key.ok_or_else(|| {
                    BackupError::Refused(format!(
                        "object {name} is encrypted to {}: name the file of its private key with --private-key",
                        public.escape_default()
                    ))
                })?;
                let opened = key.open(&self.header, &self.stored);
                opened.ok_or_else(|| damaged("does not decrypt"))?.into()
            }
        };
        match (*bytes <= BYTES_MAX).then(|| zstd::bulk::decompress(&compressed, *bytes)) {
            Some(Ok(payload)) if payload.len() == *bytes => Ok(payload.into()),
            _ => Err(damaged("does not decompress").into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(number: u64) -> Content {
        Content::Rows { snapshot: 1, number, table: "key".to_owned() }
    }

    #[test]
    fn joined_frames_come_back_and_each_flipped_bit_or_cut_is_found() {
        let (history, keys) = (HistoryId::new(0, 1), [PrivateKey::generate()]);
        let clear = Encoder { history: history.clone(), key: None };
        let sealed = Encoder { key: Some(keys[0].public.clone()), ..clear.clone() };
        let first = clear.frame(rows(0), b"public");
        let object = [first.clone(), sealed.frame(rows(1), b"secret")].concat();
        assert!(!object.windows(6).any(|bytes| bytes == b"secret"));
        let read = |object: &[u8]| Frame::all(&history, "name", Bytes::copy_from_slice(object));
        let frames = read(&object).unwrap();
        let payloads: Vec<_> = frames.iter().map(|it| it.payload("name", &keys).unwrap()).collect();
        assert_eq!(payloads, ["public", "secret"]);
        assert_eq!(frames[0].size(), first.len());
        let refused = frames[1].payload("name", &[PrivateKey::generate()]).unwrap_err();
        assert!(refused.to_string().contains("--private-key"), "{refused}");

        for at in 0..object.len() {
            let mut flipped = object.clone();
            flipped[at] ^= 1 << (at % 8);
            assert!(read(&flipped).is_err(), "a flip at {at}");
            assert_eq!(read(&object[..at]).is_ok(), at == first.len(), "a cut at {at}");
        }
        let other = Frame::all(&HistoryId::new(0, 2), "name", object.into()).err().unwrap();
        assert_eq!(other.flaw, Flaw::Foreign(format!("it belongs to history {history}")));
    }
}
