//! The file format of the revision times, as in docs/formats.md.
//!
//! Marks are appended. Each checksum continues the previous one, so a torn or damaged file reads as
//! an earlier version of the record, which is still correct.

use bytes::Buf;
use prost::encoding::{decode_varint, encode_varint};

use super::{CAPACITY, Mark, RevisionTimes};
use crate::repair::lineage::Lineage;
use crate::repair::progress::Position;
use crate::types::{ClusterId, Index, MemberId, Term};

/// The last byte is the version.
const MAGIC: &[u8; 8] = b"qrttime\x01";

/// Identifies the history that a record belongs to. Another history uses the same revisions for
/// different changes.
#[derive(Clone, Copy, Debug)]
pub struct Identity {
    pub cluster: ClusterId,
    pub member: MemberId,
    pub lineage: Lineage,
}

impl Identity {
    fn header(self) -> Vec<u8> {
        let restore = self.lineage.restore.map_or(0, |restore| restore.0);
        let rollback = self.lineage.rollback.map_or(0, |rollback| rollback.term.0);
        let numbers = [self.cluster.0, self.member.0, restore, rollback].map(u64::to_le_bytes);
        [MAGIC, numbers.as_flattened()].concat()
    }
}

/// Bytes to write to the file. At offset 0 they replace the file.
#[derive(PartialEq, Eq, Debug)]
pub struct FileWrite {
    pub offset: u64,
    pub bytes: Vec<u8>,
}

/// The end of the file's valid part.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Cursor {
    offset: usize,
    marks: usize,
    /// The fields of the last mark. The next mark is delta-encoded against them.
    fields: [u64; 5],
    crc: u32,
}

impl Cursor {
    fn behind(header: &[u8]) -> Self {
        Cursor { offset: header.len(), crc: crc32c::crc32c(header), ..Cursor::default() }
    }

    fn advanced(self, fields: [u64; 5], encoded: &[u8]) -> Self {
        let offset = self.offset + encoded.len() + size_of::<u32>();
        let crc = crc32c::crc32c_append(self.crc, encoded);
        Cursor { offset, marks: self.marks + 1, fields, crc }
    }

    fn write(&mut self, fields: [u64; 5], bytes: &mut Vec<u8>) {
        let start = bytes.len();
        for (field, before) in fields.into_iter().zip(self.fields) {
            encode_varint(field.wrapping_sub(before), bytes);
        }
        *self = self.advanced(fields, &bytes[start..]);
        bytes.extend(self.crc.to_le_bytes());
    }

    fn read(self, file: &[u8]) -> Option<Self> {
        let (mut rest, mut fields) = (&file[self.offset..], self.fields);
        for field in &mut fields {
            *field = field.wrapping_add(decode_varint(&mut rest).ok()?);
        }
        let next = self.advanced(fields, &file[self.offset..file.len() - rest.len()]);
        (rest.try_get_u32_le().ok()? == next.crc).then_some(next)
    }
}

impl RevisionTimes {
    /// The maximum size of a valid file. A mark has five varints and a checksum.
    pub const FILE_BYTES_MAX: usize = (CAPACITY + 1) * 54;

    /// Reads a file up to its first damage. Returns `None` if it has no mark for this `identity`.
    pub fn decode(identity: Identity, file: &[u8]) -> Option<Self> {
        let (header, mut times) = (identity.header(), RevisionTimes::new(identity));
        times.saved = file.starts_with(&header).then(|| Cursor::behind(&header))?;
        while let Some(next) = times.saved.read(file) {
            let [revision, after, until, term, index] = next.fields;
            let mark = Mark { revision: revision as i64, after: after as i64, until: until as i64 };
            let follows = |last: &Mark| last.revision <= mark.revision && last.until <= mark.until;
            if next.marks > CAPACITY || !times.marks.last().is_none_or(follows) {
                break;
            }
            times.marks.push(mark);
            times.applied = Position { term: Term(term), index: Index(index) };
            times.saved = next;
        }
        let after = times.marks.last()?.after;
        Some(RevisionTimes { confirmed: after, presumed: after, ..times })
    }

    /// Returns the write that brings the file up to date. If that write fails, call
    /// [`Self::rewrite`].
    pub fn take_write(&mut self) -> Option<FileWrite> {
        if self.saved.marks == self.marks.len() {
            return None;
        }
        let mut write = FileWrite { offset: self.saved.offset as u64, bytes: Vec::new() };
        if write.offset == 0 {
            write.bytes = self.identity.header();
            self.saved = Cursor::behind(&write.bytes);
        }
        let Position { term, index } = self.applied;
        for &Mark { revision, after, until } in &self.marks[self.saved.marks..] {
            let fields = [revision as u64, after as u64, until as u64, term.0, index.0];
            self.saved.write(fields, &mut write.bytes);
        }
        Some(write)
    }

    /// Makes the next write replace the file.
    pub fn rewrite(&mut self) {
        self.saved = Cursor::default();
    }
}
