//! Tests HTTP/2 on the client port at the frame level: frame order, and bursts from well-behaved
//! clients.

use std::net::TcpStream;

use quorate_proto::etcdserverpb as pb;

use crate::kit::process::{Daemon, Setup};
use crate::kit::raw::*;

const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const HEADER_TABLE_SIZE: u8 = 1;
const INITIAL_WINDOW_SIZE: u8 = 4;
const WIDE: u32 = 1 << 30;
const CANCEL: [u8; 4] = [0, 0, 0, 8];

fn connect() -> (Daemon, Raw) {
    let server = Setup::new(&[]).start();
    let mut raw = Raw::connect(server.client);
    wait(&mut raw, is_settings_ack);
    raw.send(&frame(SETTINGS, ACK, 0, &[]));
    (server, raw)
}

/// The next such frame, on a connection that has to stay open.
fn wait(raw: &mut Raw, mut wanted: impl FnMut(&Frame) -> bool) -> Frame {
    raw.wait("the expected frame", |frame| {
        assert_ne!(frame.kind, GOAWAY, "{}", frame.payload.escape_ascii());
        wanted(frame)
    })
}

fn is_settings_ack(frame: &Frame) -> bool {
    frame.kind == SETTINGS && frame.flags & ACK != 0
}

fn is_trailers(frame: &Frame) -> bool {
    frame.kind == HEADERS && frame.flags & END_STREAM != 0
}

fn set(raw: &mut Raw, setting: u8, value: u32) {
    raw.send(&frame(SETTINGS, 0, 0, &[&[0, setting], &value.to_be_bytes()[..]].concat()));
    wait(raw, is_settings_ack);
}

fn open_window(raw: &mut Raw, stream: u32) {
    raw.send(&frame(WINDOW_UPDATE, 0, stream, &WIDE.to_be_bytes()));
}

fn range(key: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), ..Default::default() }
}

fn get(stream: u32, key: &'static str) -> Vec<u8> {
    [head(stream, RANGE), message(stream, &range(key), true)].concat()
}

fn assert_serves(raw: &mut Raw, stream: u32) {
    raw.send(&get(stream, "none"));
    wait(raw, |frame| frame.kind == DATA && frame.stream == stream);
}

/// Reads `count` gRPC messages from the only open stream.
fn read_messages(raw: &mut Raw, mut count: usize) {
    let mut bytes = Vec::new();
    while count > 0 {
        bytes.extend(wait(raw, |frame| frame.kind == DATA).payload);
        while let Some(&[_, length @ ..]) = bytes.first_chunk::<5>()
            && let end = 5 + u32::from_be_bytes(length) as usize
            && end <= bytes.len()
        {
            bytes.drain(..end);
            count -= 1;
        }
    }
}

/// Begins a response on stream 1 that takes the whole window of the connection.
fn fill_window(server: &Daemon, raw: &mut Raw) {
    assert_eq!(server.call(PUT, &put(b"large", vec![7; 200_000])).code, 0);
    raw.send(&get(1, "large"));
    let mut window = 65_535;
    while window > 0 {
        window -= wait(raw, |frame| frame.kind == DATA).payload.len();
    }
}

#[test]
fn settings_come_first_although_a_large_put_came_with_the_preface() {
    let server = Setup::new(&[]).start();
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend([frame(SETTINGS, 0, 0, &[]), head(1, PUT)].concat());
    for part in message(1, &put(b"k", vec![7; 40_000]), false)[9..].chunks(1 << 14) {
        bytes.extend(frame(DATA, if part.len() < 1 << 14 { END_STREAM } else { 0 }, 1, part));
    }
    for _ in 0..20 {
        let mut raw = Raw { stream: TcpStream::connect(server.client).unwrap() };
        raw.stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        raw.send(&bytes);
        let first = raw.next().unwrap();
        assert_eq!((first.kind, first.flags), (SETTINGS, 0));
        wait(&mut raw, |frame| frame.kind == DATA);
    }
}

#[test]
fn a_smaller_header_table_is_announced_in_the_next_header_block() {
    let (server, mut raw) = connect();
    fill_window(&server, &mut raw);
    set(&mut raw, HEADER_TABLE_SIZE, 0);
    open_window(&mut raw, 0);
    open_window(&mut raw, 1);
    assert_eq!(wait(&mut raw, is_trailers).payload[0], 0x20, "a size update to 0");
}

#[test]
fn a_smaller_window_holds_for_responses_that_already_wait() {
    let (server, mut raw) = connect();
    fill_window(&server, &mut raw);
    raw.send(&[head(3, WATCH), message(3, &watch_all(1), false)].concat());
    // Another client's watch gets the same event later.
    let mut other = Raw::connect(server.client);
    other.send(&[head(1, WATCH), message(1, &watch_all(1), false)].concat());
    wait(&mut other, |frame| frame.payload.len() > 1000);
    set(&mut raw, INITIAL_WINDOW_SIZE, 100);
    open_window(&mut raw, 0);
    let mut received = 0;
    while received < 100 {
        received += wait(&mut raw, |frame| frame.kind == DATA && frame.stream == 3).payload.len();
    }
    assert_eq!(received, 100);
    raw.send(&get(5, "none"));
    assert_eq!(wait(&mut raw, |frame| frame.kind == DATA).stream, 5);
}

#[test]
fn data_after_a_reset_ends_only_its_stream() {
    let (_server, mut raw) = connect();
    raw.send(&[head(1, RANGE), frame(RST_STREAM, 0, 1, &CANCEL)].concat());
    // Until the call is dropped, h2 takes such DATA for an error of the connection.
    assert_serves(&mut raw, 3);
    raw.send(&message(1, &range("k"), true));
    assert_serves(&mut raw, 5);
}

