use proptest::prelude::*;

use super::*;

/// Invalid values that etcd's clients send.
const INVALID: [&str; 4] = [
    "http://127.0.0.1:2379",
    "#initially=[http://127.0.0.1:1]",
    "#initially=[https://etcd-0.example.com:2379;https://etcd-1.example.com:2379]",
    "unix:///run/etcd/client.sock",
];
const VALID: [&str; 5] =
    ["localhost", "127.0.0.1:2379", "[::1]:2379", "user@etcd-0.example.com:2379", "unix"];

fn huffman(text: &str) -> Vec<u8> {
    let mut bits = String::new();
    for wanted in text.bytes() {
        let (mut code, mut length) = (0, 0);
        for (width, symbols) in CODES {
            code <<= width - length;
            length = width;
            match symbols.iter().position(|&symbol| symbol == wanted) {
                Some(nth) => {
                    bits += &format!("{:0width$b}", code + nth, width = width as usize);
                    break;
                }
                None => code += symbols.len(),
            }
        }
    }
    while !bits.len().is_multiple_of(8) {
        bits.push('1');
    }
    let byte = |nth: usize| u8::from_str_radix(&bits[8 * nth..8 * nth + 8], 2);
    (0..bits.len() / 8).map(|nth| byte(nth).expect("binary digits")).collect()
}

