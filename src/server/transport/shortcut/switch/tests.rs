use prost::Message as _;
use quorate_proto::etcdserverpb as pb;

use super::frames::{
    ACK, CONTINUATION, DATA, END_HEADERS, END_STREAM, GOAWAY, HEADERS, PING, RST_STREAM, SETTINGS,
    WINDOW_UPDATE,
};
use super::*;
use crate::core::command::{Command, Logged};
use crate::metrics::Metrics;
use crate::transport::budget::{Account, Budget};
use crate::transport::held::Part;

const PUT: &str = "/etcdserverpb.KV/Put";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

const LIMITS: Limits = Limits { message: 1000, headers: 1 << 20, calls: 100 };

/// A connection that has begun, and what its library has got since then.
struct Begun {
    switch: Switch,
    library: Vec<u8>,
    /// The account of the client.
    account: Arc<Account>,
}

/// A frame with its payload.
type Whole = (u8, u8, u32, Vec<u8>);

fn frames_of(bytes: &[u8]) -> Vec<Whole> {
    let (mut frames, mut rest) = (Vec::new(), bytes);
    while let Some(frame) = Frame::read(rest) {
        let end = frames::HEAD + frame.length;
        frames.push((frame.kind, frame.flags, frame.stream, rest[frames::HEAD..end].to_vec()));
        rest = &rest[end..];
    }
    assert!(rest.is_empty(), "half a frame");
    frames
}

fn block(path: &str) -> Vec<u8> {
    let mut block = Vec::new();
    for (name, value) in [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", "a:1"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
        ("user-agent", "test"),
        ("hasleader", "true"),
    ] {
        hpack::write(name.as_bytes(), value.as_bytes(), &mut block);
    }
    block
}

