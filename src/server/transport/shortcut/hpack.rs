//! Reads and writes header blocks (RFC 7541).

use std::collections::VecDeque;

use bytes::Bytes;

use super::huffman;

/// The size of the dynamic table, which no server here offers to change.
const TABLE_MAX: usize = 4096;
/// An entry counts so many bytes more than its text.
const ENTRY_BYTES: usize = 32;
/// The code of a text that fits into the table is no longer: a symbol takes 30 bits at most.
const CODED_MAX: usize = TABLE_MAX * 30 / 8;
/// A number goes on for no more bytes than this: 28 bits and its prefix.
const NUMBER_BYTES_MAX: usize = 4;

/// The static table, from index 1 on.
const STATIC: [(&str, &str); 61] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
];

/// A header field.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Field {
    pub(super) name: Bytes,
    pub(super) value: Bytes,
    /// The value is too long for any table, and is left in the Huffman code. Only the library reads it.
    pub(super) is_coded: bool,
}

impl Field {
    /// What the field counts in a table; at least so much if its value is coded.
    pub(super) fn size(&self) -> usize {
        let value = if self.is_coded { self.value.len() * 8 / 30 } else { self.value.len() };
        self.name.len() + value + ENTRY_BYTES
    }

    /// Writes the field so that it needs no table and changes none.
    pub(super) fn write(&self, block: &mut Vec<u8>) {
        block.push(0);
        write_text(&self.name, false, block);
        write_text(&self.value, self.is_coded, block);
    }
}

/// A block that no client may send. The two sides have no common table any more.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Malformed;

/// Reads the blocks of a client, each once and in their order.
#[derive(Default)]
pub(super) struct Decoder {
    /// The dynamic table, the newest entry first.
    table: VecDeque<Field>,
    size: usize,
    /// What the client makes less of [`TABLE_MAX`].
    unused: usize,
    changes: u64,
}

impl Decoder {
    /// The number of changes of the table. Without one in between, the same block has the same fields.
    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    /// The fields of a block. If they are longer than `size_max` together, the fields beyond that are left out.
    pub(super) fn decode(
        &mut self,
        mut block: &[u8],
        size_max: usize,
    ) -> Result<Vec<Field>, Malformed> {
        let (mut fields, mut size) = (Vec::with_capacity(12), 0);
        let mut is_first = true;
        while let Some(first) = block.first() {
            // The first bit that is set tells the kind of the field.
            let field = match first.leading_zeros() {
                0 => self.entry(number(&mut block, 7)?)?,
                2 if is_first => {
                    let size = number(&mut block, 5)?;
                    self.unused = TABLE_MAX.checked_sub(size).ok_or(Malformed)?;
                    self.changes += 1;
                    self.evict(0);
                    continue;
                }
                2 => return Err(Malformed),
                zeros => {
                    let is_kept = zeros == 1;
                    let name = match number(&mut block, if is_kept { 6 } else { 4 })? {
                        0 => text(&mut block)?,
                        index => self.entry(index)?.name,
                    };
                    let (value, is_coded) = value(&mut block)?;
                    let field = Field { name, value, is_coded };
                    if is_kept {
                        self.changes += 1;
                        self.evict(field.size());
                        // A field that is larger than the table empties it, and is not kept.
                        if field.size() <= TABLE_MAX - self.unused {
                            self.size += field.size();
                            self.table.push_front(field.clone());
                        }
                    }
                    field
                }
            };
            is_first = false;
            if size <= size_max {
                size += field.size();
                fields.push(field);
            }
        }
        Ok(fields)
    }

    fn entry(&self, index: usize) -> Result<Field, Malformed> {
        let nth = index.checked_sub(1).ok_or(Malformed)?;
        if let Some((name, value)) = STATIC.get(nth) {
            let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
            return Ok(Field { name: bytes(name), value: bytes(value), is_coded: false });
        }
        self.table.get(nth - STATIC.len()).cloned().ok_or(Malformed)
    }

