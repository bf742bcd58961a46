//! Long requests and responses beside small ones, and clients that stall.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use bytes::Bytes;
use h2::SendStream;
use h2::client::{ResponseFuture, SendRequest};
use prost::Message;
use quorate_proto::etcdserverpb as pb;

use crate::raw::*;

/// The least budget. Connections have 12 MiB of it.
const BUDGET: &str = "--memory-budget-bytes=67108864";
const USED: &str = "quorate_memory_used_bytes{share=\"connections\"}";
const CLOSED: &str = "quorate_connections_closed_for_room_total";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const WIDE: u32 = 1 << 30;

/// A connection whose streams have wide windows. Its own window is still the initial one.
fn connect(server: &Server) -> Raw {
    let mut raw = Raw::connect(server.addr);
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

fn put_long(server: &Server) {
    assert_eq!(server.call(PUT, &put(b"long", vec![7; 1_400_000])).code, 0);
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
    let response = tokio::time::timeout(PATIENCE, response).await.expect("an answer in time");
    let (head, mut body) = response.unwrap().into_parts();
    assert_eq!(head.headers.get("grpc-message"), None);
    body.data().await.expect("a message").unwrap();
}

fn encoded(message: &impl Message) -> Bytes {
    framed(&message.encode_to_vec(), false).into()
}

#[tokio::test]
async fn interleaved_long_puts_wait_unread_while_small_calls_pass() {
    const PUTS: usize = 200;
    let server = Server::start(QUORATE, &[BUDGET]);
    let socket = tokio::net::TcpStream::connect(server.addr).await.unwrap();
    socket.set_nodelay(true).unwrap();
    let (sender, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    let mut most = encoded(&put(b"long", vec![7; 400_000]));
    let end = most.split_off(399_000);
    let mut puts = Vec::new();
    for _ in 0..PUTS {
        puts.push(begin(&sender, PUT, most.clone()).await);
    }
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

#[test]
fn long_json_and_v2_requests_beyond_the_share_are_all_served() {
    let server = Server::start(QUORATE, &[BUDGET, "--enable-v2"]);
    let value = "QUFB".repeat(150_000);
    let requests = [
        ("POST /v3/kv/put", format!(r#"{{"key":"aw==","value":"{value}"}}"#)),
        ("PUT /v2/keys/k?noValueOnSuccess=true", format!("value={value}")),
    ];
    std::thread::scope(|scope| {
        for (line, body) in requests.iter().cycle().take(24) {
            let mut socket = TcpStream::connect(server.addr).unwrap();
            socket.set_read_timeout(Some(PATIENCE)).unwrap();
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
    let server = Server::start(QUORATE, &["--memory-budget-bytes=4294967296"]);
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
    const GETS: usize = 4;
    let server = Server::start(QUORATE, &[BUDGET]);
    put_long(&server);
    let reader = || {
        let mut raw = connect(&server);
        (1..).step_by(2).take(GETS).for_each(|stream| get(&mut raw, stream, "long"));
        raw
    };
    let mut slow = reader();
    slow.wait("the first bytes", |frame| frame.kind == DATA);
    let stalled = [(); 12].map(|()| reader());
    let mut steps = 0..PATIENCE.as_secs() * 2;
    while server.metric(CLOSED) == 0.0 {
        steps.next().expect("a stalled connection is closed in time");
        server.assert_serves();
        // 2 KB a second.
        open_window(&mut slow, 1000);
        std::thread::sleep(Duration::from_millis(500));
    }
    drop(stalled);
    open_window(&mut slow, WIDE);
    for _ in 0..GETS {
        slow.wait("trailers", |frame| frame.kind == HEADERS && frame.flags & END_STREAM != 0);
    }
}
