//! The position up to which a WAL is known to be synced (docs/formats.md, "Sync mark").

use bytes::{Buf, BufMut};

use super::SegmentName;

/// The name of the file that holds the mark. etcd warns about any file in the WAL directory that is
/// not a segment, unless its name ends in `.tmp`.
pub const SYNC_MARK: &str = "synced.tmp";

/// The last byte is the version.
const MAGIC: &[u8; 8] = b"qrtsync\x01";

/// A lower bound for the durable end of a WAL. A crash cannot leave a WAL that ends before this
/// mark.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SyncMark {
    pub segment: SegmentName,
    /// The end of the last synced record in `segment`.
    pub offset: u64,
}

impl SyncMark {
    /// The encoded length. It is less than a sector, so a power loss leaves the old mark or the new
    /// one.
    pub const BYTES: usize = 36;

    pub fn encode(&self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        let (body, crc) = bytes.split_at_mut(Self::BYTES - 4);
        let mut out = &mut *body;
        out.put_slice(MAGIC);
        out.put_u64_le(self.segment.seq);
        out.put_u64_le(self.segment.index);
        out.put_u64_le(self.offset);
        crc.copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
        bytes
    }

    /// Returns `None` if the mark was never written, is damaged, or has another version.
    pub fn decode(bytes: &[u8; Self::BYTES]) -> Option<Self> {
        let mut fields = &bytes[MAGIC.len()..];
        let segment = SegmentName { seq: fields.get_u64_le(), index: fields.get_u64_le() };
        let mark = SyncMark { segment, offset: fields.get_u64_le() };
        (mark.encode() == *bytes).then_some(mark)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_with_any_flipped_bit_is_no_mark() {
        let mark = SyncMark { segment: SegmentName { seq: 3, index: 900 }, offset: 4096 };
        assert_eq!(SyncMark::decode(&mark.encode()), Some(mark));
        assert_eq!(SyncMark::decode(&[0; SyncMark::BYTES]), None);
        for bit in 0..SyncMark::BYTES * 8 {
            let mut bytes = mark.encode();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SyncMark::decode(&bytes), None, "bit {bit}");
        }
    }
}
