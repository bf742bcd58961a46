use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::http2_frames::{Frame, PREFACE};

const RULES: Rules = Rules {
    handshake: Duration::from_millis(50),
    headers: Duration::from_millis(50),
    ping_interval: Some(Duration::from_secs(5)),
};

/// Runs `work` with a paused clock, which advances only when all tasks are idle. With a real clock,
/// a busy machine could make the client break the time limits.
fn block_on<T>(work: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().start_paused(true).build();
    runtime.expect("a runtime starts").block_on(work)
}

#[test]
fn frames_are_found_however_they_are_cut() {
    let mut bytes = frame(HEADERS, END_HEADERS, 1, &[7; 300]);
    bytes.extend(frame(PING, 0, 0, &[0; 8]));
    bytes.extend(frame(4, ACK, 0, &[]));
    bytes.extend(frame(DATA, END_STREAM, 0x8000_0001, &[1]));
    let expected = [
        Frame { kind: HEADERS, flags: END_HEADERS, stream: 1 },
        Frame { kind: PING, flags: 0, stream: 0 },
        Frame { kind: 4, flags: ACK, stream: 0 },
        Frame { kind: DATA, flags: END_STREAM, stream: 1 },
    ];
    for size in 1..bytes.len() {
        let (mut frames, mut found) = (Frames::default(), Vec::new());
        for part in bytes.chunks(size) {
            frames.feed(part, |frame, _| found.push(frame));
        }
        assert_eq!(found, expected, "in parts of {size}");
        assert!(frames.at_boundary());
    }
}

#[test]
fn three_early_pings_are_one_too_many() {
    let (start, second) = (Instant::now(), Duration::from_secs(1));
    let mut pings = Pings::default();
    let five = 5 * second;
    assert!(!pings.ping(start, five), "the first ping has none before it");
    assert!(!pings.ping(start + second, five));
    assert!(!pings.ping(start + 6 * second, five), "in time: no strike, but none forgiven");
    assert!(!pings.ping(start + 7 * second, five));
    assert!(pings.ping(start + 8 * second, five));
}

#[test]
fn an_answer_forgives_all_strikes() {
    let now = Instant::now();
    let mut pings = Pings::default();
    let interval = Duration::from_secs(5);
    for _ in 0..4 {
        assert!((0..3).all(|_| !pings.ping(now, interval)));
        pings.answered = true;
        assert!(!pings.ping(now, interval));
        pings.answered = true;
    }
    assert!(!pings.ping(now, interval));
    assert!((0..2).all(|_| !pings.ping(now, interval)));
    assert!(pings.ping(now, interval));
}

#[test]
fn settings_may_come_in_one_burst_or_at_a_steady_rate() {
    let (mut rate, start) = (SettingsRate::default(), Instant::now());
    assert!((0..SETTINGS_BURST).all(|_| rate.admit(start)));
    assert!((1..1000).all(|nth| rate.admit(start + nth * SETTINGS_INTERVAL)));
    let later = start + Duration::from_secs(3600);
    assert!((0..SETTINGS_BURST).all(|_| rate.admit(later)));
    assert!(!rate.admit(later), "silence earns no more than one burst");
}

#[test]
fn a_flood_of_settings_ends_the_connection_also_where_pings_are_free() {
    block_on(async {
        for ping_interval in [RULES.ping_interval, None] {
            let (mut client, server) = tokio::io::duplex(1 << 20);
            let mut guard = Guard::new(server, &Rules { ping_interval, ..RULES });
            client.write_all(PREFACE).await.unwrap();
            client
                .write_all(&frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 1]).repeat(20_000))
                .await
                .unwrap();
            client.shutdown().await.unwrap();
            guard.read_to_end(&mut Vec::new()).await.unwrap_err();
            let mut received = Vec::new();
            client.read_to_end(&mut received).await.unwrap();
            assert_eq!(received, frame(GOAWAY, 0, 0, b"\0\0\0\0\0\0\0\x0btoo_many_settings"));
        }
    });
}

fn observed() -> ConnectionState {
    Guard::new(tokio::io::empty(), &RULES).observed
}

fn read(seen: &mut ConnectionState, bytes: &[u8]) -> bool {
    seen.read(&mut bytes.to_vec(), RULES.ping_interval)
}

