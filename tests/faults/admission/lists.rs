//! Tests range responses that exceed the memory budget for responses.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use bytes::Bytes;
use h2::{Reason, RecvStream};
use prost::Message;
use quorate_proto::etcdserverpb as pb;
use tokio::runtime::Runtime;

use crate::kit::process::{Daemon, Setup};
use crate::kit::raw::{PUT, RANGE, TIMEOUT, TXN, framed, put};

const BUDGET: usize = 64 << 20;
const KEYS: usize = 200;
const VALUE_BYTES: usize = 100_000;

/// A member whose keys take more than its share for replies.
fn filled() -> Daemon {
    let budget = format!("--memory-budget-bytes={BUDGET}");
    let server = Setup::new(&[&budget, "--unsafe-no-fsync"]).patient().start();
    for n in 0..KEYS {
        let put = put(format!("k{n:03}").as_bytes(), vec![n as u8; VALUE_BYTES]);
        assert_eq!(server.call(PUT, &put).code, 0);
    }
    // Afterwards, all values are in the engine.
    compact(&server, 1, true);
    server
}

fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

fn compact(server: &Daemon, revision: i64, physical: bool) {
    let request = pb::CompactionRequest { revision, physical };
    let reply = server.call("/etcdserverpb.KV/Compact", &request);
    assert_eq!(reply.code, 0, "{}", reply.message);
}

/// Deletes all keys, and puts two. Returns the last revision.
fn replace_keys(server: &Daemon) -> i64 {
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    assert_eq!(server.call("/etcdserverpb.KV/DeleteRange", &delete).code, 0);
    assert_eq!(server.call(PUT, &put(b"k150", b"changed".into())).code, 0);
    let reply = server.call(PUT, &put(b"k150a", b"new".into()));
    pb::PutResponse::decode(reply.body).unwrap().header.unwrap().revision
}

/// A call on its own connection. The server can send only a window more than the test has read.
struct Call {
    runtime: Runtime,
    body: RecvStream,
}

impl Call {
    fn begin(server: &Daemon, path: &str, message: &impl Message) -> Call {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let body = runtime.block_on(async {
            let stream = tokio::net::TcpStream::connect(server.client).await.unwrap();
            stream.set_nodelay(true).unwrap();
            let (sender, connection) = h2::client::handshake(stream).await.unwrap();
            tokio::spawn(connection);
            let request = http::Request::post(format!("http://{}{path}", server.client));
            let request = request.header("content-type", "application/grpc").body(()).unwrap();
            let mut sender = sender.ready().await.unwrap();
            let (response, mut send) = sender.send_request(request, false).unwrap();
            send.send_data(framed(&message.encode_to_vec(), false).into(), true).unwrap();
            response.await.unwrap().into_body()
        });
        Call { runtime, body }
    }

    /// Passes the rest of a successful response to `take`.
    fn read(mut self, mut take: impl FnMut(Bytes)) -> Result<(), h2::Error> {
        self.runtime.block_on(async {
            while let Some(data) = tokio::time::timeout(TIMEOUT, self.body.data()).await.unwrap() {
                let data = data?;
                self.body.flow_control().release_capacity(data.len())?;
                take(data);
            }
            assert_eq!(self.body.trailers().await?.unwrap()["grpc-status"], "0");
            Ok(())
        })
    }
}

#[test]
fn a_slow_list_shows_one_revision_under_writes_and_a_compaction() {
    needs::require!(Slow);
    let server = filled();
    let list = Call::begin(&server, RANGE, &all());
    compact(&server, replace_keys(&server), false);
    let mut bytes = Vec::new();
    let slowly = |data: Bytes| {
        bytes.extend_from_slice(&data);
        // 8 MB a second: without the pin, the compaction would be done long before.
        std::thread::sleep(Duration::from_micros(data.len() as u64 / 8));
    };
    list.read(slowly).unwrap();
    let reply = pb::RangeResponse::decode(&bytes[5..]).unwrap();
    assert_eq!((reply.kvs.len(), reply.header.unwrap().revision), (KEYS, KEYS as i64 + 1));
    for (n, kv) in reply.kvs.iter().map(|kv| kv.parse().unwrap()).enumerate() {
        assert!(kv.key == format!("k{n:03}") && kv.value == vec![n as u8; VALUE_BYTES], "key {n}");
    }
}

