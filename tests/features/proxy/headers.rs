//! Tests that members and proxies spell HTTP/1.1 response headers as etcd does.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use super::{forward, grpc};
use crate::kit::peers;
use crate::kit::ports::free_address;
use crate::kit::server::{Kind, Member, TIMEOUT};

/// Checks that the reply to a GET has the headers `names`, and none in lower case.
fn has(address: &str, path: &str, headers: &str, names: &[&str]) {
    let mut stream = TcpStream::connect(address.trim_start_matches("http://")).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let lines = BufReader::new(stream).lines().map(Result::unwrap);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    for name in names {
        assert!(
            head.iter().any(|line| line.starts_with(&format!("{name}: "))),
            "{name} of {path}: {head:?}"
        );
    }
    assert!(head.iter().all(|line| line.starts_with(char::is_uppercase)), "{path}: {head:?}");
}

#[tokio::test]
async fn all_ports_spell_headers_as_etcd() {
    let etcd = peers::release(peers::FOLLOWED).map(|_| Kind::Etcd);
    for kind in [Kind::Memory].into_iter().chain(etcd) {
        let metrics = format!("http://{}", free_address());
        let member = Member::with_flags(kind, &[&format!("--listen-metrics-urls={metrics}")]).await;
        let front = grpc::front(&member, &[]).await;
        for address in [member.client_url(), metrics, front.address.to_string()] {
            has(&address, "/health", "", &["Content-Type", "Content-Length", "Date"]);
        }
        has(&member.peer_url(), "/members", "", &["X-Etcd-Cluster-Id"]);
        let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                       Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Protocol: Bearer, t\r\n";
        has(
            &member.client_url(),
            "/v3/watch",
            upgrade,
            &["Upgrade", "Sec-WebSocket-Accept", "Sec-WebSocket-Protocol"],
        );
    }
}

#[tokio::test]
async fn the_v2_api_spells_headers_as_etcd() {
    let member = Member::with_flags(Kind::Memory, &["--enable-v2", "--cors=*"]).await;
    let front = forward::before(&member, &["--proxy=on", "--cors=*"]).await;
    let names = [
        "X-Etcd-Cluster-Id",
        "X-Etcd-Index",
        "X-Raft-Index",
        "X-Raft-Term",
        "Access-Control-Allow-Origin",
    ];
    for address in [member.client_url(), front.address.to_string()] {
        // hyper answers the watch, but not the plain read.
        for path in ["/v2/keys/a?wait=true", "/v2/keys/"] {
            has(&address, path, "", &names);
        }
    }
}
