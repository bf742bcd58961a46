//! Tests `revert/apply` as clients of release 0.3.0 use it: they repeat the `revert/plan` request
//! with its `plannedAt`.

use quorate_proto::authpb::permission::Type;
use quorate_proto::etcdserverpb as pb;
use serde_json::{Value, json};

use super::all_ways;
use crate::kit::browser::{Browser, b64, texts};
use crate::kit::login::{Session, secure};
use crate::kit::server::{Kind, Member, put_of};

/// Returns the revision of the write.
async fn put(member: &Member, key: &str, value: &'static str, lease: i64) -> i64 {
    let request = pb::PutRequest { value: value.into(), lease, ..put_of(key) };
    member.api().kv.put(request).await.unwrap().into_inner().header.unwrap().revision
}

fn revert_to(revision: i64) -> Value {
    json!({ "key": b64("p/"), "prefix": true, "to": { "revision": revision }, "deleteNewer": true })
}

/// Plans a revert, and returns the request that confirms it.
async fn planned(page: &Browser, mut revert: Value) -> Value {
    revert["plannedAt"] = page.ok("revert/plan", revert.clone()).await["plannedAt"].take();
    revert
}

#[tokio::test]
async fn only_what_was_planned_and_is_unchanged_is_written() {
    for (member, page) in all_ways(&[]).await {
        put(&member, "p/a", "old", 0).await;
        let good = put(&member, "p/b", "old", 0).await;
        for key in ["p/a", "p/b", "p/new"] {
            put(&member, key, "wrong", 0).await;
        }
        assert_eq!(page.refused("revert/apply", revert_to(good)).await, "400 invalid");
        let revert = planned(&page, revert_to(good)).await;
        put(&member, "p/b", "meanwhile", 0).await;
        let last = put(&member, "p/later", "meanwhile", 0).await;
        let again = page.ok("revert/plan", revert.clone()).await;
        assert_eq!(texts(&again["steps"], "key"), ["p/new", "p/a", "p/b"]);

        // The other console has not seen the plan.
        let other = Browser::on_command(&[format!("--endpoints={}", member.client_url())]);
        let done = other.ok("revert/apply", revert.clone()).await;
        let released = json!({
            "created": 0, "updated": 1, "deleted": 1, "conflicts": [b64("p/b")], "conflictCount": 1,
            "remaining": 0, "uncertain": 0, "error": null, "revision": last + 1,
        });
        for (name, value) in released.as_object().unwrap() {
            assert_eq!(done.get(name), Some(value), "{name}: {done}");
        }
        for (key, value) in [("p/a", "old"), ("p/b", "meanwhile"), ("p/later", "meanwhile")] {
            assert_eq!(page.entry(key).await["value"], b64(value), "{key}");
        }
        assert_eq!(page.entry("p/new").await, Value::Null);

        let repeated = page.ok("revert/apply", revert.clone()).await;
        assert_eq!([&repeated["conflictCount"], &repeated["revision"]], [&json!(3), &Value::Null]);
        let compaction = pb::CompactionRequest { revision: last, physical: true };
        member.api().kv.compact(compaction).await.unwrap();
        assert_eq!(page.refused("revert/apply", revert).await, "410 compacted");
    }
}

#[tokio::test]
async fn the_written_plan_is_dropped_and_others_are_kept() {
    let member = Member::start(Kind::Memory).await;
    let page = Browser::on_member(member.client_port);
    let first = put(&member, "p/a", "1", 0).await;
    let second = put(&member, "p/a", "2", 0).await;
    put(&member, "p/a", "3", 0).await;
    let other = page.ok("revert/plan", revert_to(second)).await;
    let mut revert = revert_to(first);
    let written = page.ok("revert/plan", revert.clone()).await;
    revert["plannedAt"] = written["plannedAt"].clone();
    page.ok("revert/apply", revert).await;
    let name = |plan: &Value| json!({ "plan": plan["plan"] });
    assert_eq!(page.refused("plan/drop", name(&written)).await, "404 not_found");
    page.ok("plan/drop", name(&other)).await;
}

