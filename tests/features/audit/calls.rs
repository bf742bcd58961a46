//! Tests the audit log lines of gRPC calls.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use quorate_proto::authpb::permission::Type;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::quoratepb::inspect_client::InspectClient;
use quorate_proto::v3electionpb::election_client::ElectionClient;
use quorate_proto::v3lockpb::lock_client::LockClient;
use quorate_proto::{etcdserverpb as pb, quoratepb, v3electionpb, v3lockpb};
use quorate_telemetry::metrics::{CallType, Method};
use serde_json::json;
use tonic::metadata::MetadataMap;

use super::{Log, api};
use crate::kit::deadlines::expiring;
use crate::kit::login::{Session, User, login, secure};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::run;
use crate::kit::server::{get, op, put_of, revision, span};

const USERS: [User; 1] = [("alice", &[(Type::Readwrite, "a/", "a0")])];

/// Calls each method of the table with an empty request, so a method that is added later is tested
/// too.
#[tokio::test]
async fn every_method_leaves_a_line() {
    needs::require!(Slow);
    let log = Log::new();
    let setup = log.setup(&["--audit-log-reads"]);
    let _daemon = setup.start();
    for method in Method::ALL {
        let (service, name, kind) = method.parts();
        if kind == CallType::Bidi || service == "grpc.health.v1.Health" {
            continue;
        }
        let mut grpc = tonic::client::Grpc::new(api(&setup).channel);
        grpc.ready().await.unwrap();
        let path = format!("/{service}/{name}").parse().unwrap();
        let codec = tonic_prost::ProstCodec::<(), ()>::default();
        // Most are refused as invalid. Each lock has to find its queue empty.
        drop(grpc.server_streaming(tonic::Request::new(()), path, codec).await);
        api(&setup).kv.delete_range(everything()).await.unwrap();
    }
    for method in Method::ALL {
        let (service, name, kind) = method.parts();
        if kind != CallType::Bidi && service != "grpc.health.v1.Health" {
            let op = format!("{}.{name}", service.rsplit('.').next().unwrap());
            log.expect(json!({"op": op, "member": "m", "internal": null}));
        }
    }
}

fn everything() -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
}

#[tokio::test]
async fn reads_get_a_line_only_by_the_setting() {
    needs::require!(Slow);
    for (flags, lines) in [(&[][..], 0), (&["--audit-log-reads"], 1)] {
        let log = Log::new();
        let setup = log.setup(flags);
        let _daemon = setup.start();
        let mut api = api(&setup);
        api.range(span("a", "b")).await.unwrap();
        api.txn(vec![], vec![op::range(get("c"))], vec![]).await.unwrap();
        let create = pb::WatchCreateRequest { key: "d".into(), ..Default::default() };
        api.watching().created(create).await;
        let versions = quoratepb::VersionsRequest { key: "e".into(), ..Default::default() };
        InspectClient::new(api.channel.clone()).versions(versions).await.unwrap();
        let id = api.grant(60, 0).await.unwrap().id;
        let renewals = stream::iter([pb::LeaseKeepAliveRequest { id }]);
        api.lease.lease_keep_alive(renewals).await.unwrap().into_inner().next().await;
        let revision = api.put_leased("last", "v", id).await;

        let lease = format!("{id:016x}");
        let keys = json!([{"op": "put", "key": "last", "lease": lease}]);
        log.expect(json!({"op": "KV.Put", "revision": revision, "keys": keys, "user": null}));
        log.expect(json!({"op": "Lease.LeaseGrant", "lease": lease, "ttl": 60}));
        for (op, key) in [
            ("KV.Range", json!({"op": "get", "key": "a", "range_end": "b"})),
            ("KV.Txn", json!({"op": "get", "key": "c"})),
            ("Inspect.Versions", json!({"op": "get", "key": "e"})),
            ("Watch.Watch", json!({"op": "watch", "key": "d"})),
        ] {
            assert_eq!(log.count(json!({"op": op, "result": "ok", "keys": [key]})), lines, "{op}");
        }
        assert_eq!(log.lines().len(), 3 + 4 * lines);
    }
}

#[tokio::test]
async fn a_transaction_shows_the_branches_that_ran() {
    let log = Log::new();
    let setup = log.setup(&[]);
    let _daemon = setup.start();
    let mut api = api(&setup);
    api.put("old", "v").await;
    let fails = pb::Compare {
        key: "old".into(),
        target: pb::compare::CompareTarget::Value as i32,
        target_union: Some(pb::compare::TargetUnion::Value("compared-value".into())),
        ..Default::default()
    };
    let nested = op::txn(vec![op::delete("o", "p", true)]);
    let failure = vec![op::range(get("read")), nested, op::put("new", "put-value")];
    let reply = api.txn(vec![fails], vec![op::put("skipped", "v")], failure).await.unwrap();
    log.expect(json!({
        "op": "KV.Txn", "result": "ok", "succeeded": false, "revision": revision(reply.header),
        "keys": [
            {"op": "delete", "key": "o", "range_end": "p", "deleted": 1},
            {"op": "put", "key": "new"},
            {"op": "get", "key": "read"},
        ],
    }));
    assert!(!log.text().contains("-value"));
}

