//! Tests the proxy in front of mock members.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode};
use prost::Message;
use quorate_client::frame::{HEADER, encoded};
use quorate_client::{CallError, Stream, methods};
use quorate_proto::etcdserverpb as pb;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::*;
use crate::web::test_support::{TIMEOUT, client, start};
use crate::web::{collect, text};

/// A mock member, which responds to a call only when the test allows it.
#[derive(Clone)]
struct Played(Arc<Play>);

struct Play {
    calls: AtomicU32,
    may_answer: Semaphore,
    answer: fn(&str, Bytes) -> Result<Bytes, Status>,
}

impl Service for Played {
    async fn answer(&self, request: Request<RequestBody>, _: Origin) -> Response<Body> {
        let path = request.uri().path().to_owned();
        let frame = request_frame(request.into_body(), 1 << 20).await.unwrap();
        if pb::RangeRequest::decode(&frame[HEADER..]).is_ok_and(|range| range.key == "health") {
            // Health probes are not counted as calls.
            drop(self.0.may_answer.acquire().await);
            return reply(encoded(&pb::RangeResponse::default()));
        }
        self.0.calls.fetch_add(1, Ordering::Relaxed);
        self.0.may_answer.acquire().await.unwrap().forget();
        match (self.0.answer)(&path, frame.slice(HEADER..)) {
            Ok(frame) => reply(frame),
            Err(status) => status.response(),
        }
    }
}

/// Starts a proxy in front of identical mock members. Returns the proxy, a client of it, and the
/// members.
async fn proxied(
    members: usize,
    answer: fn(&str, Bytes) -> Result<Bytes, Status>,
) -> (Proxy, Client, Vec<Played>) {
    let threads = Threads::start().unwrap();
    let (mut played, mut endpoints) = (Vec::new(), Vec::new());
    for _ in 0..members {
        let play = Play { calls: AtomicU32::new(0), may_answer: Semaphore::new(0), answer };
        played.push(Played(Arc::new(play)));
        endpoints.push(start(&threads, played.last().unwrap().clone()).await);
    }
    let words = ["quorate", "grpc-proxy", "start", "--endpoints", &endpoints.join(",")];
    let words = words.map(str::to_owned);
    let Ok(crate::Program::GrpcProxy(crate::GrpcProxyCommand::Start(options))) =
        crate::Program::parse(&words)
    else {
        panic!("{words:?}")
    };
    let endpoints = options.endpoints().await.unwrap();
    let dialer = options.dialer().unwrap();
    let upstreams = (0..threads.count()).map(|_| Upstreams::new(&dialer, &endpoints)).collect();
    let (proxy, _) = options.proxy(upstreams, None).unwrap();
    let address = start(&threads, proxy.clone()).await;
    (proxy, client(&address), played)
}

