//! The Huffman code for the text of header fields (RFC 7541, appendix B).

/// The length of the longest code, in bits.
const LONGEST: u32 = 30;
/// The end of a text, which is its own padding as well: a code of ones alone.
const ONES: u32 = (1 << LONGEST) - 1;

/// Lengths in bits, and the symbols whose codes have this length. The codes are numbered in this order, across lengths too.
const CODES: [(u32, &[u8]); 21] = [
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
    (19, b"\\\xc3\xd0"),
    (20, b"\x80\x82\x83\xa2\xb8\xc2\xe0\xe2"),
    (21, b"\x99\xa1\xa7\xac\xb0\xb1\xb3\xd1\xd8\xd9\xe3\xe5\xe6"),
    (
        22,
        b"\x81\x84\x85\x86\x88\x92\x9a\x9c\xa0\xa3\xa4\xa9\xaa\xad\xb2\xb5\xb9\xba\xbb\xbd\xbe\
          \xc4\xc6\xe4\xe8\xe9",
    ),
    (
        23,
        b"\x01\x87\x89\x8a\x8b\x8c\x8d\x8f\x93\x95\x96\x97\x98\x9b\x9d\x9e\xa5\xa6\xa8\xae\xaf\
          \xb4\xb6\xb7\xbc\xbf\xc5\xe7\xef",
    ),
    (24, b"\t\x8e\x90\x91\x94\x9f\xab\xce\xd7\xe1\xec\xed"),
    (25, b"\xc7\xcf\xea\xeb"),
    (26, b"\xc0\xc1\xc8\xc9\xca\xcd\xd2\xd5\xda\xdb\xee\xf0\xf2\xf3\xff"),
    (27, b"\xcb\xcc\xd3\xd4\xd6\xdd\xde\xdf\xf1\xf4\xf5\xf6\xf7\xf8\xfa\xfb\xfc\xfd\xfe"),
    (
        28,
        b"\x02\x03\x04\x05\x06\x07\x08\x0b\x0c\x0e\x0f\x10\x11\x12\x13\x14\x15\x17\x18\x19\x1a\
          \x1b\x1c\x1d\x1e\x1f\x7f\xdc\xf9",
    ),
    (30, b"\n\r\x16"),
];

/// The symbol whose code `window` begins with, and the length of this code. `None` for the end of a text.
fn symbol(window: u32) -> Option<(u8, u32)> {
    let (mut first, mut length) = (0, 0);
    for (bits, symbols) in CODES {
        first <<= bits - length;
        length = bits;
        // Not below zero: a lesser prefix has a shorter code and was found before.
        let nth = (window >> (LONGEST - bits)) - first;
        if let Some(symbol) = symbols.get(nth as usize) {
            return Some((*symbol, bits));
        }
        first += symbols.len() as u32;
    }
    None
}

/// The text that `bytes` encode; `None` if they are no code.
pub(super) fn decode(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::with_capacity(bytes.len() * 8 / 5);
    // The last `count` bits of `bits` are still to be read.
    let (mut bits, mut count) = (0_u64, 0_u32);
    let mut rest = bytes.iter();
    loop {
        while count <= 56
            && let Some(byte) = rest.next()
        {
            bits = (bits << 8) | u64::from(*byte);
            count += 8;
        }
        if count == 0 {
            return Some(text);
        }
        // Behind the end there are ones.
        let window = match count.checked_sub(LONGEST) {
            Some(later) => bits >> later,
            None => (((bits & ((1 << count) - 1)) + 1) << (LONGEST - count)) - 1,
        };
        let window = window as u32 & ONES;
        match symbol(window) {
            Some((symbol, length)) if length <= count => {
                text.push(symbol);
                count -= length;
            }
            // The padding is shorter than a byte.
            _ => return (count < 8 && window == ONES).then_some(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_decoded() {
        // RFC 7541, appendix C.4 and C.6.
        for (bytes, text) in [
            (
                &[0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff][..],
                "www.example.com",
            ),
            (&[0xa8, 0xeb, 0x10, 0x64, 0x9c, 0xbf], "no-cache"),
            (&[0x25, 0xa8, 0x49, 0xe9, 0x5b, 0xa9, 0x7d, 0x7f], "custom-key"),
            (&[0x25, 0xa8, 0x49, 0xe9, 0x5b, 0xb8, 0xe8, 0xb4, 0xbf], "custom-value"),
            (&[0x64, 0x02], "302"),
            (&[0xae, 0xc3, 0x77, 0x1a, 0x4b], "private"),
            (&[], ""),
        ] {
            assert_eq!(decode(bytes).as_deref(), Some(text.as_bytes()));
        }
    }

    #[test]
    fn every_symbol_has_a_code_and_cut_codes_are_refused() {
        let mut all: Vec<u8> =
            CODES.iter().flat_map(|(_, symbols)| symbols.iter().copied()).collect();
        all.sort_unstable();
        assert!(all.iter().copied().eq(0..=255));
        // The last code before the end of a text: the rest of 30 bits.
        assert_eq!(symbol(ONES), None);
        assert_eq!(symbol(ONES - 1), Some((22, 30)));
        // `0` has the code 00000. Its padding has to be of ones, and shorter than a byte.
        assert_eq!(decode(&[0b0000_0111]).as_deref(), Some(&b"0"[..]));
        assert_eq!(decode(&[0b0000_0110]), None);
        assert_eq!(decode(&[0b0000_0111, 0xff]), None);
        assert_eq!(decode(&[0xff; 4]), None);
    }
}