#[tokio::test]
async fn binary_keys_and_huge_transactions_have_bounded_lines() {
    let log = Log::new();
    let setup = log.setup(&[]);
    let _daemon = setup.start();
    let mut api = api(&setup);
    api.kv.put(pb::PutRequest { key: vec![0xff, b'\n'].into(), ..put_of("") }).await.unwrap();
    let put = |n| op::any(Op::RequestPut(put_of(&format!("{n}{}", "\n".repeat(10_000)))));
    api.txn(vec![], (100..228).map(put).collect(), vec![]).await.unwrap();
    api.txn(vec![], vec![op::put("k", ""); 50_000], vec![]).await.unwrap_err();

    let listed = |line: &serde_json::Value| line["keys"].as_array().unwrap().len();
    let failed = log.expect(json!({"op": "KV.Txn", "result": "failed"}));
    assert_eq!(failed["keys_omitted"], 50_000 - listed(&failed));
    let lines = log.lines();
    assert_eq!(lines.iter().filter(|line| line["revision"] == 3).map(listed).sum::<usize>(), 128);
    log.expect(json!({"op": "KV.Put", "keys": [{"op": "put", "key_base64": "/wo="}]}));
    assert_eq!(log.count(json!({"result": "failed"})), 1);
    assert!(log.text().lines().all(|line| line.len() <= 128 << 10));
}

#[tokio::test]
async fn logins_and_administration_name_users_and_no_secrets() {
    let log = Log::new();
    let setup = log.setup(&[]);
    let _daemon = setup.start();
    secure(api(&setup), &USERS).await;
    login(&api(&setup), "alice", "wrong-secret").await.unwrap_err();
    login(&api(&setup), "misplaced-secret", "alice").await.unwrap_err();
    let token = login(&api(&setup), "root", "root-secret").await.unwrap();
    let mut root = Session::with_token(api(&setup), &token);
    let hostile = "eve\",\"user\":\"alice\"}\n{\u{1b}[2J";
    root.add_user(hostile, "eve-secret").await.unwrap();
    root.change_password("alice", "new-secret").await.unwrap();
    let urls = vec!["ftp://me:url-secret@127.0.0.1:1".to_owned()];
    let add = root.ask(pb::MemberAddRequest { peer_ur_ls: urls, is_learner: true });
    root.api.cluster.member_add(add).await.unwrap_err();
    let save = root.ask(pb::SnapshotRequest {});
    root.api.maintenance.snapshot(save).await.unwrap().into_inner().count().await;

    let grant = json!([{"op": "grant", "key": "a/", "range_end": "a0", "permission": "READWRITE"}]);
    for wanted in [
        json!({"op": "Auth.RoleGrantPermission", "role": "alice", "keys": grant}),
        json!({"op": "Auth.UserGrantRole", "target_user": "root", "role": "root"}),
        json!({"op": "Auth.AuthEnable", "result": "ok"}),
        json!({"op": "Auth.Authenticate", "result": "denied", "user": null, "target_user": "alice"}),
        json!({"op": "Auth.Authenticate", "result": "denied", "user": null, "target_user": null}),
        json!({"op": "Auth.Authenticate", "result": "ok", "user": "root"}),
        json!({"op": "Auth.UserAdd", "user": "root", "target_user": hostile}),
        json!({"op": "Auth.UserChangePassword", "user": "root", "target_user": "alice"}),
        json!({"op": "Cluster.MemberAdd", "result": "failed", "peer_urls": ["127.0.0.1:1"]}),
        json!({"op": "Maintenance.Snapshot", "result": "started", "user": "root"}),
        json!({"op": "Maintenance.Snapshot", "result": "ok", "user": "root"}),
    ] {
        log.expect(wanted);
    }
    for secret in ["-secret", token.split('.').next().unwrap(), "$2", "\u{1b}"] {
        assert!(!log.text().contains(secret), "{secret}");
    }
}

