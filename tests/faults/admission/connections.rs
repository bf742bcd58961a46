//! Tests that large requests and responses, and stalled clients, do not block small requests.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use bytes::Bytes;
use h2::SendStream;
use h2::client::{ResponseFuture, SendRequest};
use prost::Message;
use quorate_proto::etcdserverpb as pb;

use crate::kit::deadlines::expiring;
use crate::kit::process::{Daemon, Setup};
use crate::kit::raw::*;

/// The least budget. Connections have 12 MiB of it.
const BUDGET: &str = "--memory-budget-bytes=67108864";
const USED: &str = "quorate_memory_used_bytes{share=\"connections\"}";
const CLOSED: &str = "quorate_connections_closed_for_room_total";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const WIDE: u32 = 1 << 30;

/// A connection whose streams have wide windows. Its own window is still the initial one.
fn connect(server: &Daemon) -> Raw {
    let mut raw = Raw::connect(server.client);
    raw.send(&frame(SETTINGS, 0, 0, &[&[0, 4], &WIDE.to_be_bytes()[..]].concat()));
    raw
}

fn open_window(raw: &mut Raw, bytes: u32) {
    raw.send(&frame(WINDOW_UPDATE, 0, 0, &bytes.to_be_bytes()));
}

fn get(raw: &mut Raw, stream: u32, key: &'static str) {
    let range = pb::RangeRequest { key: key.into(), ..Default::default() };
    raw.send(&[head(stream, RANGE), message(stream, &range, true)].concat());
}

fn put_long(server: &Daemon) {
    assert_eq!(server.call(PUT, &put(b"long", vec![7; 1_400_000])).code, 0);
}

