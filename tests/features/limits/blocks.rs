//! Tests temporary rules that block clients, on every API and in an emergency.

use futures_util::{SinkExt, StreamExt, stream};
use http::Method;
use http_body_util::Full;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::health::HealthCheckRequest;
use quorate_proto::v3lockpb::lock_client::LockClient;
use quorate_proto::v3lockpb::{LockRequest, UnlockRequest};

use super::{Ctl, assert_refused, metric, wait_metric, watch_of};
use crate::compatibility::gateway::http::{Open, post, request, send};
use crate::kit::deadlines::{LONG_TTL, stays_pending};
use crate::kit::login::{Session, login, password, secured_with};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, TIMEOUT, wait_for};
use crate::kit::server::{Kind, Member, get, kv, op, said, span};

const BLOCK: &str = "limit add --name stop --address 127.0.0.1 --block --force --for";

#[tokio::test]
async fn a_block_refuses_on_every_api_and_spares_what_must_go_on() {
    let member = Member::with_flags(Kind::Redb, &["--enable-v2"]).await;
    let (ctl, mut api) = (Ctl::at(member.client_port), member.api());
    let (anyone, mut locks) = (Session::nobody(member.api()), LockClient::new(member.channel()));
    let lease = api.grant(600, 0).await.unwrap().id;
    let lock = LockRequest { name: "lock".into(), lease };
    let key = locks.lock(lock.clone()).await.unwrap().into_inner().key;
    for (target, words) in [
        ("--client=", "name a user"),
        ("--address=", "one IP address"),
        ("--prefix=", "all requests together"),
        ("--prefix /a/ /b/", "takes only flags"),
        ("--address 10.0.0.1 --address 10.0.0.2", "takes one --address"),
    ] {
        ctl.fails(&format!("limit add {target} --writes-per-second 0 --for 1h"), words).await;
    }
    api.put("/stored/health", "").await;
    let revision = api.put("k", "v").await;
    assert_eq!(
        ctl.ok(&format!("{BLOCK} 1h")).await,
        "limit stop is in force for 1h0m0s on default\n"
    );

    let json = async {
        let answer = post(&member, "/v3/kv/put", r#"{"key":"aw=="}"#).await;
        assert!(answer.status == 429 && answer.body.contains("limit stop"), "{answer:?}");
    };
    let v2 = async |method| {
        let asked = request(&member, method, "/v2/keys/k?value=v").body(Full::default());
        let answer = send(&member, asked.unwrap()).await;
        assert!(answer.status == 429 && answer.body.contains("limit stop"), "{answer:?}");
    };
    let socket = async {
        let stream = tokio::net::TcpStream::connect(member.endpoint()).await.unwrap();
        let url = format!("ws://{}/v3/watch", member.endpoint());
        let (mut socket, _) = tokio_tungstenite::client_async(url, stream).await.unwrap();
        socket.send(r#"{"create_request":{"key":"aw=="}}"#.into()).await.unwrap();
        let reply = socket.next().await.unwrap().unwrap().to_string();
        assert!(reply.contains(r#""canceled":true"#) && reply.contains("limit stop"), "{reply}");
    };
    let grpc = async {
        assert_refused(anyone.put("k", "").await, "stop");
        assert_refused(anyone.get("k").await, "stop");
        assert_refused(member.api().grant(1, 0).await, "stop");
        assert_refused(locks.lock(lock).await.map_err(said), "stop");
    };
    tokio::join!(json, v2(Method::PUT), v2(Method::GET), socket, grpc);

    let renewals =
        api.lease.lease_keep_alive(stream::iter([pb::LeaseKeepAliveRequest { id: lease }]));
    assert_eq!(renewals.await.unwrap().into_inner().message().await.unwrap().unwrap().ttl, 600);
    locks.unlock(UnlockRequest { key }).await.unwrap();
    api.lease.lease_revoke(pb::LeaseRevokeRequest { id: lease }).await.unwrap();
    api.put("compact_rev_key", "1").await;
    api.compact(revision).await.unwrap();
    api.range(get("/registry/health")).await.unwrap();
    api.range(get("/tenant-a/health")).await.unwrap();
    assert_refused(anyone.get("/stored/health").await, "stop");
    api.health.check(HealthCheckRequest::default()).await.unwrap();
    ctl.ok("endpoint health").await;

    assert_eq!(ctl.ok("limit remove stop").await, "limit stop is removed from default\n");
    assert_eq!(anyone.get("k").await.unwrap().as_deref(), Some("v"));
    ctl.fails("limit remove stop", "no member has a temporary rule").await;
}

#[tokio::test]
async fn a_block_pauses_watches_which_then_go_on_without_a_gap() {
    let member = Member::with_flags(Kind::Redb, &["--enable-v2"]).await;
    let (ctl, mut api) = (Ctl::at(member.client_port), member.api());
    let v2 = |method, path| {
        request(&member, method, path).body(Full::<bytes::Bytes>::default()).unwrap()
    };
    api.put("/a/k", "").await;
    send(&member, v2(Method::PUT, "/v2/keys/a/k?value=v")).await;
    let mut old = Open::send(&member, v2(Method::GET, "/v2/keys/a/k?wait=true")).await;
    let directory = v2(Method::GET, "/v2/keys/a?wait=true&recursive=true");
    let mut recursive = Open::send(&member, directory).await;
    let mut watching = api.watching();
    watching.created(watch_of("/a/")).await;
    watching.created(watch_of("/b/")).await;
    ctl.ok(&format!("{BLOCK} 1h --prefix /a/")).await;

    // Deletes pass every rule of a prefix.
    api.delete("/a/k").await;
    assert_eq!(send(&member, v2(Method::DELETE, "/v2/keys/a/k")).await.status, 200);
    api.put("/b/k", "").await;
    let next_key = |response: pb::WatchResponse| kv(response.events[0].kv.as_ref().unwrap()).key;
    assert_eq!(next_key(watching.next().await), "/b/k");
    tokio::select! {
        biased;
        event = old.next() => panic!("a blocked watch has got {event}"),
        event = recursive.next() => panic!("a blocked watch of the directory has got {event}"),
        _ = ctl.ok("limit list") => {}
    }
    for (method, path) in
        [(Method::POST, "/v2/keys/a?value=v"), (Method::GET, "/v2/keys/a?recursive=true")]
    {
        assert_eq!(send(&member, v2(method, path)).await.status, 429, "{path}");
    }
    // A client that reconnects gets its watcher back, and that is paused too.
    let mut resumed = api.watching();
    resumed.created(pb::WatchCreateRequest { start_revision: 1, ..watch_of("/a/") }).await;
    resumed.created(watch_of("/b/")).await;
    api.put("/b/k", "").await;
    assert_eq!(next_key(resumed.next().await), "/b/k");
    assert_eq!(next_key(watching.next().await), "/b/k");

    ctl.ok("limit remove stop").await;
    assert_eq!(next_key(resumed.next().await), "/a/k");
    assert_eq!(next_key(watching.next().await), "/a/k");
    assert_eq!(old.next().await["action"], "delete");
}

#[tokio::test]
async fn a_blocked_client_that_waits_for_a_lock_gets_it_in_its_turn() {
    let member = Member::start(Kind::Redb).await;
    let (ctl, mut api) = (Ctl::at(member.client_port), member.api());
    let mut leases = Vec::new();
    for _ in 0..2 {
        leases.push(api.grant(600, 0).await.unwrap().id);
    }
    let lock = async |lease| {
        let request = LockRequest { name: "lock".into(), lease };
        LockClient::new(member.channel()).lock(request).await.unwrap().into_inner().key
    };
    let key = lock(leases[0]).await;
    let hand_over = async {
        wait_metric(member.client_port, "etcd_debugging_mvcc_watcher_total", "", |it| it > 0.0)
            .await;
        ctl.ok(&format!("{BLOCK} 1h")).await;
        LockClient::new(member.channel()).unlock(UnlockRequest { key }).await.unwrap();
    };
    let both = async { tokio::join!(lock(leases[1]), hand_over) };
    tokio::time::timeout(crate::kit::server::TIMEOUT, both).await.expect("the waiter is told");
}

/// Go's `concurrency.Mutex` unlocks with a delete, and its `Election` resigns with a transaction.
#[tokio::test]
async fn no_limit_refuses_to_give_up_a_leased_key() {
    let member = Member::start(Kind::Redb).await;
    let (ctl, mut api) = (Ctl::at(member.client_port), member.api());
    let lease = api.grant(LONG_TTL, 0).await.unwrap().id;
    api.put("plain", "").await;
    for limit in ["--block", "--writes-per-second 0"] {
        for key in ["lock/1", "lock/2", "lock/3"] {
            api.put_leased(key, "", lease).await;
        }
        ctl.ok(&format!("limit add --name stop --address 127.0.0.1 {limit} --for 1h")).await;
        assert_eq!(api.delete("lock/1").await.deleted, 1);
        let txn = async |success| {
            let request = pb::TxnRequest { success, ..Default::default() };
            member.api().kv.txn(request).await.map_err(said)
        };
        txn(vec![op::delete("lock/2", "", false)]).await.unwrap();
        for more in [
            vec![op::delete("plain", "", false)],
            vec![op::delete("lock/3", "m", false)],
            vec![op::delete("lock/3", "", false), op::put("other", "")],
        ] {
            assert_refused(txn(more).await, "stop");
        }
        ctl.ok("limit remove stop").await;
    }
}

#[tokio::test]
async fn a_blocked_contender_of_a_library_learns_its_turn_and_nothing_else() {
    let member = Member::start(Kind::Redb).await;
    let (ctl, mut api) = (Ctl::at(member.client_port), member.api());
    let lease = api.grant(LONG_TTL, 0).await.unwrap().id;
    api.put("data/k", "").await;
    let first = api.put_leased("lock/1", "", lease).await;
    let start_revision = api.put_leased("lock/2", "", lease).await;
    ctl.ok(&format!("{BLOCK} 1h")).await;
    let last_created = |key, end| pb::RangeRequest {
        max_create_revision: first,
        limit: 1,
        sort_target: pb::range_request::SortTarget::Create.into(),
        ..span(key, end)
    };
    assert_eq!(api.range(last_created("lock/", "lock0")).await.unwrap().kvs.len(), 1);
    for (key, end) in [("data/", "data0"), ("lock/", "\0")] {
        assert_refused(api.range(last_created(key, end)).await, "stop");
    }

    let watcher = |key: &'static str, start_revision| pb::WatchCreateRequest {
        key: key.into(),
        start_revision,
        ..Default::default()
    };
    let (mut waiter, mut other) = (api.watching(), api.watching());
    waiter.created(watcher("lock/1", start_revision)).await;
    // A start in the future gives no exemption.
    other.created(watcher("data/later", start_revision + 2)).await;
    api.delete("lock/1").await;
    assert_eq!(waiter.next().await.events.len(), 1);
    ctl.ok(&format!("{BLOCK} 1h --prefix data/l")).await;
    api.put("k", "").await;
    other.progress().await;
    assert!(stays_pending(other.next()).await, "a paused watcher gets no progress");
}

#[tokio::test]
async fn the_logins_of_a_blocked_client_do_not_keep_the_operator_out() {
    needs::require!(Slow);
    let (member, _root) = secured_with(Kind::Redb, &["--bcrypt-cost=8"], &[("app", &[])]).await;
    let ctl = Ctl::at(member.client_port).with("--user=root:root-secret");
    ctl.ok(&format!("{BLOCK} 1h")).await;
    let (api, is_full) = (member.api(), tokio::sync::Notify::new());
    // More logins are under way than the queue holds on any machine.
    let logins = stream::repeat(()).for_each_concurrent(5000, async |()| {
        if login(&api, "app", &password("app")).await.is_err() {
            is_full.notify_one();
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        }
    });
    let operator = async {
        tokio::time::timeout(TIMEOUT, is_full.notified()).await.expect("the queue fills");
        for _ in 0..3 {
            login(&member.api(), "root", &password("root")).await.unwrap();
        }
        ctl.ok("limit remove stop").await
    };
    tokio::select! {
        () = logins => unreachable!("the logins go on"),
        _ = operator => {}
    }
}

#[test]
fn a_block_needs_no_quorum_and_no_space_survives_a_kill_and_ends_on_time() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = Cluster::start(
            Program::Quorate,
            3,
            Options::default().with(&["--auto-disarm-nospace=false"]),
        )
        .await;
        let (port, mut client) = (cluster.members[0].client_port, cluster.client(0));
        let ctl = Ctl::at(port);
        let alarm = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Activate.into(),
            member_id: cluster.id(0).await,
            alarm: pb::AlarmType::Nospace.into(),
        };
        client.maintenance.alarm(alarm).await.unwrap();
        let added = ctl.ok("limit add --name kept --client app --max-watches 1 --for 1d").await;
        assert_eq!(added, "limit kept is in force for 24h0m0s on m0, m1, m2\n");

        cluster.kill(1);
        cluster.kill(2);
        let read = async || {
            let request = pb::RangeRequest { serializable: true, ..get("k") };
            client.range(request).await.map_err(said)
        };
        ctl.fails(&format!("{BLOCK} 1h"), "m1 has not made the change").await;
        assert_refused(read().await, "stop");

        cluster.kill(0);
        (0..3).for_each(|node| cluster.run(node));
        wait_for("the block after the restart", || async {
            let refusal = read().await.expect_err("no read gets through").1;
            refusal.contains("limit stop").then_some(()).ok_or(refusal)
        })
        .await;
        wait_for("the list of all members", || async {
            let (code, list, _) = ctl.run("limit list").await;
            (code == 0 && list.contains("only on m0")).then_some(()).ok_or(list)
        })
        .await;
        assert_eq!(metric(port, "quorate_limit_rules", "temporary").await, 2.0);

        let began = std::time::SystemTime::now();
        ctl.ok(&format!("{BLOCK} 2s")).await;
        wait_for("the block to end", || async { read().await.map_err(|(_, text)| text) }).await;
        assert!(began.elapsed().unwrap().as_secs() >= 2, "it must not end early");
        wait_metric(port, "quorate_limit_rules", "temporary", |rules| rules == 1.0).await;
        cluster.wait_logged(0, 0, "a temporary limit has ended").await;
    });
}

