//! Tests the forwarding proxy, `--proxy on|readonly`.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Instant;

use quorate_proto::etcdserverpb as pb;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Code;

use super::Front;
use crate::kit::deadlines::{ATTEMPT, BRIEFLY};
use crate::kit::ports::free_address;
use crate::kit::process::{Http, Setup, http};
use crate::kit::rig::wait_for;
use crate::kit::server::{Kind, Member, TIMEOUT, error, get, op, put_of, revision};

/// A proxy for the members with these peer URLs.
pub async fn proxy(data_dir: &Path, initial_cluster: &str, flags: &[&str]) -> Front {
    let address = free_address();
    let data_dir = format!("--data-dir={}", data_dir.display());
    let cluster = format!("--initial-cluster={initial_cluster}");
    let listen = format!("--listen-client-urls=http://{address}");
    Front::at(address, &[&data_dir, &cluster, &listen], flags).await
}

pub async fn before(member: &Member, flags: &[&str]) -> Front {
    let data_dir = member.scratch().join(format!("proxy-{}", free_address().port()));
    proxy(&data_dir, &format!("default={}", member.peer_url()), flags).await
}

fn post(to: SocketAddr, path: &str, body: &str) -> Http {
    send(to, "POST", path, body)
}

pub fn send(to: SocketAddr, method: &str, path: &str, body: &str) -> Http {
    use std::io::{Read, Write};
    let mut stream = std::net::TcpStream::connect(to).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let length = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {length}\r\n"
    );
    write!(stream, "{head}\r\n{body}").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    Http { status, headers: Default::default(), body: body.to_owned() }
}