fn integer(tag: u8, bits: u32, value: usize) -> Vec<u8> {
    let prefix_max = (1 << bits) - 1;
    if value < prefix_max {
        return vec![tag | value as u8];
    }
    let (mut bytes, mut rest) = (vec![tag | prefix_max as u8], value - prefix_max);
    while rest >= 0x80 {
        bytes.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    bytes.push(rest as u8);
    bytes
}

fn text(text: &str, huffman: bool) -> Vec<u8> {
    let (tag, bytes) =
        if huffman { (0x80, self::huffman(text)) } else { (0, text.as_bytes().to_vec()) };
    let mut whole = integer(tag, 7, bytes.len());
    whole.extend(bytes);
    whole
}

/// A request's header block, with an `:authority` that enters the dynamic table.
pub fn block(authority: &str, huffman: bool) -> Vec<u8> {
    let mut block = vec![0x83, 0x86];
    block.extend([&[0x44][..], &text("/etcdserverpb.KV/Range", huffman)].concat());
    block.extend([&[0x41][..], &text(authority, huffman)].concat());
    block.extend([&[0x40][..], &text("te", huffman), &text("trailers", huffman)].concat());
    block
}

fn rewritten(flags: u8, payload: &[u8]) -> Vec<u8> {
    let mut rewritten = payload.to_vec();
    rewrite(flags, &mut rewritten);
    rewritten
}

/// Returns the decoded `:authority` of a payload, and its byte range.
fn authority(flags: u8, payload: &[u8]) -> (Vec<u8>, Range<usize>) {
    let Text { huffman, range } = find(flags, payload).expect("an authority").value;
    let bytes = &payload[range.clone()];
    (if huffman { decode(bytes).expect("well formed") } else { bytes.to_vec() }, range)
}

/// Asserts that only the value changed, into a valid authority of the same encoded and decoded
/// length.
fn assert_rewritten(flags: u8, payload: &[u8]) {
    let rewritten = rewritten(flags, payload);
    let ((old, old_range), (new, range)) =
        (authority(flags, payload), authority(flags, &rewritten));
    assert_eq!(old_range, range);
    assert_eq!(old.len(), new.len());
    assert!(Authority::try_from(&old[..]).is_err(), "{old:?}");
    assert!(Authority::try_from(&new[..]).is_ok(), "{new:?}");
    assert_eq!(payload[..range.start], rewritten[..range.start]);
    assert_eq!(payload[range.end..], rewritten[range.end..]);
}

#[test]
fn rfc_examples_decode() {
    let example = [0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff];
    assert_eq!(decode(&example).as_deref(), Some(&b"www.example.com"[..]));
    assert_eq!(huffman("www.example.com"), example);
    assert_eq!(huffman(":authority"), NAME_HUFFMAN);
    assert_eq!(decode(b"").as_deref(), Some(&b""[..]));
    for malformed in [&[0xff][..], &[0x07, 0xff], &[0x06], &[0xff, 0xff, 0xff, 0xff], &[0xfe]] {
        assert_eq!(decode(malformed), None, "{malformed:x?}");
    }
}

/// Every character that is valid in an authority needs a code, or it would be treated as malformed.
#[test]
fn all_symbols_of_authorities_have_codes() {
    for symbol in 0..=u8::MAX {
        let has_code = CODES.iter().any(|(_, symbols)| symbols.contains(&symbol));
        let printable = (b' '..=b'~').contains(&symbol) && symbol != b'\\';
        assert_eq!(has_code, printable || symbol == 0, "{symbol}");
        if Authority::try_from(&[b'a', symbol, b'@', b'b'][..]).is_ok() {
            assert!(has_code, "{symbol}");
        }
    }
}

#[test]
fn each_representation_is_read() {
    let names: [&[u8]; 4] = [&[0x41], &[0x01], &[0x11], &[0x40]];
    for (huffman, name) in [false, true].into_iter().flat_map(|h| names.map(|name| (h, name))) {
        for (value, is_valid) in
            INVALID.map(|value| (value, false)).into_iter().chain(VALID.map(|v| (v, true)))
        {
            // Size updates to 0 and to 4096, indexed fields of both tables, and other literals of
            // each kind. Their names come from both tables, and a long name is spelled out.
            let mut payload = vec![0x20, 0x3f, 0xe1, 0x1f, 0x83, 0xbe, 0xff, 0x80, 0x01];
            payload.extend([&[0x44][..], &text("/", huffman)].concat());
            payload.extend([&[0x0f, 0x70][..], &text("x", huffman)].concat());
            payload.extend([&[0x10][..], &text(&"n".repeat(300), huffman), &[0]].concat());
            payload.extend(name);
            if name == [0x40] {
                payload.extend(text(":authority", huffman));
            }
            payload.extend(text(value, huffman));
            payload.extend([0x40, 0x01, b'n', 0x01, b'v']);
            assert_eq!(authority(0, &payload).0, value.as_bytes());
            if is_valid {
                assert_eq!(rewritten(0, &payload), payload, "{value}");
            } else {
                assert_rewritten(0, &payload);
            }
        }
    }
}

#[test]
fn padding_and_priority_are_skipped() {
    for huffman in [false, true] {
        let block = block(INVALID[0], huffman);
        // Padding and priority contain bytes that look like an authority.
        let (padding, priority) = ([0x41, 0x01, b'/'], [0x41, 0x02, b'/', b'/', 0]);
        assert_rewritten(PRIORITY, &[&priority[..], &block].concat());
        assert_rewritten(PADDED, &[&[3][..], &block, &padding].concat());
        assert_rewritten(PADDED | PRIORITY | 5, &[&[3][..], &priority, &block, &padding].concat());
        for (flags, payload) in [
            (PADDED, &[][..]),
            (PADDED, &[1]),
            (PADDED, &[3, 0x41, 0x01, b'/']),
            (PRIORITY, &[0x41, 0x01, b'/']),
            (PADDED | PRIORITY, &[0, 0, 0, 0]),
        ] {
            assert_eq!(rewritten(flags, payload), payload);
        }
    }
}

#[test]
fn what_is_cut_off_or_too_long_is_left() {
    let mut whole = vec![0x83, 0x41];
    whole.extend(text(INVALID[1], true));
    for end in 0..whole.len() {
        assert_eq!(rewritten(0, &whole[..end]), whole[..end]);
    }
    assert_rewritten(0, &whole);
    for lead in [&[0x41, 0x7f][..], &[0x41, 0xff], &[0x7f], &[0x0f], &[0x1f], &[0x3f], &[0xff]] {
        for length in 0..12 {
            for last in [0x00, 0x01, 0x7f] {
                let mut payload = lead.to_vec();
                payload.extend(vec![0xff; length]);
                payload.push(last);
                assert_eq!(rewritten(0, &payload), payload);
            }
        }
    }
}

#[test]
fn an_empty_authority_is_removed_unless_that_would_break_the_block_or_the_table() {
    const VIA: u8 = FILLER_FIELD;
    assert_eq!(rewritten(END_HEADERS, &[0x83, 0x81, 0x84]), [0x83, 0x84, VIA]);
    assert_eq!(rewritten(END_HEADERS, &[0x01, 0x00, 0x84]), [0x84, VIA, VIA]);
    assert_eq!(rewritten(END_HEADERS | PADDED, &[1, 0x81, 0x84, 0]), [1, 0x84, VIA, 0]);
    assert_eq!(rewritten(0, &[0x81, 0x84]), [0x81, 0x84]);
    assert_eq!(rewritten(END_HEADERS, &[0x41, 0x00]), [0x41, 0x00]);
    assert_eq!(rewritten(END_HEADERS, &[0x41, 0x80]), [0x41, 0x80]);
}

#[test]
fn the_filler_fits_any_length() {
    for symbols in 1..200usize {
        for length in (5 * symbols).div_ceil(8)..=symbols {
            let mut value = vec![0; length];
            encode_filler(&mut value, symbols);
            let decoded = decode(&value).expect("well formed");
            assert_eq!(decoded.len(), symbols);
            assert!(Authority::try_from(&decoded[..]).is_ok());
        }
    }
    // The encoded text is longer than the plain text.
    let odd = [&[0x41][..], &text("##[[", true)].concat();
    assert_eq!(rewritten(0, &odd), odd);
}

/// After a rewrite, hyper's dynamic table still matches the client's, and hyper decodes the Huffman
/// codes as this module does.
#[test]
fn hyper_stays_in_step() {
    let printable: String = (b' '..=b'~').filter(|&b| b != b'\\').map(char::from).collect();
    let printable = printable.trim_start();
    let frame = |stream: u8, payload: &[u8]| {
        let mut frame = (payload.len() as u32).to_be_bytes()[1..].to_vec();
        frame.extend([1, 5, 0, 0, 0, stream]);
        frame.extend(rewritten(5, payload));
        frame
    };
    for (huffman, invalid) in [false, true].into_iter().flat_map(|h| INVALID.map(|i| (h, i))) {
        let mut first = block(invalid, huffman);
        first.extend([&[0x40, 0x01, b'p'][..], &text(printable, huffman)].concat());
        // Size the table to hold exactly these four entries, each 32 bytes plus its text. The
        // second request refers to all of them, including the oldest, `:path`.
        let texts = ":path/etcdserverpb.KV/Range:authorityteptrailers".len()
            + invalid.len()
            + printable.len();
        first.splice(0..0, integer(0x20, 5, 4 * 32 + texts));
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
        bytes.extend(frame(1, &first));
        bytes.extend(frame(3, &[0x83, 0x86, 0xc1, 0xc0, 0xbf, 0xbe]));
        let work = async {
            let (mut client, server) = tokio::io::duplex(1 << 16);
            tokio::io::AsyncWriteExt::write_all(&mut client, &bytes).await.expect("room");
            let mut connection = h2::server::handshake(server).await.expect("it is HTTP/2");
            for _ in 0..2 {
                let (request, _respond) =
                    connection.accept().await.expect("a request").expect("a good one");
                let authority = request.uri().authority().expect("an authority").as_str();
                assert_eq!(authority.len(), invalid.len());
                assert_eq!(request.uri().path(), "/etcdserverpb.KV/Range");
                assert_eq!(request.headers()["te"], "trailers");
                assert_eq!(request.headers()["p"], printable);
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let bounded = async {
            tokio::time::timeout(launcher::TIMEOUT, work).await.expect("requests in time");
        };
        runtime.expect("a runtime starts").block_on(bounded);
    }
}

proptest! {
    /// Arbitrary input causes no panic, and only the authority changes.
    #[test]
    fn any_bytes_are_borne(
        flags in any::<u8>(),
        lead in prop::collection::vec(any::<u8>(), 0..12),
        name in prop::sample::select(vec![0x41u8, 0x01, 0x11, 0x40, 0x83]),
        rest in prop::collection::vec(any::<u8>(), 0..60),
    ) {
        let payload = [&lead[..], &[name], &rest].concat();
        let rewritten = rewritten(flags, &payload);
        prop_assert_eq!(rewritten.len(), payload.len());
        if rewritten != payload {
            let Field { start, value: Text { range, .. }, block_end, .. } =
                find(flags, &payload).expect("an authority");
            if range.is_empty() {
                let filler = vec![FILLER_FIELD; range.end - start];
                let (others, padding) = (&payload[range.end..block_end], &payload[block_end..]);
                prop_assert_eq!(rewritten, [&payload[..start], others, &filler, padding].concat());
                return Ok(());
            }
            prop_assert_eq!(&rewritten[..range.start], &payload[..range.start]);
            prop_assert_eq!(&rewritten[range.end..], &payload[range.end..]);
            assert_rewritten(flags, &payload);
        }
    }

    #[test]
    fn any_text_is_rewritten_if_it_must(value in "[ -\\[\\]-~]{1,80}", huffman in any::<bool>()) {
        let payload = block(&value, huffman);
        prop_assert_eq!(&authority(0, &payload).0[..], value.as_bytes());
        let is_long = huffman && self::huffman(&value).len() > value.len();
        if Authority::try_from(value.as_str()).is_ok() || is_long {
            prop_assert_eq!(rewritten(0, &payload), payload);
        } else {
            assert_rewritten(0, &payload);
        }
    }
}