fn framed(message: &[u8]) -> Vec<u8> {
    [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat()
}

fn head(stream: u32, path: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    frames::write_headers(false, stream, &block(path), &mut bytes);
    bytes
}

fn data(stream: u32, message: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    frames::write(DATA, END_STREAM, stream, &framed(message), &mut bytes);
    bytes
}

/// A message in as many frames as it takes.
fn long_data(stream: u32, message: &[u8]) -> Vec<u8> {
    let (mut bytes, framed) = (Vec::new(), framed(message));
    let mut parts = framed.chunks(frames::PAYLOAD_MAX).peekable();
    while let Some(part) = parts.next() {
        let flags = if parts.peek().is_none() { END_STREAM } else { 0 };
        frames::write(DATA, flags, stream, part, &mut bytes);
    }
    bytes
}

fn window(stream: u32, more: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    frames::write_window(stream, more, &mut bytes);
    bytes
}

impl Begun {
    /// A connection whose client has said nothing.
    fn silent() -> Self {
        let account = Budget::new(1 << 30, 1 << 20, &Metrics::new()).open(None, 1 << 20);
        Begun { switch: Switch::new(LIMITS), library: Vec::new(), account }
    }

    fn new() -> Self {
        let mut begun = Begun::silent();
        begun.come(PREFACE);
        assert_eq!(std::mem::take(&mut begun.library), PREFACE);
        begun
    }

    fn come(&mut self, bytes: &[u8]) {
        self.switch.read(bytes, &mut self.library);
    }

    /// The frames that the library has got since the last look.
    fn passed(&mut self) -> Vec<Whole> {
        frames_of(&std::mem::take(&mut self.library))
    }

    /// The frames for the client since the last look.
    fn sent(&mut self) -> Vec<Whole> {
        self.switch.send();
        frames_of(&std::mem::take(&mut self.switch.out))
    }

    fn calls(&mut self) -> Vec<(u32, Bytes)> {
        std::mem::take(&mut self.switch.calls)
            .into_iter()
            .map(|call| (call.stream, call.message.slice(PREFIX..)))
            .collect()
    }

    /// What the library writes.
    fn write(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let mut bytes = Vec::new();
        frames::write(kind, flags, stream, payload, &mut bytes);
        // In parts.
        for part in bytes.chunks(11) {
            self.switch.write(part);
        }
    }

    fn answer(&mut self, stream: u32, message: &[u8]) {
        let part = Part::new(Bytes::copy_from_slice(message), &self.account);
        let call = self.account.call().expect("there is room");
        self.switch.answer(stream, Ok(Message { part, call }));
    }
}

#[test]
fn a_frequent_call_is_answered_here() {
    let mut begun = Begun::new();
    // The second call ends in a frame of its own.
    let mut second = head(3, PUT);
    frames::write(DATA, 0, 3, &framed(b"two"), &mut second);
    frames::write(DATA, END_STREAM, 3, &[], &mut second);
    begun.come(&[head(1, PUT), data(1, b"one"), second].concat());
    assert_eq!(begun.passed(), []);
    let calls = std::mem::take(&mut begun.switch.calls);
    assert_eq!(calls[0].head.method, Method::Put);
    assert_eq!(calls[0].head.metadata.len(), 1, "the others say nothing about the call");
    assert_eq!(calls[0].head.metadata.get("hasleader").unwrap(), "true");
    assert!(Arc::ptr_eq(&calls[0].head, &calls[1].head), "the same block is read once");
    assert_eq!(
        (&calls[0].message[..], &calls[1].message[..]),
        (&framed(b"one")[..], &framed(b"two")[..])
    );
    begun.answer(3, b"answer");
    let headers = HeaderMap::from_iter([(
        HeaderName::from_static("grpc-status"),
        HeaderValue::from_static("5"),
    )]);
    begun.switch.answer(1, Err(headers));
    let sent = begun.sent();
    let kinds: Vec<_> =
        sent.iter().map(|(kind, flags, stream, _)| (*kind, *flags, *stream)).collect();
    let ends = END_HEADERS | END_STREAM;
    assert_eq!(
        kinds,
        [(HEADERS, END_HEADERS, 3), (DATA, 0, 3), (HEADERS, ends, 3), (HEADERS, ends, 1)]
    );
    assert_eq!(sent[1].3, b"answer");
    for (at, expected) in [
        (0, ":status 200, content-type application/grpc"),
        (2, "grpc-status 0"),
        (3, ":status 200, grpc-status 5"),
    ] {
        let fields = Decoder::default().decode(&sent[at].3, usize::MAX).unwrap();
        let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
        let fields: Vec<_> = fields
            .iter()
            .map(|field| format!("{} {}", text(&field.name), text(&field.value)))
            .collect();
        assert_eq!(fields.join(", "), expected);
    }
    assert!(!begun.switch.is_busy());
}

/// A client that has not ended its side may go on, and mostly does so only after the answer.
#[test]
fn a_stream_is_answered_here_if_it_has_a_single_request() {
    let mut begun = Begun::new();
    begun.come(&[head(1, KEEP_ALIVE), data(1, b"only")].concat());
    assert_eq!((begun.calls(), begun.passed()), (vec![(1, "only".into())], vec![]));
    let mut first = Vec::new();
    frames::write(DATA, 0, 3, &framed(b"first"), &mut first);
    let two = [framed(b"one"), framed(b"two")].concat();
    let mut both = Vec::new();
    frames::write(DATA, END_STREAM, 5, &two, &mut both);
    begun.come(&[head(3, KEEP_ALIVE), first, head(5, KEEP_ALIVE), both].concat());
    let passed = begun.passed();
    let kinds: Vec<_> =
        passed.iter().map(|(kind, flags, stream, _)| (*kind, *flags, *stream)).collect();
    let expected =
        [(HEADERS, END_HEADERS, 3), (DATA, 0, 3), (HEADERS, END_HEADERS, 5), (DATA, END_STREAM, 5)];
    assert_eq!((&kinds[..], begun.calls()), (&expected[..], vec![]));
}

#[test]
fn pings_are_answered_when_the_library_has_left() {
    let (mut begun, mut pings) = (Begun::new(), Vec::new());
    frames::write(PING, 0, 0, b"question", &mut pings);
    frames::write(PING, ACK, 0, b"answered", &mut pings);
    begun.come(&pings);
    assert_eq!((begun.passed().len(), begun.sent()), (2, vec![]));
    begun.switch.is_left = true;
    begun.come(&pings);
    assert_eq!(begun.sent(), [(PING, ACK, 0, b"question".to_vec())]);
}

#[test]
fn it_does_not_matter_how_the_bytes_come() {
    let mut settings = Vec::new();
    frames::write(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 9], &mut settings);
    let bytes = [
        &PREFACE[..],
        &settings,
        &head(1, PUT),
        &data(1, b"one"),
        &head(3, WATCH),
        &data(3, &[7; 2000]),
        &head(5, PUT),
        &head(7, PUT),
        &data(7, b"three"),
        &data(5, b"two"),
    ]
    .concat();
    let outcome = |size: usize| {
        let mut begun = Begun::silent();
        for part in bytes.chunks(size) {
            begun.come(part);
        }
        (begun.calls(), begun.library, begun.switch.stream_window)
    };
    let (calls, library, window) = outcome(bytes.len());
    let expected = [(1, "one"), (7, "three"), (5, "two")];
    assert_eq!(calls, expected.map(|(stream, message)| (stream, message.into())));
    assert_eq!(window, 9);
    let passed = frames_of(&library[PREFACE.len()..]);
    let passed: Vec<_> = passed.iter().map(|(kind, _, stream, _)| (*kind, *stream)).collect();
    assert_eq!(passed, [(SETTINGS, 0), (HEADERS, 3), (DATA, 3)]);
    for size in [1, 2, 3, 7, 20, 100, 1000] {
        assert!(outcome(size) == outcome(bytes.len()), "in parts of {size}");
    }
}