#[test]
fn the_last_stream_and_the_end_of_a_header_block_are_known() {
    block_on(async {
        let mut seen = observed();
        assert!(!read(&mut seen, &PREFACE[..10]) && !read(&mut seen, &PREFACE[10..]));
        read(&mut seen, &frame(HEADERS, END_HEADERS | END_STREAM, 1, b"x"));
        read(&mut seen, &frame(HEADERS, END_HEADERS, 3, b"x"));
        read(&mut seen, &frame(HEADERS, END_HEADERS | END_STREAM, 3, b"trailers"));
        read(&mut seen, &frame(HEADERS, END_HEADERS, 5, b"x"));
        seen.written(&frame(HEADERS, 0, 1, b"x"));
        assert!(!seen.between_frames(), "the header block goes on");
        seen.written(&frame(CONTINUATION, END_HEADERS, 1, b"x"));
        assert!(seen.between_frames());
        assert_eq!(seen.last_stream, 5);
    });
}

#[test]
fn requests_are_handed_out_before_more_of_them_are_read() {
    block_on(async {
        let (mut client, server) = tokio::io::duplex(1 << 20);
        let mut guard = Guard::new(server, &RULES);
        let burst = frame(HEADERS, END_HEADERS | END_STREAM, 1, b"x");
        let count = 4 * REQUESTS_AT_ONCE as usize;
        client.write_all(PREFACE).await.expect("there is room");
        client.write_all(&burst.repeat(count)).await.expect("there is room");
        let (mut read, mut turns) = (0, 0);
        while read < PREFACE.len() + count * burst.len() {
            // Read everything that is available before the guard yields.
            let before = read;
            std::future::poll_fn(|cx| {
                let mut part = [0; 256];
                let mut buf = ReadBuf::new(&mut part);
                while Pin::new(&mut guard).poll_read(cx, &mut buf).is_ready() {
                    read += buf.filled().len();
                    buf.clear();
                }
                Poll::Ready(())
            })
            .await;
            assert!(read - before <= REQUESTS_AT_ONCE as usize * burst.len() + 256);
            turns += 1;
            tokio::task::yield_now().await;
        }
        assert!(turns >= 4, "{turns}");
    });
}

#[test]
fn http1_is_not_looked_at() {
    block_on(async {
        let mut seen = observed();
        let mut bytes = b"PRI /metrics HTTP/1.1\r\n\r\n".to_vec();
        bytes.extend(frame(PING, 0, 0, &[0; 8]).repeat(10));
        assert!(!read(&mut seen, &bytes));
        assert!(seen.protocol == Protocol::Http1);
    });
}

/// A reader that returns `bytes` in pieces that end at `cuts`, and is pending before each piece.
struct Parts {
    bytes: Vec<u8>,
    at: usize,
    cuts: Vec<usize>,
    ready: bool,
}

impl AsyncRead for Parts {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.ready = !self.ready;
        if !self.ready {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let at = self.at;
        let cut = self.cuts.iter().copied().find(|&cut| cut > at).unwrap_or(self.bytes.len());
        let end = cut.min(self.bytes.len()).min(at + buf.remaining());
        buf.put_slice(&self.bytes[at..end]);
        self.at = end;
        Poll::Ready(Ok(()))
    }
}

/// Reads `bytes` through a guard with a buffer of `room` bytes. Returns the output and the guard.
async fn through(
    bytes: &[u8],
    cuts: Vec<usize>,
    room: usize,
) -> (Vec<u8>, Guard<tokio::io::Join<Parts, tokio::io::Sink>>) {
    let parts = Parts { bytes: bytes.to_vec(), at: 0, cuts, ready: true };
    let mut guard = Guard::new(tokio::io::join(parts, tokio::io::sink()), &RULES);
    let (mut all, mut buffer) = (Vec::new(), vec![0; room]);
    loop {
        match guard.read(&mut buffer).await.expect("no rule is broken") {
            0 => return (all, guard),
            read => all.extend(&buffer[..read]),
        }
    }
}