#[tokio::test]
async fn kubernetes_objects_are_deleted_but_no_key_loses_its_lease() {
    for (member, page) in all_ways(&[]).await {
        let grant = pb::LeaseGrantRequest { ttl: 1000, id: 7 };
        member.api().lease.lease_grant(grant).await.unwrap();
        let good = put(&member, "p/lock", "free", 0).await;
        put(&member, "p/lock", "held", 7).await;
        put(&member, "p/object", "k8s\0", 0).await;
        let mut revert = planned(&page, revert_to(good)).await;
        let done = page.ok("revert/apply", revert.clone()).await;
        assert_eq!([&done["updated"], &done["deleted"]], [0, 1]);
        assert_eq!(page.entry("p/lock").await["lease"], "7");

        revert["withLeases"] = true.into();
        assert_eq!(page.ok("revert/apply", revert).await["updated"], 1);
    }
}

#[tokio::test]
async fn a_visitor_writes_only_what_their_roles_allow() {
    for (member, page) in all_ways(&[]).await {
        for key in ["p/own", "p/read", "p/secret"] {
            put(&member, key, "new", 0).await;
        }
        let grants = &[(Type::Readwrite, "p/own", ""), (Type::Read, "p/read", "")];
        secure(member.api(), &[("alice", grants)]).await;
        let mut revert = planned(&page.logged_in("root").await, revert_to(1)).await;
        assert_eq!(page.refused("revert/apply", revert.clone()).await, "401 login");

        let alice = page.logged_in("alice").await;
        revert["key"] = b64("p/secret").into();
        assert_eq!(alice.refused("revert/apply", revert.clone()).await, "403 denied");
        revert["key"] = b64("p/").into();
        assert_eq!(alice.ok("revert/apply", revert).await["deleted"], 1);
        let root = Session::of(member.api(), "root").await;
        for (key, stays) in [("p/own", false), ("p/read", true), ("p/secret", true)] {
            assert_eq!(root.get(key).await.unwrap().is_some(), stays, "{key}");
        }
    }
}

#[tokio::test]
async fn a_revert_from_a_backup_writes_the_state_that_was_shown() {
    let dir = tempfile::tempdir().unwrap();
    let location = format!("file://{}", dir.path().display());
    let member = Member::with_flags(Kind::Redb, &["--backup-to", &location]).await;
    let flags = [format!("--endpoints={}", member.client_url()), format!("--from={location}")];
    let page = Browser::on_command(&flags);
    let saved = |key| json!({ "key": b64(key), "moment": "now" });
    put(&member, "p/a", "first", 0).await;
    page.poll("backup/get", saved("p/a"), |reply| reply["entry"].is_object()).await;
    let revert = json!({ "key": b64("p/"), "prefix": true, "to": { "moment": "now" } });
    let outdated = planned(&page, revert.clone()).await;

    let revision = put(&member, "other", "", 0).await;
    let current = planned(&page, revert).await;
    assert_eq!(page.refused("revert/apply", outdated).await, "409 changed");
    assert_eq!(current["plannedAt"], revision);

    // Another replay would now find the second value, and report the key as a conflict.
    put(&member, "p/a", "second", 0).await;
    put(&member, "shipped", "", 0).await;
    page.poll("backup/get", saved("shipped"), |reply| reply["entry"].is_object()).await;
    let done = page.ok("revert/apply", current).await;
    assert_eq!([&done["updated"], &done["conflictCount"]], [0, 0]);
}

#[tokio::test]
async fn a_kept_plan_takes_the_writes_of_an_earlier_attempt_for_no_conflicts() {
    for (member, page) in all_ways(&[]).await {
        put(&member, "p/changed", "old", 0).await;
        put(&member, "p/gone", "old", 0).await;
        let good = put(&member, "p/theirs", "old", 0).await;
        member.api().delete("p/gone").await;
        for key in ["p/changed", "p/new", "p/theirs"] {
            put(&member, key, "wrong", 0).await;
        }
        let plan = page.ok("revert/plan", revert_to(good)).await["plan"].take();
        // These writes stand for a transaction whose answer was lost.
        put(&member, "p/changed", "old", 0).await;
        put(&member, "p/gone", "old", 0).await;
        member.api().delete("p/new").await;
        put(&member, "p/theirs", "meanwhile", 0).await;

        let done = page.ok("plan/apply", json!({ "plan": plan })).await;
        assert_eq!([&done["created"], &done["updated"], &done["deleted"]], [1, 1, 1], "{done}");
        assert_eq!(done["conflicts"], json!([b64("p/theirs")]));
        assert_eq!(texts(&done["rest"]["steps"], "key"), ["p/theirs"]);
    }
}