#[test]
fn a_long_message_is_gathered_from_its_frames() {
    let message: Vec<u8> = (0..65_600_u32).map(|at| at as u8).collect();
    let bytes = [head(1, PUT), head(3, PUT), long_data(3, &message), long_data(1, &message)];
    let bytes = bytes.concat();
    for size in [1, 1000, 20_000, bytes.len()] {
        let mut begun = Begun::new();
        begun.switch.limits.message = message.len();
        for part in bytes.chunks(size) {
            begun.come(part);
        }
        let expected = [3, 1].map(|stream| (stream, Bytes::from(message.clone())));
        assert!(begun.calls() == expected, "in parts of {size}");
        assert_eq!(begun.passed(), []);
        // The client may send as much again.
        let given = begun.sent().into_iter();
        let given = given.map(|frame| u32::from_be_bytes(frame.3.try_into().unwrap()) as usize);
        assert_eq!(given.sum::<usize>(), 2 * (PREFIX + message.len()));
    }
}

#[test]
fn a_long_put_becomes_its_log_entry_where_it_has_come() {
    let value = vec![7; 40_000].into();
    let put = pb::PutRequest { key: "key".into(), value, ..Default::default() };
    let mut begun = Begun::new();
    begun.switch.limits.message = put.encoded_len();
    begun.come(&[head(1, PUT), long_data(1, &put.encode_to_vec())].concat());
    let message = begun.switch.calls.remove(0).message;
    let request = pb::PutRequest::decode(message.slice(PREFIX..)).unwrap();
    let value = request.value.as_ptr().addr();
    let entry = Logged::new(u64::MAX, Command::Put(request)).encode_in(message);
    assert!(entry == Logged::new(u64::MAX, Command::Put(put)).encode());
    let place = entry.as_ptr().addr();
    assert!((place..place + entry.len()).contains(&value), "the value was copied");
}

#[test]
fn a_message_that_has_come_in_part_may_become_the_librarys() {
    let message = vec![7; 40_000];
    let bytes = [head(1, PUT), long_data(1, &message)].concat();
    let goaway = [&STREAM_MAX.to_be_bytes()[..], &NO_ERROR].concat();
    let first = head(1, PUT).len() + frames::HEAD + frames::PAYLOAD_MAX;
    // After a frame, in the middle of a frame, and in the middle of the last frame.
    for at in [first, first + 100, bytes.len() - 100] {
        let mut begun = Begun::new();
        begun.switch.limits.message = message.len();
        begun.come(&bytes[..at]);
        assert_eq!(begun.passed(), []);
        assert_eq!(begun.switch.may_hand_over(), at == first);
        assert!(begun.switch.waiting() > message.len(), "the client is charged for the message");
        begun.write(GOAWAY, 0, 0, &goaway);
        begun.come(&bytes[at..]);
        let passed = begun.passed();
        assert_eq!((passed[0].0, begun.calls()), (HEADERS, vec![]));
        let data: Vec<u8> = passed[1..].iter().flat_map(|frame| frame.3.clone()).collect();
        assert!(data == framed(&message));
        let flags: Vec<_> = passed[1..].iter().map(|frame| frame.1).collect();
        assert_eq!(flags.iter().position(|flags| *flags == END_STREAM), Some(flags.len() - 1));
    }
    // So does a message that takes too much memory, at once.
    let mut begun = Begun::new();
    begun.switch.limits.message = GATHERED_MAX;
    begun.come(&[head(1, PUT), long_data(1, &vec![7; GATHERED_MAX])].concat());
    assert!(begun.passed().len() > 2 && begun.calls().is_empty());
}

#[test]
fn ten_long_messages_may_come_at_a_time() {
    // Puts with a key of 16 bytes and a value of 64 KiB.
    let message = vec![7; 65_558];
    let mut begun = Begun::new();
    begun.switch.limits.message = message.len();
    let streams = (0..10).map(|n| 2 * n + 1);
    begun.come(&streams.clone().flat_map(|stream| head(stream, PUT)).collect::<Vec<_>>());
    let messages: Vec<_> = streams.map(|stream| long_data(stream, &message)).collect();
    // Their frames take turns.
    let frame = frames::HEAD + frames::PAYLOAD_MAX;
    for at in (0..messages[0].len()).step_by(frame) {
        begun.switch.look();
        for message in &messages {
            begun.come(&message[at..message.len().min(at + frame)]);
        }
        begun.switch.hand_over_late(&mut begun.library);
    }
    assert_eq!((begun.passed(), begun.calls().len()), (vec![], 10));
}

