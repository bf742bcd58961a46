//! Tests how `grpc-proxy` and `--proxy` handle the HTTP/2 and gRPC protocols.

use std::collections::HashSet;
use std::io::Write;

use bytes::Bytes;
use http::request::Builder;
use http::{Request, StatusCode};
use prost::Message;
use quorate_proto::etcdserverpb as pb;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{Front, forward, grpc};
use crate::kit::ctl;
use crate::kit::process::wait_for;
use crate::kit::raw::*;
use crate::kit::server::{Kind, Member, get, put_of};

const OK: (StatusCode, u32) = (StatusCode::OK, 0);
const DEADLINE_EXCEEDED: (StatusCode, u32) = (StatusCode::OK, 4);

async fn proxies() -> (Member, [Front; 2]) {
    let member = Member::start(Kind::Memory).await;
    let fronts = [grpc::front(&member, &[]).await, forward::before(&member, &["--proxy=on"]).await];
    (member, fronts)
}

fn request(path: &str) -> Builder {
    Request::post(format!("http://proxy{path}")).header("content-type", "application/grpc")
}

fn body(message: &impl Message) -> Bytes {
    framed(&message.encode_to_vec(), false).into()
}

/// The HTTP status and the gRPC code of a call, by a client that does not enforce deadlines itself.
async fn outcome(front: &Front, request: Builder, body: Bytes, end: bool) -> (StatusCode, u32) {
    let call = async {
        let stream = TcpStream::connect(front.address).await.unwrap();
        let (mut client, connection) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        let (response, mut send) = client.send_request(request.body(()).unwrap(), false).unwrap();
        send.send_data(body, end).unwrap();
        let (head, mut body) = response.await.unwrap().into_parts();
        for name in ["date", "content-length"] {
            assert!(!head.headers.contains_key(name), "{head:?}");
        }
        let mut trailers = head.headers;
        if !trailers.contains_key("grpc-status") {
            while body.data().await.transpose().unwrap().is_some() {}
            trailers = body.trailers().await.unwrap().unwrap();
        }
        (head.status, trailers["grpc-status"].to_str().unwrap().parse().unwrap())
    };
    timeout(TIMEOUT, call).await.expect("the call ends")
}

/// Waits for a frame of this kind on each stream.
fn wait_for_each(raw: &mut Raw, kind: u8, streams: &[u32]) {
    let mut waiting: HashSet<u32> = streams.iter().copied().collect();
    raw.wait("a frame on each stream", |frame| {
        assert_ne!(frame.kind, GOAWAY, "{}", frame.payload.escape_ascii());
        frame.kind == kind && waiting.remove(&frame.stream) && waiting.is_empty()
    });
}

#[tokio::test]
async fn twelve_thousand_watch_streams_open_at_once() {
    needs::require!(Slow);
    let (_member, fronts) = proxies().await;
    for front in fronts {
        let streams: Vec<u32> = (1..).step_by(2).take(12_000).collect();
        let mut burst = frame(WINDOW_UPDATE, 0, 0, &(1_u32 << 30).to_be_bytes());
        burst.extend(streams.iter().flat_map(|&stream| head(stream, WATCH)));
        burst.extend(streams.iter().flat_map(|&stream| message(stream, &watch_all(0), false)));
        let mut raw = Raw::connect(front.address);
        let mut socket = raw.stream.try_clone().unwrap();
        let writer = std::thread::spawn(move || socket.write_all(&burst));
        wait_for_each(&mut raw, DATA, &streams);
        writer.join().unwrap().unwrap();
    }
}

#[tokio::test]
async fn data_that_crosses_a_refusal_is_ignored() {
    needs::require!(Slow);
    let (_member, fronts) = proxies().await;
    for front in &fronts {
        let mut raw = Raw::connect(front.address);
        // More than the limit of stream errors.
        let streams: Vec<u32> = (1..).step_by(2).take(20_000).collect();
        for round in streams.chunks(200) {
            let heads: Vec<u8> =
                round.iter().flat_map(|&stream| head(stream, "/no/Such")).collect();
            raw.send(&heads);
            wait_for_each(&mut raw, HEADERS, round);
            // h2 counts only short frames without END_STREAM.
            let rest =
                |&stream| [message(stream, &get("a"), false), frame(DATA, 1, stream, &[])].concat();
            let late: Vec<u8> = round.iter().flat_map(rest).collect();
            raw.send(&late);
        }
        raw.open_watch(100_001);
    }
}

