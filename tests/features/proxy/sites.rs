//! Sends what the pages of other sites can send, to a member and through each proxy.

use std::net::SocketAddr;

use super::{Front, behind, forward, grpc};
use crate::kit::process::{http, http_with};
use crate::kit::server::{Kind, Member, get};

const SITE: (&str, &str) = ("Origin", "https://site.example");
const REBOUND: (&str, &str) = ("Host", "site.example");
const ALL_KEYS: &str = r#"{"key":"AA==","range_end":"AA=="}"#;

fn address(url: &str) -> SocketAddr {
    url.trim_start_matches("http://").parse().unwrap()
}

/// Posts as a form does, for which a browser asks no permission. Returns the status.
fn post(to: SocketAddr, path: &str, headers: &[(&str, &str)]) -> u16 {
    let headers = [headers, &[("Content-Type", "text/plain")]].concat();
    http_with(to, "POST", path, &headers, ALL_KEYS).unwrap().status
}

/// Returns the status of a WebSocket's handshake.
async fn socket(to: SocketAddr, headers: &[(&str, &str)]) -> u16 {
    use tokio_tungstenite::tungstenite::{Error, client::IntoClientRequest};
    let mut request = format!("ws://{to}/v3/watch").into_client_request().unwrap();
    for (name, value) in headers {
        let name: ::http::HeaderName = name.parse().unwrap();
        request.headers_mut().insert(name, value.parse().unwrap());
    }
    let stream = tokio::net::TcpStream::connect(to).await.unwrap();
    match tokio_tungstenite::client_async(request, stream).await {
        Ok((_, response)) => response.status().as_u16(),
        Err(Error::Http(response)) => response.status().as_u16(),
        Err(error) => panic!("{error}"),
    }
}

async fn assert_closed(to: SocketAddr) {
    let rebound = [REBOUND, ("Origin", "http://site.example")];
    for page in [&[SITE][..], &[("Origin", "null")], &rebound] {
        for path in ["/v3/kv/range", "/v3/kv/deleterange", "/v3beta/kv/deleterange", "/v2/keys/q"] {
            assert_eq!(post(to, path, page), 403, "{path} from {page:?}");
        }
        assert_eq!(http(to, "OPTIONS", "/v3/kv/range", page).status, 403, "{page:?}");
    }
    assert_eq!(http(to, "GET", "/v2/keys/", &[SITE]).status, 403);
    assert_eq!(socket(to, &[SITE]).await, 403);
    assert_eq!(socket(to, &rebound).await, 421);
    // A browser names no origin in these.
    assert_eq!(http(to, "GET", "/v2/keys/", &[REBOUND]).status, 421);
    let embedded = [("Sec-Fetch-Site", "cross-site"), ("Sec-Fetch-Dest", "script")];
    assert_eq!(http(to, "GET", "/v2/keys/", &embedded).status, 403);

    let probe = http(to, "GET", "/health", &[REBOUND]);
    assert_eq!(probe.status, 200);
    assert!(!probe.headers.contains_key("access-control-allow-origin"), "{probe:?}");
}

#[tokio::test]
async fn by_default_no_page_of_another_site_gets_in() {
    let member = Member::with_flags(Kind::Memory, &["--enable-v2"]).await;
    member.api().put("k", "v").await;
    let endpoints = format!("--endpoints={}", member.endpoint());
    let gateway = Front::start(&["gateway", "start", &endpoints]).await;
    for to in [address(&member.endpoint()), gateway.address] {
        assert_closed(to).await;
        assert_eq!(post(to, "/v3/kv/range", &[REBOUND]), 200);
        assert_eq!(http(to, "GET", "/v2/keys/", &[]).status, 200);
        assert_eq!(socket(to, &[]).await, 101);
        assert_eq!(socket(to, &[("Origin", &format!("http://{to}"))]).await, 101);
    }
    assert_eq!(member.api().range(get("k")).await.unwrap().count, 1);
}

/// etcd lets every site in, so the proxies have to refuse by themselves.
#[tokio::test]
async fn nor_does_it_through_a_proxy() {
    for kind in behind() {
        let member = Member::with_flags(kind, &["--cors=*"]).await;
        member.api().put("k", "v").await;
        let front = forward::before(&member, &["--proxy=on"]).await;
        assert_closed(front.address).await;
        assert_eq!(post(front.address, "/v3/kv/range", &[REBOUND]), 200);
        assert_closed(grpc::front(&member, &[]).await.address).await;
        assert_eq!(member.api().range(get("k")).await.unwrap().count, 1);
    }
}

#[tokio::test]
async fn flags_let_a_site_and_an_alias_in() {
    let flags = ["--cors=https://site.example:443", "--host-whitelist=*,alias.example"];
    let member = Member::with_flags(Kind::Memory, &[flags[0], flags[1], "--enable-v2"]).await;
    let to = address(&member.endpoint());
    let alias = [("Host", "alias.example:1"), ("Origin", "http://alias.example:1")];
    assert_eq!([socket(to, &[SITE]).await, socket(to, &alias).await], [101; 2]);
    assert_eq!(http(to, "GET", "/v2/keys/", &alias[..1]).status, 200);

    // A proxy's `--cors` needs none at the members.
    let closed = Member::start(Kind::Memory).await;
    let front = forward::before(&closed, &[flags[0], "--proxy=on"]).await;
    for (to, member) in [(to, &member), (front.address, &closed)] {
        member.api().put("k", "v").await;
        assert_eq!(post(to, "/v3/kv/deleterange", &[("Origin", "https://other.example")]), 403);
        assert_eq!(member.api().range(get("k")).await.unwrap().count, 1);
        let asked = http(to, "OPTIONS", "/v3/kv/deleterange", &[SITE]);
        assert_eq!(asked.headers["access-control-allow-origin"], SITE.1);
        assert_eq!(post(to, "/v3/kv/deleterange", &[SITE]), 200);
        assert_eq!(member.api().range(get("k")).await.unwrap().count, 0);
        assert_eq!(post(to, "/console/api/session", &[SITE]), 403);
    }
}

#[tokio::test]
async fn the_peer_port_takes_no_page_and_knows_its_stored_name() {
    let member = Member::with_flags(Kind::Memory, &["--cors=*"]).await;
    let to = address(&member.peer_url());
    assert_eq!(post(to, "/raft", &[SITE]), 403);
    assert_eq!(post(to, "/raft", &[REBOUND, ("Origin", "http://site.example")]), 403);
    assert_eq!(http(to, "GET", "/raft/stream/message/1", &[REBOUND]).status, 421);
    assert_eq!(http(to, "GET", "/members", &[REBOUND]).status, 200);

    let moved = [("Host", "moved.invalid:1")];
    assert_eq!(http(to, "GET", "/raft/probing", &moved).status, 421);
    let mut api = member.api();
    let id = api.range(get("k")).await.unwrap().header.unwrap().member_id;
    let peer_ur_ls = vec!["http://moved.invalid:1".to_owned()];
    let update = quorate_proto::etcdserverpb::MemberUpdateRequest { id, peer_ur_ls };
    api.cluster.member_update(update).await.unwrap();
    api.put("applied", "").await;
    assert_eq!(http(to, "GET", "/raft/probing", &moved).status, 200);
}
