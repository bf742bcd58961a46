//! Rewrites the invalid `:authority` values that etcd's Go clients send.
//!
//! A client of etcd 3.4 that dials `http://127.0.0.1:2379` sends exactly this text in `:authority`.
//! A client of 3.5 sends `#initially=[http://127.0.0.1:2379]`. etcd serves both, because its gRPC
//! server reads no authority. hyper parses the authority, and resets the stream before Quorate's
//! code sees the request. So `rewrite` overwrites an invalid value below hyper. A valid authority
//! is left as it is, because plain HTTP pages and log lines may use it.
//!
//! The new value has the same length as the old value, both encoded and decoded. Keeping the
//! encoded length keeps all enclosing lengths valid. Keeping the decoded length makes hyper's HPACK
//! dynamic table evict the same entries as the client's, because an entry's size depends on its
//! decoded text (RFC 7541 section 4.1). Indexes therefore mean the same to both sides, and a later
//! request that refers to the entry gets the new value.
//!
//! An empty authority has no room for another value. Its field is removed, and the block is padded
//! to its old length with empty `via` fields. That is impossible if the client adds the field to
//! its dynamic table, but Go's encoder never does, because the static table already has an empty
//! `:authority`.

use std::ops::Range;

use http::uri::Authority;

use crate::http2_frames::END_HEADERS;

/// Flags of a HEADERS frame.
const PADDED: u8 = 8;
const PRIORITY: u8 = 32;

/// The index of `:authority` in the static table, where its value is empty. Clients use this index,
/// because it precedes all dynamic entries.
const NAME_INDEX: usize = 1;
const NAME: &[u8] = b":authority";
const NAME_HUFFMAN: &[u8] = &[0xb8, 0x3b, 0x53, 0x39, 0xec, 0x32, 0x7d, 0x7f];
/// An empty `via`, by its index in the static table. No service reads that field.
const FILLER_FIELD: u8 = 0x80 | 60;

/// The maximum number of continuation bytes of an HPACK integer, as in hyper. They hold 28 bits.
const INTEGER_BYTES_MAX: usize = 4;

/// Overwrites the `:authority` in a HEADERS frame's payload if its value is invalid.
///
/// Other errors are left to hyper. CONTINUATION frames are not inspected, because the authority is
/// among the first fields.
pub(super) fn rewrite(flags: u8, payload: &mut [u8]) {
    let Some(Field { start, value, is_stored, block_end }) = find(flags, payload) else { return };
    let Text { huffman, range } = value;
    if range.is_empty() {
        // Without END_HEADERS, the frame may end within a field.
        if !is_stored && flags & END_HEADERS != 0 {
            payload[start..range.end].fill(FILLER_FIELD);
            // Pseudo-headers have to come first.
            payload[start..block_end].rotate_left(range.end - start);
        }
        return;
    }
    let value = &mut payload[range];
    if !huffman {
        if Authority::try_from(&*value).is_err() {
            value.fill(b'X');
        }
    } else if let Some(decoded) = decode(value)
        && Authority::try_from(&decoded[..]).is_err()
    {
        encode_filler(value, decoded.len());
    }
}

/// A string literal of a header block.
struct Text {
    huffman: bool,
    /// The range of the text's bytes in the frame's payload.
    range: Range<usize>,
}

/// A field of a header block. Offsets are relative to the frame's payload.
struct Field {
    start: usize,
    /// The value, which is the last part of the field.
    value: Text,
    /// Whether the field enters the dynamic table.
    is_stored: bool,
    block_end: usize,
}

/// Finds the first `:authority` field that is a literal or refers to the static table.
fn find(flags: u8, payload: &[u8]) -> Option<Field> {
    let (mut at, mut end) = (0, payload.len());
    if flags & PADDED != 0 {
        end = end.checked_sub(usize::from(*payload.first()?))?;
        at += 1;
    }
    if flags & PRIORITY != 0 {
        at += 5;
    }
    let mut block = Block { bytes: &payload[..end], at };
    loop {
        let start = block.at;
        // The first set bit identifies the representation (RFC 7541 section 6).
        let name_bits = match block.bytes.get(block.at)?.leading_zeros() {
            // Indexed.
            0 => {
                if block.integer(7)? == NAME_INDEX {
                    let value = Text { huffman: false, range: block.at..block.at };
                    return Some(Field { start, value, is_stored: false, block_end: end });
                }
                continue;
            }
            // With incremental indexing.
            1 => 6,
            // A size update of the dynamic table.
            2 => {
                block.integer(5)?;
                continue;
            }
            // Without indexing, or never indexed.
            _ => 4,
        };
        let named = match block.integer(name_bits)? {
            0 => {
                let Text { huffman, range } = block.text()?;
                &block.bytes[range] == if huffman { NAME_HUFFMAN } else { NAME }
            }
            index => index == NAME_INDEX,
        };
        let value = block.text()?;
        if named {
            return Some(Field { start, value, is_stored: name_bits == 6, block_end: end });
        }
    }
}