#[tokio::test]
async fn the_log_says_why_a_connection_was_closed() {
    let (_member, fronts) = proxies().await;
    for front in &fronts {
        for (frames, reason) in [
            (frame(DATA, 0, 1, &[]).repeat(200), "too_many_data_frames"),
            (frame(DATA, 0, 99, b"on an idle stream"), "protocol error"),
        ] {
            let mut raw = Raw::connect(front.address);
            raw.open_watch(1);
            raw.send(&frames);
            raw.wait("GOAWAY", |frame| frame.kind == GOAWAY);
            let client = raw.stream.local_addr().unwrap().to_string();
            wait_for("a warning", || {
                let log = front.log();
                let says =
                    |line: &str| ["warn", reason, &client].iter().all(|part| line.contains(part));
                log.lines().any(says).then_some(()).ok_or(log)
            });
        }
    }
}

#[tokio::test]
async fn the_authorities_of_go_clients_are_accepted() {
    let (_member, fronts) = proxies().await;
    for front in &fronts {
        for authority in ["http://127.0.0.1:1", "#initially=[http://127.0.0.1:1]"] {
            let mut raw = Raw::connect(front.address);
            raw.send(&head_for(1, STATUS, authority));
            raw.send(&message(1, &pb::StatusRequest {}, true));
            let answer = raw.wait(authority, |frame| matches!(frame.kind, DATA | RST_STREAM));
            assert_eq!(answer.kind, DATA, "{authority}");
        }
    }
}

#[tokio::test]
async fn etcdctl_3_4_gets_the_status_of_a_url() {
    needs::require!(Etcd34);
    let (member, fronts) = proxies().await;
    for front in &fronts {
        let url = format!("http://{}", front.address);
        let output = ctl::run(ctl::etcdctl(&member, &url, &["endpoint", "status"]), "");
        assert!(output.status.success(), "{output:?}");
    }
}

#[tokio::test]
async fn an_expired_or_malformed_put_writes_nothing() {
    let (_member, fronts) = proxies().await;
    for front in &fronts {
        let before = front.api().put("before", "").await;
        let web = Request::post(format!("http://proxy{PUT}"));
        for (request, expected) in [
            (request(PUT).header("grpc-timeout", "0n"), DEADLINE_EXCEEDED),
            (request(PUT).method("GET"), (StatusCode::METHOD_NOT_ALLOWED, 13)),
            (
                web.header("content-type", "application/grpc-web"),
                (StatusCode::UNSUPPORTED_MEDIA_TYPE, 3),
            ),
        ] {
            assert_eq!(outcome(front, request, body(&put_of("a")), true).await, expected);
        }
        assert_eq!(front.api().put("after", "").await, before + 1);
    }
}

#[tokio::test]
async fn streams_and_unfinished_requests_end_at_their_deadline() {
    let (_member, fronts) = proxies().await;
    for front in &fronts {
        for (path, body) in [
            (WATCH, body(&watch_all(0))),
            ("/etcdserverpb.Lease/LeaseKeepAlive", body(&pb::LeaseKeepAliveRequest { id: 1 })),
            (RANGE, body(&get("half")).slice(..7)),
        ] {
            let request = request(path).header("grpc-timeout", "200m");
            assert_eq!(outcome(front, request, body, false).await, DEADLINE_EXCEEDED, "{path}");
        }
    }
}

#[tokio::test]
async fn a_whole_message_is_answered_without_end_stream() {
    let (_member, fronts) = proxies().await;
    for front in &fronts {
        let request = request(RANGE).header("grpc-timeout", "99999999H");
        assert_eq!(outcome(front, request, body(&get("a")), false).await, OK);
    }
}
