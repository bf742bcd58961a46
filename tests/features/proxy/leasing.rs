//! Tests the leasing proxy, `grpc-proxy start --experimental-leasing-prefix`.
//! `tests/faults/linearizability/leased.rs` checks its responses under load.

use nix::sys::signal::Signal;
use quorate_proto::etcdserverpb as pb;
use tonic::Code;

use super::grpc::{front, metric};
use super::{Front, behind};
use crate::kit::login::secure;
use crate::kit::rig::wait_for;
use crate::kit::server::{Api, Kind, Member, error, get, keys, kv, op, put_of, span};

const PREFIX: &str = "--experimental-leasing-prefix=lease/";

/// The value of a key by a linearizable read.
async fn value(api: &mut Api, key: &str) -> Option<String> {
    let reply = api.range(get(key)).await.unwrap();
    assert_eq!(reply.count, reply.kvs.len() as i64);
    reply.kvs.first().map(|raw| String::from_utf8(kv(raw).value.to_vec()).unwrap())
}

fn leased_reads(front: &Front) -> u64 {
    metric(front, "quorate_grpc_proxy_leased_reads_total")
}

/// Reads `key` until the proxy owns it. It begins without a session, and does not ask again for
/// some time.
async fn own(front: &Front, key: &str) {
    let before = leased_reads(front);
    wait_for("the proxy to own a key", || async {
        value(&mut front.api(), key).await;
        if leased_reads(front) > before { Ok(()) } else { Err(format!("{key} is not owned")) }
    })
    .await;
}

#[tokio::test]
async fn an_owned_key_is_read_without_a_member() {
    for kind in behind() {
        let member = Member::start(kind).await;
        let front = front(&member, &[PREFIX, "--namespace=n/"]).await;
        let mut api = front.api();
        let written = api.put("k", "1").await;
        own(&front, "k").await;
        own(&front, "missing").await;
        let mut outside = member.api();
        let leasing = outside.range(span("n/lease/", "n/lease0")).await.unwrap().kvs;
        assert_eq!(keys(&leasing), ["n/lease/k", "n/lease/missing"]);
        assert_ne!(kv(&leasing[0]).lease, 0);
        // The proxy's own writes change what it knows.
        let changed = api.put("k", "2").await;
        let as_by_a_member = outside.range(get("n/k")).await.unwrap();
        drop((outside, member));
        let reply = api.range(get("k")).await.unwrap();
        let (found, expected) = (kv(&reply.kvs[0]), kv(&as_by_a_member.kvs[0]));
        assert_eq!((&*found.key, &*found.value), (&b"k"[..], &b"2"[..]));
        assert_eq!(
            (found.create_revision, found.mod_revision, found.version),
            (written, changed, 2)
        );
        assert_eq!(expected.version, 2);
        assert!(reply.header.unwrap().revision >= changed);
        assert_eq!(value(&mut api, "missing").await, None);
        let read = api.txn(vec![], vec![op::range(get("k"))], vec![]).await.unwrap();
        assert!(read.succeeded && read.responses.len() == 1);
        api.range(get("other")).await.unwrap_err();
    }
}

#[tokio::test]
async fn proxies_take_keys_from_each_other() {
    needs::require!(Slow);
    for kind in behind() {
        let member = Member::start(kind).await;
        let fronts = [front(&member, &[PREFIX]).await, front(&member, &[PREFIX]).await];
        own(&fronts[0], "ready").await;
        own(&fronts[1], "ready too").await;
        let mut apis: Vec<Api> = fronts.iter().map(Front::api).collect();
        for round in 0..12 {
            // A key of its own for each pair of writer and reader: keys rest after they were taken.
            let (writer, reader) = (round % apis.len(), (round / 2) % apis.len());
            let key = format!("k{round}");
            assert_eq!(value(&mut apis[reader], &key).await, None);
            assert_eq!(value(&mut apis[reader], &key).await, None);
            let write = |value: &str| vec![op::put(&key, value), op::put("all", value)];
            apis[writer].put(&key, "1").await;
            for api in &mut apis {
                assert_eq!(value(api, &key).await.as_deref(), Some("1"));
            }
            assert!(apis[writer].txn(vec![], write("2"), vec![]).await.unwrap().succeeded);
            for api in &mut apis {
                assert_eq!(value(api, &key).await.as_deref(), Some("2"));
            }
            let range = pb::DeleteRangeRequest {
                key: key.clone().into(),
                range_end: format!("{key}\0").into(),
                prev_kv: true,
            };
            let deleted = apis[writer].kv.delete_range(range).await.unwrap().into_inner();
            assert_eq!((deleted.deleted, keys(&deleted.prev_kvs)), (1, vec![key.clone()]));
            for api in &mut apis {
                assert_eq!(value(api, &key).await, None);
            }
        }
    }
}

#[tokio::test]
async fn a_key_with_a_lease_is_not_owned() {
    let member = Member::start(Kind::Memory).await;
    let front = front(&member, &[PREFIX]).await;
    let mut api = front.api();
    own(&front, "k").await;
    let lease = api.grant(600, 0).await.unwrap().id;
    api.put_leased("k", "1", lease).await;
    assert_eq!(value(&mut api, "k").await.as_deref(), Some("1"));
    assert_eq!(value(&mut api, "k").await.as_deref(), Some("1"));
    // The end of a lease deletes its keys, and asks no owner.
    member.api().lease.lease_revoke(pb::LeaseRevokeRequest { id: lease }).await.unwrap();
    assert_eq!(value(&mut api, "k").await, None);
}

#[tokio::test]
async fn a_proxy_that_is_told_to_end_gives_its_keys_back() {
    let member = Member::start(Kind::Memory).await;
    let mut front = front(&member, &[PREFIX]).await;
    own(&front, "k").await;
    let leasing = async || member.api().range(span("lease/", "lease0")).await.unwrap().count;
    assert_eq!(leasing().await, 1);
    front.process.signal(Signal::SIGTERM);
    assert!(front.process.wait().await.success());
    assert_eq!(leasing().await, 0);
}

#[tokio::test]
async fn a_client_with_a_login_is_answered_by_members() {
    let member = Member::start(Kind::Memory).await;
    let front = front(&member, &[PREFIX]).await;
    own(&front, "k").await;
    let before = leased_reads(&front);
    let mut request = tonic::Request::new(get("k"));
    request.metadata_mut().insert("token", "nobody.1".parse().unwrap());
    front.api().kv.range(request).await.unwrap();
    assert_eq!(leased_reads(&front), before);
    // What a user writes is not shown to others.
    let mut request = tonic::Request::new(put_of("k"));
    request.metadata_mut().insert("token", "nobody.1".parse().unwrap());
    front.api().kv.put(request).await.unwrap();
    front.api().range(get("k")).await.unwrap();
    assert_eq!(leased_reads(&front), before);
}

#[tokio::test]
async fn nothing_is_read_from_memory_when_authentication_is_on() {
    for kind in behind() {
        let member = Member::start(kind).await;
        let front = front(&member, &[PREFIX]).await;
        own(&front, "k").await;
        secure(front.api(), &[]).await;
        let refused = front.api().range(get("k")).await.unwrap_err();
        assert_eq!(refused, error(Code::InvalidArgument, "etcdserver: user name is empty"));
    }
}