#[test]
fn authorities_are_rewritten_however_they_are_cut() {
    let block = http2_authority::tests::block("http://127.0.0.1:2379", true);
    let mut padded = vec![2, 0, 0, 0, 0, 9];
    padded.extend(http2_authority::tests::block("#initially=[http://127.0.0.1:1]", false));
    padded.extend([0, 0]);
    let cut_off = block[..block.len() - 5].to_vec();
    let rewritten = |flags: u8, payload: &[u8]| {
        let mut rewritten = payload.to_vec();
        http2_authority::rewrite(flags, &mut rewritten);
        assert_ne!(rewritten, payload);
        rewritten
    };
    let connection = |rewrite: &dyn Fn(u8, &[u8]) -> Vec<u8>| {
        let mut bytes = PREFACE.to_vec();
        bytes.extend(frame(4, 0, 0, &[]));
        bytes.extend(frame(HEADERS, END_HEADERS, 1, &rewrite(0, &block)));
        bytes.extend(frame(DATA, END_STREAM, 1, &block));
        bytes.extend(frame(HEADERS, END_HEADERS | 40, 3, &rewrite(40, &padded)));
        bytes.extend(frame(HEADERS, 0, 5, &rewrite(0, &cut_off)));
        bytes.extend(frame(CONTINUATION, END_HEADERS, 5, &block[block.len() - 5..]));
        bytes.extend(frame(HEADERS, END_HEADERS, 7, &[]));
        bytes.extend(frame(PING, 0, 0, &[0; 8]));
        bytes
    };
    let (sent, expected) = (connection(&|_, payload| payload.to_vec()), connection(&rewritten));
    block_on(async {
        let every: Vec<_> = (0..sent.len()).collect();
        let cuts = (0..sent.len()).map(|cut| vec![cut]);
        for (cuts, room) in cuts.map(|cuts| (cuts, 4096)).chain([
            (every.clone(), 4096),
            (every, 1),
            (Vec::new(), 1),
            (Vec::new(), 7),
        ]) {
            let (received, guard) = through(&sent, cuts.clone(), room).await;
            assert_eq!(received, expected, "cut at {cuts:?}, read by {room}");
            assert_eq!(guard.observed.blocks, 4);
            assert!(guard.observed.pings.last.is_some());
            assert!(guard.observed.read.at_boundary());
        }
        // The client may close the connection at any byte.
        for end in 0..sent.len() {
            let (received, _) = through(&sent[..end], vec![end / 2], 4096).await;
            assert_eq!(received.len(), end);
        }
    });
}

#[test]
fn a_block_that_is_too_long_is_not_held() {
    block_on(async {
        for (length, is_held) in [(PAYLOAD_MAX, true), (PAYLOAD_MAX + 1, false)] {
            let mut bytes = PREFACE.to_vec();
            bytes.extend(&frame(HEADERS, END_HEADERS, 1, &vec![0; length])[..50]);
            let mut seen = observed();
            assert!(!read(&mut seen, &bytes));
            assert_eq!(seen.held.is_some(), is_held);
        }
    });
}

#[test]
fn authorities_of_http1_are_left() {
    block_on(async {
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nXX\r\n\r\n".to_vec();
        bytes.extend(frame(HEADERS, END_HEADERS, 1, &http2_authority::tests::block("/", false)));
        assert_eq!(through(&bytes, vec![30, 40], 4096).await.0, bytes);
    });
}

/// The client breaks a rule while the server is in the middle of a frame, whose rest is written
/// byte by byte.
#[test]
fn goaway_comes_between_two_frames() {
    block_on(async {
        let (mut client, server) = tokio::io::duplex(1 << 16);
        let mut guard = Guard::new(server, &RULES);
        let mut buffer = [0; 4096];
        client.write_all(PREFACE).await.expect("there is room");
        let read = guard.read(&mut buffer).await.expect("the preface passes");
        assert_eq!(&buffer[..read], PREFACE);
        let settings = frame(4, 0, 0, &[0; 6]);
        guard.write_all(&settings[..4]).await.expect("there is room");

        client.write_all(&frame(HEADERS, 5, 7, b"x")).await.expect("there is room");
        client.write_all(&frame(PING, 0, 0, &[0; 8]).repeat(4)).await.expect("there is room");
        let (mut read_half, mut write_half) = tokio::io::split(guard);
        let reading = async { read_half.read(&mut buffer).await.map(|read| read == 0) };
        let writing = async {
            tokio::task::yield_now().await;
            for byte in &settings[4..] {
                write_half.write_all(&[*byte]).await.expect("the frame is finished");
            }
            write_half.write_all(&frame(DATA, 0, 7, b"late")).await.expect("swallowed");
        };
        let receiving = async {
            let mut received = Vec::new();
            client.read_to_end(&mut received).await.expect("the server closes its side");
            drop(client);
            received
        };
        let (read, (), received) = tokio::join!(reading, writing, receiving);
        assert!(read.is_err(), "the connection ends");
        let mut expected = settings.clone();
        let mut payload = 7u32.to_be_bytes().to_vec();
        payload.extend([0, 0, 0, 11]);
        payload.extend(b"too_many_pings");
        expected.extend(frame(GOAWAY, 0, 0, &payload));
        assert_eq!(received, expected);
    });
}

#[test]
fn a_client_that_says_nothing_is_cut_off() {
    block_on(async {
        for sent in [&b""[..], b"PRI * HT"] {
            let (mut client, server) = tokio::io::duplex(64);
            let mut guard = Guard::new(server, &RULES);
            client.write_all(sent).await.expect("there is room");
            let mut all = Vec::new();
            let error = guard.read_to_end(&mut all).await.expect_err("time is over");
            assert_eq!((error.kind(), &all[..]), (io::ErrorKind::TimedOut, sent));
        }
    });
}