#[test]
fn a_list_too_long_to_keep_gives_way_to_a_compaction_and_may_be_retried() {
    needs::require!(Slow);
    let server = filled();
    let op = pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(all())) };
    let twice = pb::TxnRequest { success: vec![op; 2], ..Default::default() };
    let list = Call::begin(&server, TXN, &twice);
    compact(&server, replace_keys(&server), true);
    assert_eq!(list.read(drop).unwrap_err().reason(), Some(Reason::REFUSED_STREAM));
    server.assert_serves();
}

#[test]
fn a_slow_reader_of_an_oversize_reply_holds_up_no_write_and_gets_its_reply() {
    needs::require!(Slow);
    let server = filled();
    let sorted = pb::RangeRequest { sort_order: 2, sort_target: 4, ..all() };
    let slow = Call::begin(&server, RANGE, &sorted);
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true };
    let mut length = 0;
    std::thread::scope(|scope| {
        let mut other = None;
        let slowly = |data: Bytes| {
            length += data.len();
            let call = || server.call("/etcdserverpb.KV/DeleteRange", &delete);
            if !other.get_or_insert_with(|| scope.spawn(call)).is_finished() {
                std::thread::sleep(Duration::from_millis(200));
            }
        };
        slow.read(slowly).unwrap();
        assert!(other.unwrap().join().unwrap().body.len() > KEYS * VALUE_BYTES);
    });
    assert!(length > KEYS * VALUE_BYTES);
}

#[test]
fn indivisible_replies_above_their_share_are_answered() {
    needs::require!(Slow);
    let server = filled();
    let sorted = pb::RangeRequest { sort_order: 2, sort_target: 4, ..all() };
    let sorted = pb::RangeResponse::decode(server.call(RANGE, &sorted).body).unwrap();
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true };
    let deleted = server.call("/etcdserverpb.KV/DeleteRange", &delete).body;
    let deleted = pb::DeleteRangeResponse::decode(deleted).unwrap().prev_kvs;
    assert_eq!(deleted.len(), KEYS);
    assert!(deleted.iter().rev().eq(&sorted.kvs));
}

#[test]
fn a_reply_above_the_limit_of_grpc_is_refused() {
    needs::require!(Slow);
    let op = pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(all())) };
    let reply =
        filled().call(TXN, &pb::TxnRequest { success: vec![op; 128], ..Default::default() });
    assert_eq!(reply.code, tonic::Code::ResourceExhausted as i32);
    assert!(reply.message.contains("larger than max"), "{}", reply.message);
}

fn anonymous_bytes(server: &Daemon) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", server.pid())).unwrap();
    let (_, rest) = status.split_once("RssAnon:").unwrap();
    rest.split_whitespace().next().unwrap().parse::<usize>().unwrap() << 10
}

fn grpc_length(server: &Daemon, path: &str, message: &impl Message) -> usize {
    let mut length = 0;
    Call::begin(server, path, message).read(|data| length += data.len()).unwrap();
    length
}

fn json_length(server: &Daemon) -> usize {
    let mut stream = TcpStream::connect(server.client).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let body = r#"{"key":"aw==","range_end":"bA=="}"#;
    let head = "POST /v3/kv/range HTTP/1.1\r\nHost: localhost\r\nConnection: close";
    write!(stream, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    assert!(text.ends_with(&format!("}}],\"count\":\"{KEYS}\"}}\r\n0\r\n\r\n")));
    text.len()
}

#[test]
fn many_lists_of_every_kind_stay_within_the_budget() {
    needs::require!(Slow);
    let server = &filled();
    let request = Some(pb::request_op::Request::RequestRange(all()));
    let txn = &pb::TxnRequest { success: vec![pb::RequestOp { request }], ..Default::default() };
    let list = |n: usize| match n % 4 {
        0 => grpc_length(server, RANGE, &all()),
        1 => grpc_length(server, "/etcdserverpb.KV/RangeStream", &all()),
        2 => grpc_length(server, TXN, txn),
        _ => json_length(server),
    };
    let (before, mut peak) = (anonymous_bytes(server), 0);
    std::thread::scope(|scope| {
        let lists: Vec<_> = (0..20).map(|n| scope.spawn(move || list(n))).collect();
        while !lists.iter().all(|list| list.is_finished()) {
            peak = peak.max(anonymous_bytes(server));
            server.assert_serves();
        }
        for list in lists {
            assert!(list.join().unwrap() > KEYS * VALUE_BYTES);
        }
    });
    println!("anonymous memory: {} MiB before, {} MiB at most", before >> 20, peak >> 20);
    assert!(peak < before + BUDGET);
}