#[test]
fn a_call_whose_message_stops_or_takes_long_becomes_the_librarys() {
    let message = vec![7; 65_600];
    let [one, two] = [1, 3].map(|stream| long_data(stream, &message));
    let frame = frames::HEAD + frames::PAYLOAD_MAX;
    let mut begun = Begun::new();
    begun.switch.limits.message = message.len();
    let late = |begun: &mut Begun| {
        begun.switch.hand_over_late(&mut begun.library);
        begun.passed().iter().map(|frame| frame.2).collect::<Vec<_>>()
    };
    begun.come(&[&head(1, PUT)[..], &one[..frame], &head(3, PUT), &two[..frame]].concat());
    assert!(late(&mut begun).is_empty(), "nobody has looked");
    begun.switch.look();
    begun.come(&[&two[frame..2 * frame], &head(5, PUT)].concat());
    assert_eq!(late(&mut begun), [1, 1]);
    begun.come(&data(5, b"new"));
    assert_eq!(begun.calls(), [(5, "new".into())]);
    for _ in 1..LOOKS_MAX {
        begun.switch.look();
    }
    begun.come(&two[2 * frame..3 * frame]);
    assert_eq!(late(&mut begun), [3; 4]);
}

#[test]
fn a_client_may_give_up_in_the_middle_of_a_message_or_make_room() {
    let message = vec![7; 40_000];
    let (head, data) = (head(1, PUT), long_data(1, &message));
    let (first, rest) = data.split_at(frames::HEAD + frames::PAYLOAD_MAX);
    let (second, last) = rest.split_at(first.len());
    let mut reset = Vec::new();
    frames::write(RST_STREAM, 0, 1, &[0, 0, 0, 8], &mut reset);
    let mut begun = Begun::new();
    begun.switch.limits.message = message.len();
    begun.come(&[&head[..], first, second, &reset].concat());
    let given = 2 * frames::PAYLOAD_MAX as u32;
    assert_eq!(begun.sent(), [(WINDOW_UPDATE, 0, 0, given.to_be_bytes().to_vec())]);
    assert_eq!((begun.passed(), begun.switch.waiting()), (vec![], 0));
    // The library keeps the window of a stream whose message is not whole.
    let mut begun = Begun::new();
    begun.switch.limits.message = message.len();
    begun.come(&[&head[..], first, &window(1, 5), second, last].concat());
    let passed = begun.passed();
    let kinds: Vec<_> = passed.iter().map(|frame| frame.0).collect();
    assert_eq!(kinds, [HEADERS, DATA, WINDOW_UPDATE, DATA, DATA]);
    let data = passed.iter().filter(|frame| frame.0 == DATA).flat_map(|frame| frame.3.clone());
    assert!(data.eq(framed(&message)) && begun.calls().is_empty());
}