/// The lease is granted while the answer to the first keep-alive is on its way.
#[tokio::test]
async fn a_renewal_is_shared_by_those_who_have_asked_before_it() {
    static TTL: AtomicU32 = AtomicU32::new(0);
    let (proxy, client, members) = proxied(1, |path, request| {
        assert_eq!(path, methods::LEASE_KEEP_ALIVE.path());
        let pb::LeaseKeepAliveRequest { id } = Message::decode(request).unwrap();
        let ttl = TTL.swap(9, Ordering::Relaxed).into();
        Ok(encoded(&pb::LeaseKeepAliveResponse { id, ttl, ..Default::default() }))
    })
    .await;
    let calls = || members[0].0.calls.load(Ordering::Relaxed);
    let mut streams: Vec<Stream<_, pb::LeaseKeepAliveResponse>> = Vec::new();
    for earlier in 0..10 {
        let mut stream = client.stream(methods::LEASE_KEEP_ALIVE).await.unwrap();
        stream.send_message(&pb::LeaseKeepAliveRequest { id: 5 }).unwrap();
        streams.push(stream);
        let all_wait = async {
            while calls() == 0 || proxy.0.renewals.waiting() < earlier {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(TIMEOUT, all_wait).await.unwrap();
    }
    members[0].0.may_answer.add_permits(2);
    for (earlier, stream) in streams.iter_mut().enumerate() {
        let reply = timeout(TIMEOUT, stream.message()).await.unwrap().unwrap().unwrap();
        assert_eq!((reply.id, reply.ttl), (5, if earlier == 0 { 0 } else { 9 }));
    }
    assert_eq!(calls(), 2);
}

#[tokio::test]
async fn what_was_answered_before_a_loss_of_permissions_is_not_shown() {
    let (_, client, members) = proxied(1, |_, _| Ok(encoded(&pb::RangeResponse::default()))).await;
    members[0].0.may_answer.add_permits(10);
    let calls = || members[0].0.calls.load(Ordering::Relaxed);
    for revision in [0, 3] {
        let before = calls();
        let (key, serializable) = ("k".into(), true);
        let range = pb::RangeRequest { key, serializable, revision, ..Default::default() };
        client.call(methods::RANGE, &range).await.unwrap();
        let revocation = pb::AuthRoleRevokePermissionRequest::default();
        client.call(methods::ROLE_REVOKE_PERMISSION, &revocation).await.unwrap();
        client.call(methods::RANGE, &range).await.unwrap();
        // A grant may replace a read permission with a write-only one.
        let grant = pb::AuthRoleGrantPermissionRequest::default();
        client.call(methods::ROLE_GRANT_PERMISSION, &grant).await.unwrap();
        client.call(methods::RANGE, &range).await.unwrap();
        assert_eq!(calls(), before + 5);
    }
}

#[tokio::test]
async fn a_lease_outlives_a_member_that_hangs() {
    let (_, client, members) = proxied(2, |_, request| {
        let pb::LeaseKeepAliveRequest { id } = Message::decode(request).unwrap();
        Ok(encoded(&pb::LeaseKeepAliveResponse { id, ttl: 9, ..Default::default() }))
    })
    .await;
    // The first member never answers. If the second is slow, the proxy asks both again.
    members[1].0.may_answer.add_permits(1 << 20);
    let mut stream = client.stream(methods::LEASE_KEEP_ALIVE).await.unwrap();
    stream.send_message(&pb::LeaseKeepAliveRequest { id: 5 }).unwrap();
    let reply = timeout(TIMEOUT, stream.message()).await.unwrap().unwrap().unwrap();
    assert_eq!((reply.id, reply.ttl), (5, 9));
    assert_ne!(members[0].0.calls.load(Ordering::Relaxed), 0, "it was asked first");
}

#[tokio::test]
async fn a_write_that_may_have_been_executed_is_not_repeated() {
    let (_, client, members) =
        proxied(3, |_, _| Err(Status::new(code::UNAVAILABLE, "etcdserver: request timed out")))
            .await;
    members.iter().for_each(|member| member.0.may_answer.add_permits(10));
    let calls = || members.iter().map(|member| member.0.calls.load(Ordering::Relaxed)).sum::<u32>();
    let error = client.call(methods::PUT, &pb::PutRequest::default()).await.unwrap_err().error;
    assert!(
        matches!(&error, CallError::Status { code: 14, message } if message == "etcdserver: request timed out")
    );
    assert_eq!(calls(), 1);
    client.call(methods::RANGE, &pb::RangeRequest::default()).await.unwrap_err();
    assert_eq!(calls(), 4, "a read is tried everywhere");
    client.call(methods::TXN, &pb::TxnRequest::default()).await.unwrap_err();
    assert_eq!(calls(), 7, "so is a transaction without writes");
}

#[tokio::test]
async fn a_stream_that_a_member_refuses_at_once_goes_to_another() {
    static ASKED: AtomicU32 = AtomicU32::new(0);
    let (_, client, members) = proxied(2, |_, _| match ASKED.fetch_add(1, Ordering::Relaxed) {
        0 => Err(Status::new(code::UNAVAILABLE, "etcdserver: server stopped")),
        _ => Ok(encoded(&pb::SnapshotResponse { blob: "b".into(), ..Default::default() })),
    })
    .await;
    members.iter().for_each(|member| member.0.may_answer.add_permits(1));
    let mut stream = client.stream(methods::SNAPSHOT).await.unwrap();
    stream.send_message(&pb::SnapshotRequest {}).unwrap();
    stream.finish();
    let reply = timeout(TIMEOUT, stream.message()).await.unwrap().unwrap();
    assert_eq!(reply.unwrap().blob, "b");
}

/// A mock member that returns its name as its metrics.
#[derive(Clone)]
struct Named(&'static str);

impl Service for Named {
    async fn answer(&self, _: Request<RequestBody>, _: Origin) -> Response<Body> {
        text(StatusCode::OK, "text/plain", self.0)
    }
}

#[tokio::test]
async fn metrics_are_those_of_the_members_of_now() {
    let (proxy, ..) = proxied(1, |_, _| panic!("nobody asks this member")).await;
    let address = start(&Threads::start().unwrap(), Named("new")).await;
    let dialer =
        Dialer::new(quorate_client::Options { dial_timeout: TIMEOUT, ..Default::default() })
            .unwrap();
    let upstreams = &proxy.0.upstreams[0];
    upstreams.replace(&dialer, &[address.parse().unwrap()]);
    let request = Request::builder().uri("/metrics").body(()).unwrap();
    let page = timeout(TIMEOUT, proxy.0.pages.answer(&request, upstreams)).await.unwrap();
    assert_eq!(collect(page.into_body(), 100).await.unwrap(), "new");
}

#[tokio::test]
async fn an_unknown_method_is_refused_as_by_a_member() {
    let (_, client, _members) = proxied(1, |_, _| panic!("nobody asks the member")).await;
    for (path, text) in [
        ("/etcdserverpb.KV/Nope", "unknown method Nope for service etcdserverpb.KV"),
        ("/x.Y/Z", "unknown service x.Y"),
    ] {
        let method = quorate_client::Method::<pb::PutRequest, pb::PutResponse>::new(path);
        let error = client.call(method, &pb::PutRequest::default()).await.unwrap_err().error;
        assert_eq!((error.code(), error.message()), (code::UNIMPLEMENTED, text.to_owned()));
    }
}

#[tokio::test]
async fn a_compressed_call_has_a_compressed_reply() {
    fn compressed() -> Bytes {
        Bytes::from_static(&[1, 0, 0, 0, 1, 9])
    }
    let (_, client, members) = proxied(1, |_, _| Ok(compressed())).await;
    members[0].0.may_answer.add_permits(1);
    let passing = client.pass(methods::PUT.into(), &HeaderMap::new()).await.unwrap();
    let mut send = passing.send;
    send.send_data(compressed(), true).unwrap();
    let response = timeout(TIMEOUT, passing.response).await.unwrap().unwrap();
    assert_eq!(response.headers()["grpc-encoding"], "gzip");
    assert_eq!(response.into_body().data().await.unwrap().unwrap(), compressed());
}

#[tokio::test]
async fn a_member_that_hangs_gets_no_calls_until_it_answers_a_probe() {
    let (proxy, _, members) = proxied(2, |_, _| Ok(encoded(&pb::PutResponse::default()))).await;
    members[1].0.may_answer.add_permits(1 << 20);
    let put = async |client: Arc<Client>| {
        let request = encoded(&pb::PutRequest::default());
        client.forward(methods::PUT.into(), &HeaderMap::new(), request).await.unwrap();
    };
    let calls = || members[0].0.calls.load(Ordering::Relaxed);
    let arrived = async {
        while calls() == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        () = put(proxy.0.upstreams[0].client()) => panic!("the first member does not answer"),
        arrived = timeout(TIMEOUT, arrived) => arrived.unwrap(),
    }
    for upstreams in &proxy.0.upstreams {
        for client in [
            upstreams.client(),
            upstreams.client(),
            upstreams.bulk_client(),
            upstreams.bulk_client(),
        ] {
            timeout(TIMEOUT, put(client)).await.unwrap();
        }
    }
    assert_eq!(calls(), 1);
    members[0].0.may_answer.add_permits(10);
    let is_used_again = async {
        while calls() == 1 {
            put(proxy.0.upstreams[0].client()).await;
        }
    };
    timeout(TIMEOUT, is_used_again).await.unwrap();
}

#[tokio::test]
async fn the_proxy_is_healthy_with_authentication_and_a_member_that_hangs() {
    let (proxy, _, members) = proxied(3, |_, _| {
        Err(Status::new(code::INVALID_ARGUMENT, "etcdserver: user name is empty"))
    })
    .await;
    members[1..].iter().for_each(|member| member.0.may_answer.add_permits(10));
    let request = Request::get("/health").body(()).unwrap();
    assert_eq!(
        proxy.0.pages.answer(&request, &proxy.0.upstreams[0]).await.status(),
        StatusCode::OK
    );
}