async fn h2_client(server: &Daemon) -> SendRequest<Bytes> {
    let socket = tokio::net::TcpStream::connect(server.client).await.unwrap();
    socket.set_nodelay(true).unwrap();
    let (sender, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    sender
}

async fn begin(
    sender: &SendRequest<Bytes>,
    path: &str,
    bytes: Bytes,
) -> (ResponseFuture, SendStream<Bytes>) {
    let request = http::Request::post(format!("http://localhost{path}"));
    let request = request.header("content-type", "application/grpc").body(()).unwrap();
    let (response, mut stream) =
        sender.clone().ready().await.unwrap().send_request(request, false).unwrap();
    stream.send_data(bytes, false).unwrap();
    (response, stream)
}

async fn assert_answered(response: ResponseFuture) {
    let response = tokio::time::timeout(TIMEOUT, response).await.expect("an answer in time");
    let (head, mut body) = response.unwrap().into_parts();
    assert_eq!(head.headers.get("grpc-message"), None);
    body.data().await.expect("a message").unwrap();
}

async fn wait_until_used(server: &Daemon, bytes: usize) {
    let used = async {
        while (server.metric(USED) as usize) < bytes {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, used).await.expect("the requests are charged in time");
}

fn encoded(message: &impl Message) -> Bytes {
    framed(&message.encode_to_vec(), false).into()
}

#[tokio::test]
async fn interleaved_long_puts_wait_unread_while_small_calls_pass() {
    needs::require!(Slow);
    const PUTS: usize = 200;
    let server = Setup::new(&[BUDGET]).patient().start();
    let sender = h2_client(&server).await;
    let mut most = encoded(&put(b"long", vec![7; 400_000]));
    let end = most.split_off(399_000);
    let (first, mut puts) = (most.split_to(500), Vec::new());
    for _ in 0..PUTS {
        puts.push(begin(&sender, PUT, first.clone()).await);
    }
    // Once memory is short the windows are narrow, which the client learns before this reply.
    wait_until_used(&server, PUTS * (64 << 10)).await;
    let (response, _stream) = begin(&sender, PUT, encoded(&put(b"k", Vec::new()))).await;
    assert_answered(response).await;
    puts.iter_mut().for_each(|(_, stream)| stream.send_data(most.clone(), false).unwrap());
    for _ in 0..10 {
        let renewal = encoded(&pb::LeaseKeepAliveRequest { id: 7 });
        for (path, request) in [(KEEP_ALIVE, renewal), (PUT, encoded(&put(b"k", vec![7; 20_000])))]
        {
            let (response, _stream) = begin(&sender, path, request).await;
            assert_answered(response).await;
        }
    }
    let used = server.metric(USED) as usize;
    assert!((PUTS * (64 << 10)..PUTS * (100 << 10)).contains(&used), "{used} bytes");
    for (_, stream) in &mut puts {
        stream.send_data(end.clone(), true).unwrap();
    }
    for (response, _stream) in puts {
        assert_answered(response).await;
    }
}

#[tokio::test]
async fn slow_uploads_that_fill_the_share_hold_up_no_put_and_are_served() {
    needs::require!(Slow);
    let server = Setup::new(&[BUDGET]).patient().start();
    let mut rest = encoded(&put(b"long", vec![7; 1_400_000]));
    let (first, mut slow) = (rest.split_to(2000), Vec::new());
    for _ in 0..5 {
        slow.push(begin(&h2_client(&server).await, PUT, first.clone()).await);
    }
    let other = async {
        wait_until_used(&server, 4 * 1_400_000).await;
        let request = encoded(&put(b"other", vec![7; 1_000_000]));
        let (response, _stream) = begin(&h2_client(&server).await, PUT, request).await;
        assert_answered(response).await;
    };
    let mut other = std::pin::pin!(other);
    while tokio::time::timeout(expiring(Duration::from_millis(200)), &mut other).await.is_err() {
        let piece = rest.split_to(2000);
        slow.iter_mut().for_each(|(_, stream)| stream.send_data(piece.clone(), false).unwrap());
    }
    slow.iter_mut().for_each(|(_, stream)| stream.send_data(rest.clone(), true).unwrap());
    for (response, _stream) in slow {
        assert_answered(response).await;
    }
}

#[test]
fn the_rest_of_a_long_put_needs_no_further_round_trip() {
    needs::require!(Slow);
    let server = Setup::new(&[BUDGET]).patient().start();
    let mut raw = Raw::connect(server.client);
    let next_settings = |raw: &mut Raw| {
        let settings = raw.wait("SETTINGS", |frame| frame.kind == SETTINGS && frame.flags == 0);
        raw.send(&frame(SETTINGS, ACK, 0, &[]));
        settings.payload
    };
    next_settings(&mut raw);
    let request = encoded(&put(b"long", vec![7; 1_400_000]));
    let frames: Vec<_> = request.chunks(16_000).map(|data| frame(DATA, 0, 1, data)).collect();
    raw.send(&[head(1, PUT), frames[..4].concat()].concat());
    assert_eq!(next_settings(&mut raw), [0, 4, 0, 0x20, 0, 0], "a window of 2 MiB");
    raw.send(&frames[4..].concat());
    raw.wait("the reply", |frame| frame.kind == DATA);
}

#[test]
fn long_json_and_v2_requests_beyond_the_share_are_all_served() {
    needs::require!(Slow);
    let server = Setup::new(&[BUDGET, "--enable-v2"]).start();
    let value = "QUFB".repeat(150_000);
    let requests = [
        ("POST /v3/kv/put", format!(r#"{{"key":"aw==","value":"{value}"}}"#)),
        ("PUT /v2/keys/k?noValueOnSuccess=true", format!("value={value}")),
    ];
    std::thread::scope(|scope| {
        for (line, body) in requests.iter().cycle().take(24) {
            let mut socket = TcpStream::connect(server.client).unwrap();
            socket.set_read_timeout(Some(TIMEOUT)).unwrap();
            scope.spawn(move || {
                let request = format!(
                    "{line} HTTP/1.0\r\nContent-Type: application/x-www-form-urlencoded\r\nContent-Length: {}\r\n\r\n{body}",
                    body.len()
                );
                socket.write_all(request.as_bytes()).unwrap();
                let mut response = String::new();
                socket.read_to_string(&mut response).unwrap();
                assert!(response.starts_with("HTTP/1.0 20"), "{line}: {response}");
            });
        }
    });
}

#[test]
fn a_small_reply_overtakes_the_long_ones_of_its_connection() {
    needs::require!(Slow);
    let server = Setup::new(&["--memory-budget-bytes=4294967296"]).start();
    put_long(&server);
    let mut raw = connect(&server);
    for (stream, key) in (1..).step_by(2).zip(["long"; 30]).chain([(99, "none")]) {
        get(&mut raw, stream, key);
        raw.wait("the head of the response", |frame| frame.stream == stream);
    }
    // The client opens its window as it reads.
    let mut before = 0;
    open_window(&mut raw, 65_535);
    loop {
        let frame = raw.wait("the small reply", |frame| frame.kind == DATA);
        if frame.stream == 99 {
            break;
        }
        before += frame.payload.len();
        open_window(&mut raw, frame.payload.len() as u32);
    }
    assert!(before < 512 << 10, "{before} bytes came first");
}

#[test]
fn stalled_readers_make_room_and_a_slow_reader_stays() {
    needs::require!(Slow);
    const GETS: usize = 4;
    let server = Setup::new(&[BUDGET]).patient().start();
    put_long(&server);
    let reader = |gets| {
        let mut raw = connect(&server);
        (1..).step_by(2).take(gets).for_each(|stream| get(&mut raw, stream, "long"));
        raw
    };
    let mut slow = reader(1);
    slow.wait("the first bytes", |frame| frame.kind == DATA);
    // More than the share and the overdraft hold.
    let stalled = [GETS; 40].map(reader);
    let mut steps = 0..TIMEOUT.as_secs() * 2;
    while server.metric(CLOSED) == 0.0 {
        steps.next().expect("a stalled connection is closed in time");
        server.assert_serves();
        // 2 KB a second.
        open_window(&mut slow, 1000);
        std::thread::sleep(Duration::from_millis(500));
    }
    drop(stalled);
    open_window(&mut slow, WIDE);
    slow.wait("trailers", |frame| frame.kind == HEADERS && frame.flags & END_STREAM != 0);
}