#[test]
fn the_library_gets_streams_in_their_order() {
    let mut begun = Begun::new();
    begun.come(&[head(1, PUT), head(3, PUT), head(5, WATCH), data(3, b"late")].concat());
    let passed = begun.passed();
    let kinds: Vec<_> =
        passed.iter().map(|(kind, flags, stream, _)| (*kind, *flags, *stream)).collect();
    let heads = [1, 3, 5].map(|stream| (HEADERS, END_HEADERS, stream));
    assert_eq!(kinds, [&heads[..], &[(DATA, END_STREAM, 3)]].concat());
    assert_eq!(passed[0].3, block(PUT));
    // A message in parts, one that is too long, and a call without any message.
    let mut part = Vec::new();
    frames::write(DATA, 0, 7, &framed(b"message")[..9], &mut part);
    begun.come(&[head(7, PUT), part, data(7, b""), head(9, PUT), data(9, &[7; 1001])].concat());
    let mut trailers = head(11, PUT);
    frames::write_headers(true, 11, &[], &mut trailers);
    begun.come(&trailers);
    let streams: Vec<_> =
        begun.passed().iter().map(|(kind, _, stream, _)| (*kind, *stream)).collect();
    let expected = [(1, 7), (0, 7), (0, 7), (1, 9), (0, 9), (1, 11), (1, 11)];
    assert_eq!((streams, begun.calls()), (expected.to_vec(), vec![]));
    // Fields that take too much memory to wait here.
    let mut long = block(PUT);
    hpack::write(b"x", &[b'x'; HEAD_MAX], &mut long);
    let mut bytes = Vec::new();
    frames::write_headers(false, 13, &long, &mut bytes);
    begun.come(&bytes);
    assert_eq!(begun.passed()[0].3, long);
    // Many that say nothing.
    let silent: Vec<u8> = (0..300).flat_map(|n| head(15 + 2 * n, PUT)).collect();
    begun.come(&silent);
    assert_eq!((begun.passed().len(), begun.switch.held.len()), (300 - HELD_MAX, HELD_MAX));
    assert_eq!(begun.switch.waiting(), HELD_MAX * HEAD_MAX);
    // The others follow when they have waited long enough, but not into the middle of a frame.
    let mut ping = Vec::new();
    frames::write(PING, 0, 0, &[0; 8], &mut ping);
    begun.come(&ping[..5]);
    assert_eq!(begun.switch.waiting(), HELD_MAX * HEAD_MAX + 5);
    begun.come(&ping[5..10]);
    assert!(!begun.switch.may_hand_over());
    begun.come(&ping[10..]);
    assert!(begun.switch.may_hand_over());
    begun.switch.hand_over(u32::MAX, &mut begun.library);
    assert_eq!((begun.passed().len(), begun.switch.held.len()), (1 + HELD_MAX, 0));
}

/// Otherwise the library would refuse the end of a stream that it does not know, and the client would take that for the
/// answer.
#[test]
fn a_stream_that_ends_late_is_not_answered_in_part() {
    let mut begun = Begun::new();
    let (mut message, mut end) = (Vec::new(), Vec::new());
    frames::write(DATA, 0, 1, &framed(b"one"), &mut message);
    frames::write(DATA, END_STREAM, 1, &[], &mut end);
    begun.come(&[head(1, PUT), message, head(3, WATCH), end].concat());
    let passed = begun.passed();
    let kinds: Vec<_> =
        passed.iter().map(|(kind, flags, stream, _)| (*kind, *flags, *stream)).collect();
    let expected =
        [(HEADERS, END_HEADERS, 1), (DATA, 0, 1), (HEADERS, END_HEADERS, 3), (DATA, END_STREAM, 1)];
    assert_eq!((&kinds[..], begun.calls()), (&expected[..], vec![]));
    assert_eq!(passed[1].3, framed(b"one"));
}

/// The library ends a connection on which thousands of short frames wait.
#[test]
fn short_messages_of_a_stream_reach_the_library_together() {
    let mut begun = Begun::new();
    let keep_alive = framed(&[7; 10]);
    let mut bytes = [head(1, WATCH), head(3, WATCH)].concat();
    for _ in 0..3000 {
        frames::write(DATA, 0, 1, &keep_alive, &mut bytes);
    }
    begun.come(&bytes);
    let passed = begun.passed();
    let lengths: Vec<_> = passed[2..].iter().map(|frame| frame.3.len()).collect();
    assert_eq!(lengths, [16_380, 16_380, 12_240]);
    let messages: Vec<u8> = passed[2..].iter().flat_map(|frame| frame.3.clone()).collect();
    assert!(messages == keep_alive.repeat(3000));
    // Only whole frames without padding that follow each other, up to the end of their stream. Empty ones do not count.
    let mut bytes = Vec::new();
    for (flags, stream, payload) in [
        (0, 3, ""),
        (0, 1, "a"),
        (0, 3, ""),
        (0, 1, "b"),
        (0, 3, "c"),
        (8, 3, "\0d"),
        (0, 3, "e"),
        (END_STREAM, 3, "f"),
        (0, 3, "g"),
        (0, 1, "h"),
    ] {
        frames::write(DATA, flags, stream, payload.as_bytes(), &mut bytes);
    }
    frames::write(PING, 0, 0, &[0; 8], &mut bytes);
    frames::write(DATA, END_STREAM, 1, b"i", &mut bytes);
    begun.come(&bytes);
    let passed = begun.passed();
    let data: Vec<_> = passed
        .iter()
        .filter(|frame| frame.0 == DATA)
        .map(|(_, flags, stream, payload)| (*flags, *stream, &payload[..]))
        .collect();
    let expected: [(u8, u32, &[u8]); 7] = [
        (0, 1, b"ab"),
        (0, 3, b"c"),
        (8, 3, b"\0d"),
        (END_STREAM, 3, b"ef"),
        (0, 3, b"g"),
        (0, 1, b"h"),
        (END_STREAM, 1, b"i"),
    ];
    assert_eq!((data, passed.len()), (expected.to_vec(), 8));
}