    /// Makes room for so many bytes.
    fn evict(&mut self, room: usize) {
        while self.size + room > TABLE_MAX - self.unused
            && let Some(oldest) = self.table.pop_back()
        {
            self.size -= oldest.size();
        }
    }
}

fn byte(block: &mut &[u8]) -> Result<u8, Malformed> {
    let (first, rest) = block.split_first().ok_or(Malformed)?;
    *block = rest;
    Ok(*first)
}

/// Reads a number that begins in the last `bits` of a byte.
fn number(block: &mut &[u8], bits: u32) -> Result<usize, Malformed> {
    let prefix_max = (1 << bits) - 1;
    let prefix = usize::from(byte(block)?) & prefix_max;
    if prefix < prefix_max {
        return Ok(prefix);
    }
    let mut number = prefix;
    for nth in 0..NUMBER_BYTES_MAX {
        let byte = byte(block)?;
        number += usize::from(byte & 0x7f) << (7 * nth);
        if byte & 0x80 == 0 {
            return Ok(number);
        }
    }
    Err(Malformed)
}

/// The bytes of a text, and whether they are in the Huffman code.
fn raw<'a>(block: &mut &'a [u8]) -> Result<(&'a [u8], bool), Malformed> {
    let is_coded = block.first().is_some_and(|first| first & 0x80 != 0);
    let length = number(block, 7)?;
    let (text, rest) = block.split_at_checked(length).ok_or(Malformed)?;
    *block = rest;
    Ok((text, is_coded))
}

fn text(block: &mut &[u8]) -> Result<Bytes, Malformed> {
    match raw(block)? {
        (text, true) => huffman::decode(text).map(Bytes::from).ok_or(Malformed),
        (text, false) => Ok(Bytes::copy_from_slice(text)),
    }
}

/// A value, and whether it is left in its code.
fn value(block: &mut &[u8]) -> Result<(Bytes, bool), Malformed> {
    let mut rest = *block;
    match raw(&mut rest)? {
        (code, true) if code.len() > CODED_MAX => {
            *block = rest;
            Ok((Bytes::copy_from_slice(code), true))
        }
        _ => Ok((text(block)?, false)),
    }
}

/// Writes a field so that it needs no table and changes none.
pub(super) fn write(name: &[u8], value: &[u8], block: &mut Vec<u8>) {
    block.push(0);
    write_text(name, false, block);
    write_text(value, false, block);
}