#[test]
fn a_used_stream_id_ends_the_connection() {
    let (_server, mut raw) = connect();
    raw.send(&get(1, "k"));
    wait(&mut raw, is_trailers);
    raw.send(&get(1, "k"));
    let answer = raw.wait("GOAWAY", |frame| frame.kind == GOAWAY || frame.stream == 1);
    assert_eq!(answer.kind, GOAWAY);
}

#[test]
fn twelve_thousand_watch_streams_open_at_once() {
    needs::require!(Slow);
    let (_server, mut raw) = connect();
    open_window(&mut raw, 0);
    let streams = || (1..).step_by(2).take(12_000);
    let heads = streams().flat_map(|stream| head(stream, WATCH));
    let creates = streams().flat_map(|stream| message(stream, &watch_all(0), false));
    raw.send(&heads.chain(creates).collect::<Vec<_>>());
    for _ in streams() {
        wait(&mut raw, |frame| frame.kind == DATA);
    }
    let resets = streams().flat_map(|stream| frame(RST_STREAM, 0, stream, &CANCEL));
    raw.send(&resets.collect::<Vec<_>>());
    assert_serves(&mut raw, 24_001);
}

#[test]
fn short_requests_may_pile_up_behind_unread_responses() {
    needs::require!(Slow);
    const REQUESTS: usize = 30_000;
    let renewal = message(1, &pb::LeaseKeepAliveRequest { id: 7 }, false);
    for (path, request) in [(KEEP_ALIVE, renewal), (WATCH, message(1, &watch_all(0), false))] {
        let (_server, mut raw) = connect();
        set(&mut raw, INITIAL_WINDOW_SIZE, 0);
        raw.send(&[head(1, path), request.repeat(REQUESTS)].concat());
        open_window(&mut raw, 0);
        open_window(&mut raw, 1);
        read_messages(&mut raw, REQUESTS);
    }
}

#[test]
fn data_that_crosses_refusals_is_ignored() {
    needs::require!(Slow);
    // A unary call ends its stream with its message. A watch leaves it open, and resets it once it
    // has the refusal.
    for is_unary in [true, false] {
        let (_server, mut raw) = connect();
        let mut streams = (1..).step_by(2);
        for _ in 0..100 {
            let round: Vec<u32> = streams.by_ref().take(200).collect();
            raw.send(&round.iter().flat_map(|&id| head(id, "/no.Such/Call")).collect::<Vec<_>>());
            let mut late = Vec::new();
            for id in round {
                wait(&mut raw, is_trailers);
                late.extend(message(id, &range("k"), is_unary));
                if !is_unary {
                    late.extend(frame(RST_STREAM, 0, id, &CANCEL));
                }
            }
            raw.send(&late);
        }
        assert_serves(&mut raw, streams.next().unwrap());
    }
}

/// Proxies that pass a chunked body on send such frames.
#[test]
fn each_request_may_have_an_empty_data_frame() {
    let (_server, mut raw) = connect();
    for (stream, at) in (1..).step_by(2).zip([1, 2].repeat(150)) {
        let mut frames = vec![head(stream, RANGE), message(stream, &range("k"), false)];
        frames.insert(at, frame(DATA, 0, stream, &[]));
        frames.push(frame(DATA, END_STREAM, stream, &[]));
        raw.send(&frames.concat());
        wait(&mut raw, |frame| frame.kind == DATA && frame.stream == stream);
    }
}

#[test]
fn a_connection_that_h2_ends_is_logged_with_the_reason() {
    let setup = Setup::new(&[]);
    let mut daemon = setup.start();
    let mut raw = Raw::connect(setup.client);
    raw.send(&[head(1, WATCH), frame(DATA, 0, 1, &[]).repeat(200)].concat());
    let text = "closed an HTTP/2 connection whose client exceeded a limit or broke the protocol";
    let line = daemon.wait_logged(text);
    assert_eq!(line["level"], "warn");
    assert_eq!(line["reason"], "too_many_data_frames");
    assert_eq!(line["remote-addr"], raw.stream.local_addr().unwrap().to_string());
}

#[test]
fn calls_that_have_begun_are_answered_after_goaway() {
    // The age has to outlast a stall of the machine, or the member may not have read the call.
    let server = Setup::new(&["--max-connection-age=5s"]).start();
    let mut raw = Raw::connect(server.client);
    raw.send(&head(1, RANGE));
    raw.wait("the last GOAWAY", |frame| frame.kind == GOAWAY && frame.payload[..4] == [0, 0, 0, 1]);
    raw.ping();
    raw.wait_pong();
    raw.send(&message(1, &range("k"), true));
    wait(&mut raw, |frame| frame.kind == DATA);
    wait(&mut raw, is_trailers);
    assert!(raw.next().is_none());
}

/// RFC 9113 8.2.2 allows only `trailers`. etcd is lenient, and h2 cannot be.
#[test]
fn another_te_header_ends_only_its_stream() {
    let (_server, mut raw) = connect();
    let block = [&head(1, RANGE)[9..], b"\0\x02te\x11trailers, deflate"].concat();
    raw.send(&[frame(HEADERS, END_HEADERS, 1, &block), message(1, &range("k"), true)].concat());
    assert_eq!(wait(&mut raw, |frame| frame.stream == 1).kind, RST_STREAM);
    assert_serves(&mut raw, 3);
}