#[test]
fn both_sides_know_the_same_fields() {
    let mut begun = Begun::new();
    // `x: 1` goes into the table with a call that the library does not see.
    let indexed = [&block(PUT)[..], &[0x40, 1, b'x', 1, b'1']].concat();
    let mut bytes = Vec::new();
    frames::write_headers(false, 1, &indexed, &mut bytes);
    begun.come(&[bytes, data(1, b"")].concat());
    assert_eq!(begun.calls().len(), 1);
    let mut bytes = Vec::new();
    frames::write_headers(false, 3, &[&block(WATCH)[..], &[0xbe]].concat(), &mut bytes);
    begun.come(&bytes);
    let mut expected = block(WATCH);
    hpack::write(b"x", b"1", &mut expected);
    assert_eq!(begun.passed(), [(HEADERS, END_HEADERS, 3, expected)]);
    // In parts, with an empty part.
    let (first, rest) = indexed.split_at(20);
    let mut bytes = Vec::new();
    frames::write(HEADERS, 0, 5, first, &mut bytes);
    frames::write(CONTINUATION, 0, 5, &[], &mut bytes);
    frames::write(CONTINUATION, END_HEADERS, 5, rest, &mut bytes);
    begun.come(&[bytes, data(5, b"")].concat());
    assert_eq!((begun.passed().len(), begun.calls().len()), (0, 1));
    // No table makes sense of this, so the library has to end the connection.
    let mut bytes = Vec::new();
    frames::write_headers(false, 7, &[0xff, 0xff, 0], &mut bytes);
    begun.come(&bytes);
    assert_eq!(begun.passed()[0].3, NO_BLOCK);
    assert_eq!(begun.switch.stage, Stage::Over);
    // A long field that comes again and again.
    let mut begun = Begun::new();
    let long = [&[0x40, 1, b'x', 127, 0x81, 0x17][..], &[b'1'; 3072]].concat();
    for (copies, is_refused) in [(1, false), (5, true)] {
        let mut bytes = Vec::new();
        let copied = [&block(WATCH)[..], &long, &[0xbe].repeat(copies)].concat();
        frames::write_headers(false, copies as u32, &copied, &mut bytes);
        begun.come(&bytes);
        assert_eq!(begun.passed()[0].3 == NO_BLOCK, is_refused);
    }
    // Nothing may come in the middle of a block.
    let mut begun = Begun::new();
    let mut bytes = [head(1, PUT), data(1, b"")].concat();
    frames::write(HEADERS, 0, 3, &indexed, &mut bytes);
    frames::write(PING, 0, 0, &[0; 8], &mut bytes);
    begun.come(&bytes);
    assert_eq!(begun.passed()[0].3, NO_BLOCK);
    assert_eq!((begun.switch.is_busy(), &begun.switch.resets[..]), (false, &[1][..]));
}