fn write_text(text: &[u8], is_coded: bool, block: &mut Vec<u8>) {
    let coded = if is_coded { 0x80 } else { 0 };
    let length = text.len();
    if length < 127 {
        block.push(coded | length as u8);
    } else {
        block.push(coded | 127);
        let mut rest = length - 127;
        while rest >= 128 {
            block.push(rest as u8 | 128);
            rest >>= 7;
        }
        block.push(rest as u8);
    }
    block.extend_from_slice(text);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(decoder: &mut Decoder, hex: &str) -> Result<String, Malformed> {
        let hex: String = hex.split_whitespace().collect();
        let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        let block: Vec<u8> = (0..hex.len()).step_by(2).map(byte).collect();
        let fields = decoder.decode(&block, usize::MAX)?;
        let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
        let lines =
            fields.iter().map(|field| format!("{}: {}", text(&field.name), text(&field.value)));
        Ok(lines.collect::<Vec<_>>().join(", "))
    }

    /// RFC 7541, appendix C.3 and C.4.
    #[test]
    fn requests_share_a_table() {
        let plain = [
            "8286 8441 0f77 7777 2e65 7861 6d70 6c65 2e63 6f6d",
            "8286 84be 5808 6e6f 2d63 6163 6865",
            "8287 85bf 400a 6375 7374 6f6d 2d6b 6579 0c63 7573 746f 6d2d 7661 6c75 65",
        ];
        let huffman = [
            "8286 8441 8cf1 e3c2 e5f2 3a6b a0ab 90f4 ff",
            "8286 84be 5886 a8eb 1064 9cbf",
            "8287 85bf 4088 25a8 49e9 5ba9 7d7f 8925 a849 e95b b8e8 b4bf",
        ];
        for blocks in [plain, huffman] {
            let mut decoder = Decoder::default();
            let expected = [
                ":method: GET, :scheme: http, :path: /, :authority: www.example.com",
                ":method: GET, :scheme: http, :path: /, :authority: www.example.com, cache-control: no-cache",
                ":method: GET, :scheme: https, :path: /index.html, :authority: www.example.com, custom-key: custom-value",
            ];
            for (block, expected) in blocks.iter().zip(expected) {
                assert_eq!(decoded(&mut decoder, block).as_deref(), Ok(expected));
            }
            assert_eq!((decoder.table.len(), decoder.size, decoder.changes()), (3, 164, 3));
        }
    }

    #[test]
    fn the_table_is_as_large_as_the_client_says() {
        let mut decoder = Decoder::default();
        decoded(&mut decoder, "4001 6101 31 4001 6201 32").unwrap();
        assert_eq!(decoded(&mut decoder, "be bf").as_deref(), Ok("b: 2, a: 1"));
        // 34 bytes each: one fits into 40.
        assert_eq!(decoded(&mut decoder, "3f09 be").as_deref(), Ok("b: 2"));
        assert_eq!(decoded(&mut decoder, "bf"), Err(Malformed));
        // A field that never fits, and a table without room.
        let long = format!("4001 6314 {}", "33".repeat(20));
        assert!(decoded(&mut decoder, &long).is_ok() && decoder.table.is_empty());
        decoded(&mut decoder, "20 4001 6101 31").unwrap();
        assert_eq!((decoder.table.len(), decoder.size), (0, 0));
        // 4096 at most, and only at the beginning.
        assert!(decoded(&mut decoder, "3fe1 1f").is_ok());
        assert_eq!(decoded(&mut decoder, "3fe2 1f"), Err(Malformed));
        assert_eq!(decoded(&mut decoder, "82 20"), Err(Malformed));
    }

    #[test]
    fn what_is_no_block_is_refused() {
        for block in
            ["80", "be", "40", "4001", "4005 6162", "ffff ffff ffff 01", "4081 0001 61", "00"]
        {
            assert_eq!(decoded(&mut Decoder::default(), block), Err(Malformed), "{block}");
        }
    }

    #[test]
    fn long_lists_end_early_and_written_fields_read_back() {
        let (mut block, mut decoder) = (Vec::new(), Decoder::default());
        let long = "v".repeat(400);
        for value in ["", "short", &long, &long[..127], &long[..126]] {
            write(b"name", value.as_bytes(), &mut block);
        }
        let fields = decoder.decode(&block, usize::MAX).unwrap();
        assert_eq!(
            fields.iter().map(|field| field.value.len()).collect::<Vec<_>>(),
            [0, 5, 400, 127, 126]
        );
        assert_eq!((decoder.decode(&block, 100).unwrap().len(), decoder.changes()), (3, 0));
    }

    #[test]
    fn values_that_no_table_holds_stay_in_their_code() {
        // `0` is 5 zero bits, so these are 24,576 of them.
        let coded = Field { name: "a".into(), value: vec![0; CODED_MAX].into(), is_coded: true };
        let long = Field { value: vec![0; CODED_MAX + 5].into(), ..coded.clone() };
        let (mut block, mut decoder) = (Vec::new(), Decoder::default());
        decoded(&mut decoder, "4001 6101 31").unwrap();
        // It is to be kept in the table, and empties it.
        long.write(&mut block);
        block[0] = 0x40;
        coded.write(&mut block);
        let fields = decoder.decode(&block, usize::MAX).unwrap();
        assert_eq!(fields[0], long);
        assert_eq!((fields[1].is_coded, &*fields[1].value), (false, &[b'0'; 24_576][..]));
        assert!(decoder.table.is_empty() && long.size() > TABLE_MAX);
    }
}
