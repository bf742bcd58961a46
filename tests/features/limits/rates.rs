//! Tests rate limits and `max-watches`, and what `top` shows about a client.

use std::time::{Duration, Instant};

use quorate_proto::authpb::permission::Type;
use quorate_proto::etcdserverpb as pb;
use tonic::Code;

use super::{Ctl, Rules, assert_refused, watch_of};
use crate::kit::deadlines::expiring;
use crate::kit::login::{Session, User, secured_with};
use crate::kit::rig::wait_for;
use crate::kit::server::{Kind, get, put_of, said};

const USERS: &[User] = &[
    ("ann", &[(Type::Readwrite, "/", "0")]),
    ("bob", &[(Type::Readwrite, "/", "0")]),
    ("stranger", &[]),
];

#[tokio::test]
async fn each_user_has_its_own_rate_and_a_stranger_uses_up_no_prefix() {
    let rules = Rules::new(
        "- {name: users, each: user, prefix: /u/, writes-per-second: 1/h}\n\
         - {name: shared, prefix: /s/, writes-per-second: 1/h}\n\
         - {name: lists, user: bob, read-bytes-per-second: 200}",
    );
    let (member, _root) = secured_with(Kind::Redb, &[&rules.flag()], USERS).await;
    let ann = Session::of(member.api(), "ann").await;
    let bob = Session::of(member.api(), "bob").await;
    let stranger = Session::of(member.api(), "stranger").await;
    for user in [&ann, &bob] {
        user.put("/u/k", &"v".repeat(100_000)).await.unwrap();
        assert_refused(user.put("/u/k", "").await, "users");
    }
    let delete = pb::DeleteRangeRequest { key: "/u/none".into(), ..Default::default() };
    ann.api.kv.clone().delete_range(ann.ask(delete)).await.unwrap();

    assert_eq!(stranger.put("/s/k", "").await.unwrap_err().0, Code::PermissionDenied);
    ann.put("/s/k", "").await.unwrap();
    assert_refused(bob.put("/s/k", "").await, "shared");
    assert_eq!(stranger.put("/s/k", "").await.unwrap_err().0, Code::PermissionDenied);

    bob.get("/u/k").await.unwrap();
    assert_refused(bob.get("/u/k").await, "lists");
    let stream = bob.api.kv.clone().range_stream(bob.ask(get("/u/k"))).await;
    assert_refused(stream.map(drop).map_err(said), "lists");
    ann.get("/u/k").await.unwrap();
}

/// The simulator has the exact times, in the tests of rates of its module `limits`.
#[tokio::test]
async fn a_call_waits_for_its_turn_unless_its_deadline_is_too_near() {
    let rules = Rules::new(
        "- {name: slow, writes-per-second: 20}\n- {name: rare, prefix: /r, writes-per-second: 0.21}",
    );
    let member = rules.member(&[]).await;
    let anyone = Session::nobody(member.api());
    // A stall can spread the puts so far that none has to wait.
    wait_for("a put that is delayed", async || {
        let puts = (0..40).map(|_| anyone.put("k", ""));
        assert!(futures_util::future::join_all(puts).await.iter().all(Result::is_ok));
        let rule = Ctl::at(member.client_port).rule("slow").await;
        if rule["delayed"].as_u64().unwrap() > 0 { Ok(()) } else { Err(rule.to_string()) }
    })
    .await;

    // The second put would get its turn within the 5 s that a call may wait. Its answer shows
    // nothing if a stall has used up its deadline, and then a new member has new turns.
    let second = wait_for("two puts without a stall", async || {
        let member = rules.member(&[]).await;
        let (mut kv, deadline) = (member.api().kv, expiring(Duration::from_secs(2)));
        let began = Instant::now();
        kv.put(put_of("/r")).await.unwrap();
        let mut request = tonic::Request::new(put_of("/r"));
        request.set_timeout(deadline);
        let second = kv.put(request).await.map_err(said);
        if began.elapsed() < deadline { Ok(second) } else { Err(format!("{second:?}")) }
    });
    assert_refused(second.await, "rare");
}

#[tokio::test]
async fn watches_are_counted_for_limits_and_for_top() {
    let rules = Rules::new("- {name: watches, each: user, max-watches: 2}");
    let (member, _root) = secured_with(Kind::Redb, &[&rules.flag()], USERS).await;
    let ctl = Ctl::at(member.client_port).with("--user=root:root-secret");
    let ann = Session::of(member.api(), "ann").await;
    let mut watching = ann.api.watching_with(ann.ask(()).metadata().clone());
    for is_refused in [false, false, true] {
        let reply = watching.created(watch_of("/w/")).await;
        assert_eq!(
            reply.cancel_reason.contains("refused by limit watches: user \"ann\""),
            is_refused
        );
    }
    watching.cancel(0).await;
    assert!(watching.next().await.canceled);
    assert!(!watching.created(watch_of("/w/")).await.canceled);

    for id in [0x11, 0x12] {
        let grant = ann.ask(pb::LeaseGrantRequest { ttl: 600, id });
        ann.api.lease.clone().lease_grant(grant).await.unwrap();
    }
    let top = ctl.json("top").await;
    let row = top[0]["users"].as_array().unwrap().iter().find(|row| row["name"] == "ann").unwrap();
    assert_eq!([&row["watchers"], &row["connections"], &row["lease_grants"]], [2, 1, 2], "{top}");
    let (code, out, errors) = ctl.run("lease revoke 11 99 12").await;
    assert_eq!((code, out.matches(" revoked\n").count()), (1, 2), "{out}{errors}");
    assert!(errors.contains("0000000000000099"), "{errors}");

    // A rule that comes later counts the watches that are open.
    ctl.ok("limit add --name late --prefix /w/ --max-watches 5 --for 1h").await;
    assert_eq!(ctl.rule("late").await["limits"][0]["names"][0]["used"], 2.0);
    drop(watching);
    wait_for("the watches to be uncounted", || async {
        let names = ctl.rule("watches").await["limits"][0]["names"].clone();
        names[0].is_null().then_some(()).ok_or(names.to_string())
    })
    .await;
    Ctl::at(member.client_port)
        .with("--user=ann:ann-secret")
        .fails("limit list", "role root")
        .await;
}