#[test]
fn nobody_sends_more_than_the_client_takes() {
    let mut begun = Begun::new();
    begun.come(&[head(1, PUT), data(1, b"")].concat());
    assert_eq!(begun.calls().len(), 1);
    begun.answer(1, &[7; 70_000]);
    let bytes = |sent: &[Whole]| -> usize {
        sent.iter().filter(|frame| frame.0 == DATA).map(|frame| frame.3.len()).sum()
    };
    assert_eq!(bytes(&begun.sent()), 65_535);
    // The client is charged for the rest, and for no more than that.
    assert_eq!((bytes(&begun.sent()), begun.account.held()), (0, 70_000 - 65_535));
    // The library knows of no byte that was sent. So its message waits, and what comes after it, but no ping.
    let kinds = |sent: &[Whole]| -> Vec<_> {
        sent.iter().map(|frame| (frame.0, frame.1, frame.2, frame.3.len())).collect()
    };
    begun.write(DATA, END_STREAM, 3, &[8; 100]);
    begun.write(HEADERS, END_HEADERS, 5, &[STATUS_OK]);
    begun.write(PING, ACK, 0, &[0; 8]);
    assert_eq!(kinds(&begun.sent()), [(PING, ACK, 0, 8)]);
    assert_eq!(begun.switch.waiting(), WINDOW as usize + 2 * LATE_BYTES);
    // Both get a half of little room.
    begun.come(&[window(1, 10_000), window(0, 60)].concat());
    assert_eq!(kinds(&begun.sent()), [(DATA, 0, 3, 30), (DATA, 0, 1, 30)]);
    assert!(begun.switch.is_busy());
    begun.come(&window(0, 100_000));
    let sent = begun.sent();
    assert_eq!(kinds(&sent[..2]), [(DATA, END_STREAM, 3, 70), (HEADERS, END_HEADERS, 5, 1)]);
    assert_eq!(bytes(&sent), 70 + 70_000 - 65_565);
    assert_eq!((begun.switch.is_busy(), begun.account.held()), (false, 0));
    // The library may send as much again as has left, whatever the client says.
    begun.write(DATA, 0, 7, &[8; 16_384]);
    begun.write(DATA, 0, 7, &[8; 16_384]);
    assert_eq!(bytes(&begun.sent()), 32_768);
    assert_eq!(begun.passed(), []);
    assert!(begun.switch.repay(&mut begun.library));
    assert_eq!(begun.passed(), [(WINDOW_UPDATE, 0, 0, 32_868_u32.to_be_bytes().to_vec())]);
    // Not into the middle of a frame, but as soon as it ends.
    let mut long = head(3, WATCH);
    frames::write(DATA, 0, 3, &[7; 2000], &mut long);
    begun.come(&long[..long.len() - 1]);
    begun.write(DATA, 0, 7, &[8; 16_384]);
    begun.write(DATA, 0, 7, &[8; 16_384]);
    assert_eq!(bytes(&begun.sent()), 32_768);
    assert!(!begun.switch.repay(&mut begun.library));
    begun.come(&[&long[long.len() - 1..], &window(3, 1)].concat());
    let passed: Vec<_> = begun.passed().iter().map(|frame| (frame.0, frame.2)).collect();
    assert_eq!(passed, [(HEADERS, 3), (DATA, 3), (WINDOW_UPDATE, 0), (WINDOW_UPDATE, 3)]);
    // What the client sends to this side is given back by this side.
    let calls: Vec<u8> =
        (0..40).flat_map(|n| [head(5 + 2 * n, PUT), data(5 + 2 * n, &[7; 995])].concat()).collect();
    begun.come(&calls);
    assert_eq!(begun.calls().len(), 40);
    let given = begun.sent().into_iter().filter(|frame| frame.0 == WINDOW_UPDATE);
    let given: Vec<_> = given.map(|frame| (frame.2, frame.3)).collect();
    assert_eq!(given, [(0, 33_005_u32.to_be_bytes().to_vec())]);
    // More room than there may be.
    begun.come(&window(0, WINDOW_MAX as usize));
    assert_eq!(begun.passed().len(), 2);
}

#[test]
fn everything_arrives_when_there_is_room() {
    const LIBRARY: u32 = 1 << 30;
    let (mut begun, mut random) = (Begun::new(), fastrand::Rng::with_seed(7));
    // What the client takes, and what the library may send.
    let (mut room, mut credit, mut stream) = (65_535, 65_535, 1);
    let (mut written, mut come, mut answers) = (Vec::new(), Vec::new(), 0);
    for step in 0..6000 {
        match random.u8(..4) {
            0 if step < 5000 => {
                begun.come(&[head(stream, PUT), data(stream, b"")].concat());
                stream += 2;
                for (stream, _) in begun.calls() {
                    let answer = vec![7; random.usize(..40_000)];
                    answers += answer.len();
                    begun.answer(stream, &answer);
                }
            }
            1 if step < 5000 => {
                let length = random.usize(..16_384).min(credit);
                let part: Vec<u8> = (0..length).map(|at| (written.len() + at) as u8).collect();
                begun.write(DATA, 0, LIBRARY, &part);
                credit -= length;
                written.extend(part);
            }
            2 => {
                let more = random.usize(1..50_000);
                begun.come(&window(0, more));
                room += more;
            }
            _ => {
                for (_, _, stream, payload) in
                    begun.sent().into_iter().filter(|frame| frame.0 == DATA)
                {
                    assert!(payload.len() <= room);
                    room -= payload.len();
                    match stream {
                        LIBRARY => come.extend(payload),
                        _ => answers -= payload.len(),
                    }
                }
            }
        }
        begun.switch.repay(&mut begun.library);
        for (kind, _, stream, payload) in begun.passed() {
            if (kind, stream) == (WINDOW_UPDATE, 0) {
                credit += u32::from_be_bytes(payload.try_into().unwrap()) as usize;
            }
        }
    }
    assert!(come == written && answers == 0 && !begun.switch.is_busy());
    assert_eq!(credit + begun.switch.owed, 65_535);
}