/// These commands read the history with a watch, which a block would only pause.
#[tokio::test]
async fn a_block_refuses_history_and_undo_by_its_name() {
    let member = Member::start(Kind::Memory).await;
    let ctl = Ctl::at(member.client_port);
    let revision = member.api().put("/a/k", "v").await;
    ctl.ok(&format!("{BLOCK} 1h")).await;
    for line in ["history /a/ --prefix", "history /a/k", &format!("undo {revision} --yes")] {
        ctl.fails(line, "refused by limit stop").await;
    }
}

#[tokio::test]
async fn a_plan_that_a_limit_refuses_is_certainly_unwritten() {
    let member = Member::start(Kind::Memory).await;
    let (ctl, mut api) = (Ctl::at(member.client_port), member.api());
    api.put("/a/k", "old").await;
    let revision = api.put("/a/k", "new").await;
    ctl.ok("limit add --name still --prefix /a/ --writes-per-second 0 --force --for 1h").await;
    for flag in ["--yes", "--yes --atomic"] {
        let line = format!("undo {revision} {flag}");
        let outcome = &ctl.json(&line).await["outcome"];
        let count = |name: &str| outcome[name].as_array().unwrap().len();
        assert_eq!((count("remaining"), count("uncertain")), (1, 0), "{outcome}");
        ctl.fails(&line, "once the limit allows it").await;
    }
}