#[tokio::test]
async fn denied_reads_and_streams_get_a_line_without_the_setting() {
    let log = Log::new();
    let setup = log.setup(&[]);
    let _daemon = setup.start();
    secure(api(&setup), &USERS).await;
    let mut root = Session::of(api(&setup), "root").await;
    let grant = root.ask(pb::LeaseGrantRequest { ttl: 600, id: 7 });
    root.api.lease.lease_grant(grant).await.unwrap();
    let put = root.ask(pb::PutRequest { lease: 7, ..put_of("b") });
    root.api.kv.put(put).await.unwrap();

    for (session, user) in [
        (Session::of(api(&setup), "alice").await, json!("alice")),
        (Session::nobody(api(&setup)), json!(null)),
        (Session::with_token(api(&setup), "forged-secret.1"), json!(null)),
    ] {
        let (mut api, before) = (session.api.clone(), log.count(json!({"result": "denied"})));
        session.get("b").await.unwrap_err();
        if let Ok(chunks) = api.kv.range_stream(session.ask(get("b"))).await {
            chunks.into_inner().next().await.unwrap().unwrap_err();
        }
        let metadata: MetadataMap = session.ask(()).metadata().clone();
        let create = pb::WatchCreateRequest { key: "b".into(), ..Default::default() };
        assert!(api.watching_with(metadata).created(create).await.canceled);
        let renewals = session.ask(stream::iter([pb::LeaseKeepAliveRequest { id: 7 }]));
        if let Ok(renewed) = api.lease.lease_keep_alive(renewals).await {
            renewed.into_inner().next().await.unwrap().unwrap_err();
        }
        let leader = session.ask(v3electionpb::LeaderRequest { name: "b".into() });
        ElectionClient::new(api.channel).leader(leader).await.unwrap_err();

        let ops = [
            "KV.Range",
            "KV.RangeStream",
            "Watch.Watch",
            "Lease.LeaseKeepAlive",
            "Election.Leader",
        ];
        crate::kit::process::wait_for("the audit log", || {
            let lines = log.lines();
            let denied = lines.iter().filter(|line| line["result"] == "denied").skip(before);
            let seen: Vec<_> = denied.filter(|line| line["user"] == user).collect();
            let is_seen =
                |op: &&str| seen.iter().any(|it| it["op"] == *op && it["internal"].is_null());
            ops.iter().all(is_seen).then_some(()).ok_or_else(|| format!("{user}: {seen:?}"))
        });
    }
    log.expect(json!({"op": "KV.RangeStream", "keys": [{"op": "get", "key": "b"}]}));
    assert!(!log.text().contains("-secret"));
}

#[tokio::test]
async fn locks_and_elections_show_their_user_and_their_writes() {
    let log = Log::new();
    let setup = log.setup(&[]);
    let _daemon = setup.start();
    api(&setup).grant(600, 0xab).await.unwrap();
    secure(api(&setup), &USERS).await;
    let alice = Session::of(api(&setup), "alice").await;
    let mut locks = LockClient::new(alice.api.channel.clone());
    let lock =
        |name: &'static str| alice.ask(v3lockpb::LockRequest { name: name.into(), lease: 0xab });
    let key = locks.lock(lock("a/lock")).await.unwrap().into_inner().key;
    locks.unlock(alice.ask(v3lockpb::UnlockRequest { key })).await.unwrap();
    locks.lock(lock("b/lock")).await.unwrap_err();
    let campaign = v3electionpb::CampaignRequest {
        name: "a/vote".into(),
        lease: 0xab,
        value: "my-value".into(),
    };
    ElectionClient::new(alice.api.channel.clone()).campaign(alice.ask(campaign)).await.unwrap();

    let keys = |op, key| json!([{"op": op, "key": key}]);
    for mut wanted in [
        json!({"op": "Lock.Lock", "result": "ok", "keys": keys("put", "a/lock/ab")}),
        json!({"op": "KV.Txn", "result": "ok", "internal": true, "revision": 2}),
        json!({"op": "Lock.Unlock", "revision": 3, "keys": keys("delete", "a/lock/ab")}),
        json!({"op": "Lock.Lock", "result": "denied", "keys": keys("put", "b/lock")}),
        json!({"op": "Election.Campaign", "revision": 4, "keys": keys("put", "a/vote/ab")}),
    ] {
        wanted["user"] = "alice".into();
        log.expect(wanted);
    }
    assert!(!log.text().contains("my-value"));
}

#[test]
fn a_write_that_is_applied_after_its_caller_has_left_has_a_line() {
    needs::require!(Slow);
    run(async {
        crate::kit::process::use_debug_build();
        let log = Log::new();
        let options = Options::default().with(&[&log.flag()]);
        let cluster = Cluster::start(Program::Quorate, 1, options).await;
        let address = format!("127.0.0.1:{}", cluster.client_ports()[0]);
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"));
        let mut api = crate::kit::server::Api::new(endpoint.unwrap().connect_lazy());
        let is_pending = || {
            let page = crate::kit::page::fetch(address.parse().unwrap(), "/metrics").unwrap();
            page.contains("\netcd_server_proposals_pending 1\n")
        };
        cluster.fail(0, "beforeApplyOneEntryNormal", "sleep(1500)").await;
        for hangs_up in [true, false] {
            // On a busy machine the write may win the race, or never begin.
            for attempt in 0.. {
                assert!(attempt < 10, "{}", log.text());
                let key = format!("{hangs_up}-{attempt}");
                let before = revision(api.range(get(&key)).await.unwrap().header);
                let (mut kv, mut put) = (api.kv.clone(), tonic::Request::new(put_of(&key)));
                if !hangs_up {
                    put.set_timeout(expiring(Duration::from_millis(500)));
                }
                let call = tokio::spawn(async move { kv.put(put).await });
                while !(call.is_finished() || hangs_up && is_pending()) {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                call.abort();
                // The read waits until the write is applied.
                if api.range(get(&key)).await.unwrap().count == 0 {
                    continue;
                }
                let line = log.expect(json!({"keys": [{"op": "put", "key": key}]}));
                if line["result"] != "ok" {
                    assert_eq!(line["result"], "unknown");
                    assert_eq!(line["revision_before"], before);
                    break;
                }
            }
        }
    });
}