#[test]
fn a_client_that_gives_up_gets_nothing() {
    let mut begun = Begun::new();
    begun.come(&[head(1, PUT), head(3, PUT), data(3, b""), head(5, PUT), data(5, b"")].concat());
    let mut resets = Vec::new();
    for stream in [1, 3] {
        frames::write(RST_STREAM, 0, stream, &[0, 0, 0, 8], &mut resets);
    }
    begun.come(&resets);
    assert_eq!(begun.switch.resets, [3]);
    begun.answer(3, b"late");
    assert_eq!((begun.sent(), begun.passed()), (vec![], vec![]));
    // Late frames of such streams do not reach the library, to which they have never begun.
    begun.come(&[window(3, 5), resets, window(5, 5)].concat());
    assert_eq!(begun.passed(), []);
    begun.switch.end();
    assert_eq!(begun.switch.resets, [3, 5]);
    assert!(!begun.switch.is_busy());
}

#[test]
fn the_end_names_the_last_call_that_was_served() {
    let mut begun = Begun::new();
    begun.come(&[head(1, PUT), data(1, b"")].concat());
    begun.come(&head(3, PUT));
    let goaway = |last: u32| [&last.to_be_bytes()[..], &[0; 4]].concat();
    begun.write(GOAWAY, 0, 0, &goaway(0x7fff_ffff));
    // From here on the library gets all calls. It ignores those that come after its last word.
    begun.come(&[head(5, PUT), data(5, b""), data(3, b"")].concat());
    let passed: Vec<_> =
        begun.passed().iter().map(|(kind, _, stream, _)| (*kind, *stream)).collect();
    assert_eq!(passed, [(HEADERS, 3), (HEADERS, 5), (DATA, 5), (DATA, 3)]);
    assert_eq!(begun.calls().len(), 1);
    begun.write(GOAWAY, 0, 0, &goaway(5));
    begun.write(GOAWAY, 0, 0, &goaway(0));
    let last: Vec<_> = begun.sent().iter().map(|frame| frame.3[..4].to_vec()).collect();
    assert_eq!(last, [0x7fff_ffff_u32, 5, 1].map(|last| last.to_be_bytes().to_vec()));
    // With another reason than that, the connection ends at once.
    assert!(begun.switch.is_busy());
    begun.write(GOAWAY, 0, 0, &[0, 0, 0, 0, 0, 0, 0, 1]);
    assert_eq!((begun.switch.is_busy(), &begun.switch.resets[..]), (false, &[1][..]));
    // The client may say it too, and send its message afterwards.
    let (mut begun, mut bytes) = (Begun::new(), head(1, PUT));
    frames::write(GOAWAY, 0, 0, &goaway(0), &mut bytes);
    begun.come(&bytes);
    let passed: Vec<_> =
        begun.passed().iter().map(|(kind, _, stream, _)| (*kind, *stream)).collect();
    assert_eq!(passed, [(HEADERS, 1), (GOAWAY, 0)]);
}

/// The library ends a connection without an announcement if the client does not answer its ping. Nobody waits for such a
/// client to make room for an answer.
#[test]
fn a_client_that_has_vanished_is_not_waited_for() {
    let goaway = |last: u32| [&last.to_be_bytes()[..], &[0; 4]].concat();
    let mut from_client = Vec::new();
    frames::write(GOAWAY, 0, 0, &goaway(0), &mut from_client);
    for (client_leaves, is_busy) in [(false, false), (true, true)] {
        let mut begun = Begun::new();
        begun.come(&[head(1, PUT), data(1, b"")].concat());
        if client_leaves {
            begun.come(&from_client);
            // The library gets all later calls.
            begun.come(&[head(3, PUT), data(3, b"")].concat());
        }
        assert_eq!(begun.calls().len(), 1);
        begun.write(GOAWAY, 0, 0, &goaway(0));
        assert_eq!(begun.switch.is_busy(), is_busy);
    }
}

#[test]
fn other_protocols_and_strict_clients_are_the_librarys() {
    let mut begun = Begun::silent();
    let request = b"PUT /v3/kv/put HTTP/1.1\r\n\r\n";
    begun.come(&request[..2]);
    begun.come(&request[2..]);
    assert_eq!(begun.library, request);
    // The client may have closed its side.
    begun.switch.end();
    begun.switch.write(b"HTTP/1.1 200 OK");
    assert_eq!(begun.switch.out, b"HTTP/1.1 200 OK");

    let mut begun = Begun::new();
    let mut settings = Vec::new();
    frames::write(SETTINGS, ACK, 0, &[], &mut settings);
    frames::write(SETTINGS, 0, 0, &[0, 1, 0, 0, 0, 0], &mut settings);
    begun.come(&[settings, head(1, PUT), data(1, b"")].concat());
    assert_eq!((begun.calls().len(), begun.passed().len()), (0, 4));
}