#[tokio::test]
async fn http_and_grpc_pass() {
    let old = needs::Need::Etcd34.is_met().then_some(Kind::Etcd34);
    for kind in crate::kit::server::subjects().into_iter().chain(old) {
        let member = Member::start(kind).await;
        let front = before(&member, &["--proxy=on"]).await;
        let mut api = front.api();
        let written = api.put("k", "v").await;
        let mut watching = api.watching();
        watching
            .created(pb::WatchCreateRequest {
                key: "k".into(),
                start_revision: written,
                ..Default::default()
            })
            .await;
        assert_eq!(watching.next().await.events.len(), 1);
        let found = post(front.address, "/v3/kv/range", r#"{"key":"aw=="}"#);
        assert!(found.status == 200 && found.body.contains(r#""value":"dg==""#), "{found:?}");
        let version = http(front.address, "GET", "/version", &[]);
        assert!(version.body.contains("etcdserver"), "{version:?}");
        let endpoints = http(front.address, "GET", "/v2/config/local/proxy", &[]);
        assert_eq!(endpoints.body, format!("{{\"endpoints\":[\"{}\"]}}\n", member.client_url()));
        let metrics = http(front.address, "GET", "/metrics", &[]).body;
        assert!(
            metrics.contains("etcd_proxy_handled_total{code=\"200\",method=\"POST\"} 1"),
            "{metrics}"
        );
    }
}

/// Machines go on with etcd's own proxy while their members change to Quorate.
#[tokio::test]
async fn the_proxy_of_etcd_finds_members_of_quorate() {
    needs::require!(Etcd34);
    let member = Member::with_flags(Kind::Memory, &["--enable-v2=true"]).await;
    let address = free_address();
    let cluster = format!("--initial-cluster=default={}", member.peer_url());
    let listen = format!("--listen-client-urls=http://{address}");
    let etcd = Kind::Etcd34.program();
    let front = Front::of(&etcd, address, &["--proxy=on", &cluster, &listen], &[]).await;
    let put = http(front.address, "PUT", "/v2/keys/k?value=v", &[]);
    assert_eq!(put.status, 201, "{put:?}");
    let got = http(front.address, "GET", "/v2/keys/k?quorum=true", &[]);
    assert!(got.status == 200 && got.body.contains(r#""value":"v""#), "{got:?}");
}

#[tokio::test]
async fn each_event_of_a_stream_arrives_at_once() {
    // The API of v2, whose streams the old proxy held back.
    let kind = if needs::Need::Etcd34.is_met() { Kind::Etcd34 } else { Kind::Memory };
    let member = Member::with_flags(kind, &["--enable-v2=true"]).await;
    let front = before(&member, &["--proxy=on"]).await;
    let mut stream = TcpStream::connect(front.address).await.unwrap();
    let request = "GET /v2/keys/k?wait=true&stream=true HTTP/1.1\r\nHost: localhost\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let (mut read, mut buffer) = (String::new(), vec![0; 4096]);
    for value in ["one", "two", "three"] {
        let deadline = Instant::now() + TIMEOUT;
        while !read.contains(&format!("\"value\":\"{value}\"")) {
            assert!(Instant::now() < deadline, "no event {value}: {read}");
            // The watch may begin only now, so it is told again.
            let path = format!("/v2/keys/k?value={value}");
            assert!(http(front.address, "PUT", &path, &[]).status < 300);
            let next = tokio::time::timeout(BRIEFLY, stream.read(&mut buffer));
            if let Ok(len) = next.await {
                read += std::str::from_utf8(&buffer[..len.unwrap()]).unwrap();
            }
        }
    }
}

#[tokio::test]
async fn a_read_only_proxy_changes_nothing() {
    let member = Member::start(Kind::Memory).await;
    let written = member.api().put("k", "v").await;
    let front = before(&member, &["--proxy=readonly"]).await;
    let mut api = front.api();
    assert_eq!(revision(api.range(get("k")).await.unwrap().header), written);
    let reads = vec![op::range(get("k"))];
    assert!(api.txn(vec![], reads.clone(), vec![]).await.unwrap().succeeded);
    let text = "this proxy is read-only: /etcdserverpb.KV/Txn is not served";
    let refused = api.txn(vec![], reads, vec![op::put("k", "w")]).await.unwrap_err();
    assert_eq!(refused, error(Code::Unimplemented, text));
    assert_eq!(api.kv.put(put_of("k")).await.unwrap_err().code(), Code::Unimplemented);
    assert!(
        !api.watching()
            .created(pb::WatchCreateRequest { key: "k".into(), ..Default::default() })
            .await
            .canceled
    );
    assert_eq!(post(front.address, "/v3/kv/range", r#"{"key":"aw=="}"#).status, 200);
    let refused = post(front.address, "/v3/kv/put", r#"{"key":"aw=="}"#);
    assert_eq!((refused.status, &*refused.body), (501, ""));
    let snapshot = api.maintenance.snapshot(pb::SnapshotRequest {}).await;
    assert_eq!(snapshot.unwrap_err().code(), Code::Unimplemented);
    assert_eq!(post(front.address, "/v3/maintenance/snapshot", "{}").status, 501);
    assert_eq!(http(front.address, "DELETE", "/v2/keys/k", &[]).status, 501);
    assert_eq!(revision(member.api().range(get("k")).await.unwrap().header), written);
}

#[tokio::test]
async fn a_proxy_follows_its_cluster_through_the_replacement_of_all_members() {
    needs::require!(Slow);
    // With this check, the old member stays until the new one has been there for five seconds.
    let unchecked = "--strict-reconfig-check=false";
    let old = Setup::new(&[unchecked]);
    let mut daemon = old.start();
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data");
    let initial = format!("m=http://{}", old.peer);
    let front = proxy(&data_dir, &initial, &["--proxy=on", "--proxy-refresh-interval=100"]).await;
    let mut api = front.api();
    api.put("k", "v").await;

    let new = Setup::new(&[]);
    let new_url = format!("http://{}", new.peer);
    let add = pb::MemberAddRequest { peer_ur_ls: vec![new_url.clone()], is_learner: false };
    api.cluster.member_add(add).await.unwrap();
    let args = ["--name=n", "--initial-cluster-state=existing", unchecked].map(str::to_owned);
    let cluster = format!("--initial-cluster={initial},n={new_url}");
    let new = Setup { args: args.into_iter().chain([cluster]).collect(), ..new };
    let _new = new.start();
    let members = api.cluster.member_list(pb::MemberListRequest::default()).await.unwrap();
    let members = members.into_inner().members;
    let id = members.iter().find(|member| member.name == "m").unwrap().id;
    wait_for("the old member to go", || {
        let mut cluster = api.cluster.clone();
        async move {
            let removed = cluster.member_remove(pb::MemberRemoveRequest { id }).await;
            removed.map(drop).map_err(|status| status.message().to_owned())
        }
    })
    .await;
    assert!(daemon.wait().success(), "a member that was removed ends by itself");
    wait_for("the new member behind the proxy", || {
        let mut kv = api.kv.clone();
        async move {
            // A put that was passed on to the old leader is answered only at the end of its time.
            let put = tokio::time::timeout(ATTEMPT, kv.put(put_of("k"))).await;
            let put = put.map_err(|error| error.to_string())?;
            put.map(drop).map_err(|error| error.to_string())
        }
    })
    .await;
    // The new URL is kept, and a new start uses it, whatever the flags say.
    let kept = format!("{{\"PeerURLs\":[\"{new_url}\"]}}");
    wait_for("the new URL to be kept", || async {
        let file = std::fs::read_to_string(data_dir.join("proxy/cluster")).unwrap();
        if file == kept { Ok(()) } else { Err(file) }
    })
    .await;
    drop(front);
    let again = proxy(&data_dir, &initial, &["--advertise-client-urls=http://localhost:1"]).await;
    again.api().put("k", "w").await;
}

#[tokio::test]
async fn without_members_the_proxy_says_so() {
    let nobody = free_address();
    let dir = tempfile::tempdir().unwrap();
    // A start as a member that failed leaves this.
    std::fs::create_dir_all(dir.path().join("member")).unwrap();
    std::fs::write(dir.path().join("member/lock"), "1").unwrap();
    let front = proxy(dir.path(), &format!("x=http://{nobody}"), &["--proxy=on"]).await;
    assert!(!dir.path().join("member").exists());
    let page = http(front.address, "GET", "/v2/keys/k", &[]);
    let text = r#"{"message":"httpproxy: zero endpoints currently available"}"#;
    assert_eq!((page.status, &*page.body), (503, text));
    let refused = front.api().range(get("k")).await.unwrap_err();
    assert_eq!(refused, error(Code::Unavailable, "no member can be reached"));
}