/// A header block, read up to `at`. Its methods return `None` if the block is cut off or an integer
/// is too large.
struct Block<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl Block<'_> {
    fn byte(&mut self) -> Option<u8> {
        let byte = *self.bytes.get(self.at)?;
        self.at += 1;
        Some(byte)
    }

    /// Reads an integer with a prefix of `bits` bits (RFC 7541 section 5.1).
    fn integer(&mut self, bits: u32) -> Option<usize> {
        let prefix_max = (1 << bits) - 1;
        let prefix = usize::from(self.byte()?) & prefix_max;
        if prefix < prefix_max {
            return Some(prefix);
        }
        let mut value = prefix;
        for nth in 0..INTEGER_BYTES_MAX {
            let byte = self.byte()?;
            value += usize::from(byte & 0x7f) << (7 * nth);
            if byte & 0x80 == 0 {
                return Some(value);
            }
        }
        None
    }

    /// Reads a string literal (RFC 7541 section 5.2).
    fn text(&mut self) -> Option<Text> {
        let huffman = self.bytes.get(self.at)? & 0x80 != 0;
        let length = self.integer(7)?;
        let range = self.at..self.at.checked_add(length)?;
        self.bytes.get(range.clone())?;
        self.at = range.end;
        Some(Text { huffman, range })
    }
}

/// The part of the Huffman code of RFC 7541 appendix B that printable text needs: each code length
/// in bits, with the symbols of that length. The code is canonical, so codes are assigned in this
/// order. `\` and unprintable characters, whose codes have 19 bits or more, are omitted.
const CODES: [(u32, &[u8]); 10] = [
    (5, b"012aceiost"),
    (6, b" %-./3456789=A_bdfghlmnpru"),
    (7, b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz"),
    (8, b"&*,;XZ"),
    (10, b"!\"()?"),
    (11, b"'+|"),
    (12, b"#>"),
    (13, b"\0$@[]~"),
    (14, b"^}"),
    (15, b"<`{"),
];

/// Returns the symbol whose code starts `window`, and the code's length in bits.
fn symbol(window: u16) -> Option<(u8, usize)> {
    let (mut first, mut length) = (0, 0);
    for (bits, symbols) in CODES {
        first <<= bits - length;
        length = bits;
        // This cannot underflow, because a smaller prefix would have matched a shorter code.
        let nth = usize::from(window >> (16 - bits)) - first;
        if let Some(&symbol) = symbols.get(nth) {
            return Some((symbol, bits as usize));
        }
        first += symbols.len();
    }
    None
}

/// Decodes Huffman-coded text. Returns `None` if it is malformed, or has a character that [`CODES`]
/// lacks.
fn decode(bytes: &[u8]) -> Option<Vec<u8>> {
    let bits = 8 * bytes.len();
    let mut decoded = Vec::with_capacity(bits / 5);
    let mut at = 0;
    while at < bits {
        // The padding consists of ones, so the bits past the end are ones as well.
        let byte = |nth: usize| u32::from(*bytes.get(at / 8 + nth).unwrap_or(&0xff));
        let window = (byte(0) << 16 | byte(1) << 8 | byte(2)) >> (8 - at % 8);
        let Some((symbol, length)) = symbol(window as u16) else {
            let padding = bits - at < 8 && window as u16 == u16::MAX;
            return padding.then_some(decoded);
        };
        at += length;
        decoded.push(symbol);
    }
    // If the last code extends past the end, the text is truncated.
    (at == bits).then_some(decoded)
}

/// Fills `value` exactly, without padding, with a Huffman-coded valid authority of `symbols`
/// characters.
///
/// The filler uses codes of five bits, the shortest length, to eight bits. A value with longer
/// codes on average is left unchanged: encoders would not Huffman-code it, and no real address is
/// like that.
fn encode_filler(value: &mut [u8], symbols: usize) {
    let bits = 8 * value.len();
    if bits > 8 * symbols {
        return;
    }
    let (mut pending, mut pending_bits) = (0u16, 0);
    let mut bytes = value.iter_mut();
    for nth in 0..symbols {
        // Spread the bits over the symbols as evenly as possible.
        let width = bits * (nth + 1) / symbols - bits * nth / symbols;
        let code = match width {
            5 => 0b0_0000,    // 0
            6 => 0b01_0110,   // -
            7 => 0b101_1101,  // B
            _ => 0b1111_1100, // X
        };
        pending = pending << width | code;
        pending_bits += width;
        if pending_bits >= 8 {
            pending_bits -= 8;
            let byte = bytes.next().expect("the codes are as long as the value");
            *byte = (pending >> pending_bits) as u8;
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
