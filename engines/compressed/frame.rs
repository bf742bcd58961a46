//! The stored form of a value: a zstd frame, or the value itself (docs/formats.md,
//! "Compression").

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use zstd::zstd_safe::{self, CCtx, CParameter, DCtx, DDict};

/// The first bytes of every frame. No `KeyValue` begins with them, since its key comes first.
const MAGIC: [u8; 4] = zstd_safe::MAGICNUMBER.to_le_bytes();

/// With a dictionary, level 3 saves a sixth to a third more than level 1 for little more CPU time.
const LEVEL: i32 = 3;

/// Shorter values gain too little to pay for the frame's header and checksum.
const VALUE_BYTES_MIN: usize = 64;

/// Longer values are stored as they are. This bounds what a damaged header can make a read
/// allocate.
pub(crate) const VALUE_BYTES_MAX: usize = 16 << 20;

/// The ID in a frame that needs no dictionary.
pub(crate) const NO_DICTIONARY: u32 = 0;

/// The dictionaries for reading, by ID.
pub(crate) type Decoders = BTreeMap<u32, Arc<DDict<'static>>>;

/// Whether `bytes` would be read as a frame. Such a value has to be stored inside one.
pub(crate) fn is_frame(bytes: &[u8]) -> bool {
    bytes.starts_with(&MAGIC)
}

/// Whether a value has a length for which compression is tried.
pub(crate) fn may_shrink(value: &[u8]) -> bool {
    (VALUE_BYTES_MIN..=VALUE_BYTES_MAX).contains(&value.len())
}

/// Whether `after` is enough of a saving to pay for itself.
pub(crate) fn is_gain(before: usize, after: usize) -> bool {
    after < before - before / 8
}

/// What the header of a frame says.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Header {
    pub dictionary: u32,
    pub stored_bytes: usize,
    pub value_bytes: usize,
}

impl Header {
    /// Returns `None` for a value that is stored as it is.
    pub fn of(stored: &[u8]) -> Result<Option<Header>, &'static str> {
        if !is_frame(stored) {
            return Ok(None);
        }
        let length = zstd_safe::get_frame_content_size(stored).ok().flatten();
        let length = length.filter(|length| *length <= VALUE_BYTES_MAX as u64);
        Ok(Some(Header {
            dictionary: zstd_safe::get_dict_id_from_frame(stored).map_or(NO_DICTIONARY, u32::from),
            stored_bytes: stored.len(),
            value_bytes: length.ok_or("the compressed value has no valid length")? as usize,
        }))
    }
}

thread_local! {
    static CONTEXT: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
}

/// Returns the value of a row: `stored` itself, or all of `buffer`. An expansion writes no more
/// than the length in the header, and verifies the checksum of the value.
pub(crate) fn expand<'v>(
    stored: &'v [u8],
    decoders: &Decoders,
    buffer: &'v mut Vec<u8>,
) -> Result<&'v [u8], &'static str> {
    let Some(header) = Header::of(stored)? else { return Ok(stored) };
    let decoder = match header.dictionary {
        NO_DICTIONARY => None,
        id => Some(decoders.get(&id).ok_or("the dictionary of the compressed value is missing")?),
    };
    buffer.resize(header.value_bytes, 0);
    let written = CONTEXT.with_borrow_mut(|context| match decoder {
        Some(decoder) => context.decompress_using_ddict(&mut buffer[..], stored, decoder),
        None => context.decompress(&mut buffer[..], stored),
    });
    match written == Ok(header.value_bytes) {
        true => Ok(buffer),
        false => Err("the compressed value is damaged"),
    }
}

/// Compresses values with one dictionary, or with none.
pub(crate) struct Encoder(CCtx<'static>);

impl Default for Encoder {
    fn default() -> Self {
        Encoder::new(&[])
    }
}

impl Encoder {
    /// An empty `dictionary` stands for none.
    pub(crate) fn new(dictionary: &[u8]) -> Self {
        let mut context = CCtx::create();
        for parameter in [CParameter::CompressionLevel(LEVEL), CParameter::ChecksumFlag(true)] {
            context.set_parameter(parameter).expect("a valid parameter");
        }
        context.load_dictionary(dictionary).expect("memory for a copy of the dictionary");
        Encoder(context)
    }

    /// Returns the frame of `value`, even if that is longer.
    pub(crate) fn frame(&mut self, value: &[u8]) -> Bytes {
        let mut frame = Vec::with_capacity(zstd_safe::compress_bound(value.len()));
        self.0.compress2(&mut frame, value).expect("room for any frame, and a valid dictionary");
        // A batch would otherwise hold the memory of all its values twice.
        Bytes::copy_from_slice(&frame)
    }

    /// Returns the frame of `value`, or `None` if the value is to be stored as it is.
    pub(crate) fn encode(&mut self, value: &[u8]) -> Option<Bytes> {
        let is_needed = is_frame(value);
        let frame = (is_needed || may_shrink(value)).then(|| self.frame(value))?;
        (is_needed || is_gain(value.len(), frame.len())).then_some(frame)
    }

    /// Returns the length with which `value` is stored.
    pub(crate) fn stored_bytes(&mut self, value: &[u8]) -> usize {
        self.encode(value).map_or(value.len(), |frame| frame.len())
    }
}

/// Reads any bytes as a length, the dictionary 1 of that length, and a row. They also serve as a
/// value, and as damage to a valid row.
pub(crate) fn fuzz(bytes: &[u8]) {
    let Some((length, rest)) = bytes.split_first_chunk() else { return };
    let (dictionary, stored) = rest.split_at(rest.len().min(u16::from_le_bytes(*length).into()));
    let (mut buffer, mut decoders) = (Vec::new(), Decoders::new());
    decoders.extend(DDict::try_create(dictionary).map(|decoder| (1, Arc::new(decoder))));
    if let Ok(found) = expand(stored, &decoders, &mut buffer) {
        let header = Header::of(stored).expect("the header of a valid row");
        assert_eq!(found.len(), header.map_or(stored.len(), |header| header.value_bytes));
    }
    assert!(buffer.capacity() <= VALUE_BYTES_MAX);
    let value = b"{\"kind\":\"Pod\",\"name\":\"web\"},".repeat(8);
    let mut encoder = Encoder::default();
    assert_eq!(expand(&encoder.frame(bytes), &decoders, &mut buffer), Ok(bytes));
    // Only the row checksums show damage to the magic number, or to the flag for the checksum.
    let (mut damaged, kept) = (encoder.frame(&value).to_vec(), MAGIC.len() + 1);
    for [at, bits] in bytes.as_rchunks().1.iter().rev().take(3) {
        let at = kept + usize::from(*at) % (damaged.len() - kept);
        damaged[at] ^= bits;
    }
    assert!(expand(&damaged, &decoders, &mut buffer).ok().is_none_or(|found| found == value));
}
