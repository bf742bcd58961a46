//! Tests a member behind HTTP/2 reverse proxies, which enforce the protocol more strictly than gRPC
//! clients do.

use futures_util::future::join_all;
use quorate_proto::etcdserverpb as pb;

use crate::features::proxy::Front;
use crate::kit::ports::free_address;
use crate::kit::server::{Api, Kind, Member, get, kv};

async fn nghttpx(member: &Member) -> Front {
    let address = free_address();
    let frontend = format!("--frontend={},{};no-tls", address.ip(), address.port());
    let backend = format!("--backend=127.0.0.1,{};;proto=h2", member.client_port);
    let flags = ["--conf=/dev/null", "--single-process", "--no-ocsp", &frontend, &backend];
    Front::of(&needs::path("nghttpx"), address, &flags, &[]).await
}

/// HAProxy before 2.6.17 ends a backend connection with INTERNAL_ERROR if trailers arrive while its
/// buffers are full (<https://github.com/haproxy/haproxy/issues/2388>). So a buffer holds more than
/// the test has in flight.
async fn haproxy(member: &Member) -> Front {
    let (address, port) = (free_address(), member.client_port);
    let config = member.scratch().join("haproxy.cfg");
    let text = format!(
        "global
            maxconn 100
            tune.bufsize 4194304
        listen etcd
            mode http
            timeout connect 1m
            timeout client 1m
            timeout server 1m
            bind {address} proto h2
            server member 127.0.0.1:{port} proto h2\n"
    );
    std::fs::write(&config, text).unwrap();
    Front::of(&needs::path("haproxy"), address, &["-db", "-f", config.to_str().unwrap()], &[]).await
}

/// nghttpx sends the request together with its preface, and insists that the member's first frame
/// is SETTINGS.
#[tokio::test]
async fn a_large_first_put_passes_nghttpx() {
    needs::require!(Program("nghttpx"));
    let member = Member::start(Kind::Memory).await;
    let value = "v".repeat(40_000);
    for round in 0..100 {
        // A new process has no backend connection to reuse.
        let front = nghttpx(&member).await;
        assert_eq!(front.api().put("key", &value).await, round + 2);
    }
}

#[tokio::test]
async fn mixed_traffic_passes_nghttpx() {
    needs::require!(Program("nghttpx"));
    let member = Member::start(Kind::Memory).await;
    mixed_traffic(&nghttpx(&member).await).await;
}

#[tokio::test]
async fn mixed_traffic_passes_haproxy() {
    needs::require!(Program("haproxy"));
    let member = Member::start(Kind::Memory).await;
    mixed_traffic(&haproxy(&member).await).await;
}

/// Puts, ranges, watches and cancelled streams, all on one connection.
async fn mixed_traffic(front: &Front) {
    let channel = &front.api().channel;
    let workers = [5, 300, 16_384, 40_000, 200_000, 1_000_000].map(|size| async move {
        let (mut api, key) = (Api::new(channel.clone()), format!("key-{size}"));
        for letter in 'a'..='j' {
            let value = letter.to_string().repeat(size);
            // Dropped at the end of the round, which resets its stream.
            let mut watching = api.watching();
            watching
                .created(pb::WatchCreateRequest { key: key.clone().into(), ..Default::default() })
                .await;
            let revision = api.put(&key, &value).await;
            let event = kv(watching.next().await.events[0].kv.as_ref().unwrap());
            let read = kv(&api.range(get(&key)).await.unwrap().kvs[0]);
            for pair in [event, read] {
                assert_eq!(pair.mod_revision, revision);
                assert!(pair.value == value.as_bytes(), "{key} has another value");
            }
        }
    });
    join_all(workers).await;
}