#[test]
fn headers_that_dribble_are_cut_off() {
    block_on(async {
        let block = http2_authority::tests::block("localhost", false);
        let whole = [PREFACE, &frame(HEADERS, END_HEADERS, 1, &block)[..]].concat();
        let ends = [PREFACE.len() + 9, PREFACE.len() + 20, whole.len() - 40];
        let mut begun: Vec<Vec<u8>> = ends.iter().map(|end| whole[..*end].to_vec()).collect();
        begun.push([PREFACE, &frame(HEADERS, 0, 1, &block)[..]].concat());
        for sent in begun {
            let (mut client, server) = tokio::io::duplex(1 << 16);
            let mut guard = Guard::new(server, &RULES);
            client.write_all(&sent).await.expect("there is room");
            let dribbling = async {
                // Neither an empty CONTINUATION frame nor a part of one extends the deadline.
                while client.write_all(&[0]).await.is_ok() {
                    tokio::time::sleep(RULES.headers / 5).await;
                }
            };
            let mut all = Vec::new();
            let read = guard.read_to_end(&mut all);
            let ended = tokio::select! {
                ended = read => ended,
                () = dribbling => panic!("the connection was dropped"),
            };
            let error = ended.expect_err("time is over");
            assert_eq!(error.kind(), io::ErrorKind::TimedOut, "{error}");
        }
    });
}

#[test]
fn whole_headers_give_all_time_back() {
    block_on(async {
        let block = http2_authority::tests::block("localhost", false);
        let (mut client, server) = tokio::io::duplex(1 << 16);
        let mut guard = Guard::new(server, &RULES);
        let mut sent = PREFACE.to_vec();
        sent.extend(frame(HEADERS, 0, 1, &block[..10]));
        sent.extend(frame(CONTINUATION, 0, 1, &[]));
        sent.extend(frame(CONTINUATION, END_HEADERS, 1, &block[10..]));
        sent.extend(&frame(DATA, 0, 1, &[7; 100])[..30]);
        let (first, rest) = sent.split_at(sent.len() / 2);
        let mut buffer = vec![0; sent.len()];
        client.write_all(first).await.expect("there is room");
        client.write_all(rest).await.expect("there is room");
        guard.read_exact(&mut buffer).await.expect("it passes");
        let more = tokio::time::timeout(4 * RULES.headers, guard.read(&mut buffer)).await;
        assert!(more.is_err(), "nothing came, and nothing ended");
    });
}

#[test]
fn a_client_that_has_spoken_may_be_slow() {
    block_on(async {
        for sent in [&b"GET"[..], PREFACE] {
            let (mut client, server) = tokio::io::duplex(64);
            let mut guard = Guard::new(server, &RULES);
            client.write_all(sent).await.expect("there is room");
            let mut buffer = vec![0; sent.len()];
            guard.read_exact(&mut buffer).await.expect("it passes");
            let more = tokio::time::timeout(4 * RULES.handshake, guard.read(&mut buffer)).await;
            assert!(more.is_err(), "nothing came, and nothing ended");
        }
    });
}

#[test]
fn the_connection_window_is_followed_however_its_updates_are_cut() {
    block_on(async {
        let update = |stream, bytes: u32| frame(WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes());
        let sent =
            [PREFACE.to_vec(), update(0, 300), update(1, 9), update(0, 0x8000_0001)].concat();
        for size in 1..sent.len() {
            let (mut client, server) = tokio::io::duplex(1 << 20);
            let mut guard = Guard::new(server, &RULES);
            for part in sent.chunks(size) {
                client.write_all(part).await.unwrap();
                guard.read_exact(&mut vec![0; part.len()]).await.unwrap();
            }
            guard.write_all(&frame(DATA, 0, 1, &vec![0; 65_535 + 300])).await.unwrap();
            assert!(!guard.sending.is_blocked(), "in parts of {size}");
            guard.write_all(&frame(DATA, 0, 1, &[0])).await.unwrap();
            assert!(guard.sending.is_blocked(), "in parts of {size}");
        }
    });
}

#[test]
fn a_long_response_yields_the_thread() {
    block_on(async {
        let mut guard = Guard::new(tokio::io::empty(), &RULES);
        let sending = guard.sending.clone();
        let other = tokio::spawn(async move { sending.written() });
        for _ in 0..16 {
            guard.write_all(&vec![0; BYTES_AT_ONCE / 4]).await.unwrap();
        }
        assert_eq!(other.await.unwrap(), BYTES_AT_ONCE as u64);
    });
}
