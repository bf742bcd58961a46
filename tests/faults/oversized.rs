//! Tests that a transaction with too many operations is refused before it is decoded whole, by a
//! member, its JSON gateway and the gRPC proxy.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use prost::Message;
use quorate_proto::etcdserverpb as pb;

use crate::features::proxy::Front;
use crate::kit::deck::flag;
use crate::kit::login::secure;
use crate::kit::process::usage::peak_bytes;
use crate::kit::process::{Setup, runtime, wait_for};
use crate::kit::raw::{TIMEOUT, TXN, call};
use crate::kit::server::{Api, op};

const TOO_MANY: &str = "etcdserver: too many operations in txn request";
const EMPTY_OP: &str = "etcdserver: key not found";

/// Decoded whole, each of the large requests takes more than twice as much.
const GROWTH_MAX: u64 = 40 << 20;

fn txn(success: Vec<pb::RequestOp>) -> Vec<u8> {
    pb::TxnRequest { success, ..<_>::default() }.encode_to_vec()
}

/// Encodes a transaction with `count` copies of `nested`, without building them.
fn around(nested: &[u8], count: usize) -> Vec<u8> {
    let field = |key: u8, content: &[u8]| {
        let mut field = vec![key];
        prost::encode_length_delimiter(content.len(), &mut field).unwrap();
        [&field, content].concat()
    };
    field(0x12, &field(0x22, nested)).repeat(count)
}

/// Requests of about 700,000 empty operations, and their errors.
fn large_requests() -> [(Vec<u8>, &'static str); 3] {
    let empty = |count| txn(vec![pb::RequestOp::default()]).repeat(count);
    [
        (empty(700_000), TOO_MANY),
        (around(&empty(700_000), 1), TOO_MANY),
        // No list is too long.
        (around(&around(&around(&empty(29), 29), 29), 29), EMPTY_OP),
    ]
}

fn post(to: SocketAddr, body: &str) -> String {
    let mut stream = TcpStream::connect(to).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let head = format!("Host: {to}\r\nConnection: close\r\nContent-Length: {}", body.len());
    stream
        .write_all(format!("POST /v3/kv/txn HTTP/1.1\r\n{head}\r\n\r\n{body}").as_bytes())
        .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

#[test]
fn a_member_refuses_without_the_memory_of_the_operations() {
    needs::require!(Slow);
    let setup = Setup::new(&["--bcrypt-cost=4"]);
    let member = setup.start();
    runtime().block_on(async {
        let endpoint = tonic::transport::Endpoint::from_shared(setup.client_url()).unwrap();
        secure(Api::new(endpoint.connect_lazy()), &[]).await;
    });
    let before = peak_bytes(member.pid());
    for (request, error) in large_requests() {
        let reply = member.call_raw(TXN, &request);
        assert_eq!((reply.code, reply.message.as_str()), (3, error));
    }
    let malformed = [&large_requests()[0].0[..], &[0x12]].concat();
    assert_eq!(member.call_raw(TXN, &malformed).code, 13);
    let answer = post(member.client, &format!(r#"{{"success":[{}{{}}]}}"#, "{},".repeat(700_000)));
    assert!(answer.contains(TOO_MANY), "{answer}");
    let grown = peak_bytes(member.pid()) - before;
    assert!(grown < GROWTH_MAX, "{grown} bytes");
}

#[test]
fn the_grpc_proxy_refuses_without_the_memory_of_the_operations() {
    needs::require!(Slow);
    let member = Setup::new(&[]).start();
    let endpoints = format!("--endpoints={}", member.client);
    for namespace in ["--namespace=", "--namespace=n/"] {
        let front =
            runtime().block_on(Front::start(&["grpc-proxy", "start", &endpoints, namespace]));
        let before = peak_bytes(front.process.id());
        for (request, error) in large_requests() {
            let reply = call(front.address, TXN, None, &request);
            assert_eq!((reply.code, reply.message.as_str()), (3, error), "{namespace}");
        }
        let grown = peak_bytes(front.process.id()) - before;
        assert!(grown < GROWTH_MAX, "{namespace}: {grown} bytes");

        let deep = (0..50).fold(txn(vec![op::put("k", "")]), |nested, _| around(&nested, 1));
        let reply = call(front.address, TXN, None, &deep);
        assert_eq!((reply.code, reply.message), (3, member.call_raw(TXN, &deep).message));

        let puts = |list| (0..50).map(move |key| op::put(&format!("{list}/{key}"), ""));
        let lists = (0..70).map(|list| op::txn(puts(list).collect()));
        let failure = lists.collect::<Vec<_>>();
        let valid = pb::TxnRequest { success: failure.clone(), failure, ..<_>::default() };
        let reply = call(front.address, TXN, None, &valid.encode_to_vec());
        assert_eq!(reply.code, 0, "{namespace}: {}", reply.message);
    }
    assert_eq!(runtime().block_on(async { member.client().count().await }).unwrap(), 2 * 70 * 50);
}

#[test]
fn the_quota_is_checked_first_and_the_refusal_is_audited() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("audit.log");
    let member = Setup::new(&["--quota-backend-bytes=16000000", &flag("audit-log", &log)]).start();
    let puts = |count| txn(vec![op::put("k", "")]).repeat(count);
    assert_eq!(member.call_raw(TXN, &puts(129)).message, TOO_MANY);
    wait_for("the audit log", || {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        if text.contains(TOO_MANY) { Ok(()) } else { Err(text) }
    });
    // Each put costs more than 256 bytes.
    let reply = member.call_raw(TXN, &puts(70_000));
    assert_eq!(reply.message, "etcdserver: mvcc: database space exceeded");
}
