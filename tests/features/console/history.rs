//! Tests the console's revision history, diffs and revert.

use quorate_proto::etcdserverpb::{self as pb, request_op::Request};
use serde_json::{Value, json};

use super::{Browser, all_ways};
use crate::kit::browser::{b64, column, texts};
use crate::kit::server::{Kind, Member};

/// Writes `count` keys with a prefix. The value of each is its key.
pub async fn fill(member: &Member, prefix: &str, count: usize) {
    let put = |n| {
        let key = bytes::Bytes::from(format!("{prefix}{n:05}"));
        let put = pb::PutRequest { key: key.clone(), value: key, ..Default::default() };
        pb::RequestOp { request: Some(Request::RequestPut(put)) }
    };
    let mut api = member.api();
    for batch in Vec::from_iter((0..count).map(put)).chunks(125) {
        api.kv.txn(pb::TxnRequest { success: batch.to_vec(), ..Default::default() }).await.unwrap();
    }
}

#[tokio::test]
async fn ten_thousand_deleted_keys_come_back() {
    needs::require!(Slow);
    for (member, page) in all_ways(&[]).await {
        fill(&member, "/app/", 10_000).await;
        let (key, range_end) = ("/app/".into(), "/app0".into());
        let delete = pb::DeleteRangeRequest { key, range_end, ..Default::default() };
        member.api().kv.delete_range(delete).await.unwrap();

        let mut asked = json!({ "key": "", "prefix": true, "limit": 1 });
        let mistake = loop {
            let mut history = page.ok("history", asked.clone()).await;
            match history["revisions"].get_mut(0) {
                Some(newest) => break newest.take(),
                None => asked["before"] = history["next"].take(),
            }
        };
        assert_eq!(
            [&mistake["deletes"], &mistake["prefix"]],
            [&json!(10_000), &json!(b64("/app/0"))]
        );
        let before = json!({ "revision": mistake["revision"].as_i64().unwrap() - 1 });
        let diff =
            page.ok("diff", json!({ "key": "", "prefix": true, "from": before, "limit": 3 })).await;
        assert_eq!(
            (&diff["deleted"], column(&diff["changes"], "oldSize")),
            (&json!(10_000), vec![json!(10); 3])
        );

        let plan = page.ok("undo/plan", json!({ "revision": mistake["revision"] })).await;
        assert_eq!((&plan["create"], column(&plan["steps"], "key").len()), (&json!(10_000), 1000));
        assert_eq!(page.entry("/app/09999").await, Value::Null, "a plan writes nothing");
        let rest = page.ok("plan/steps", json!({ "plan": plan["plan"], "offset": 9999 })).await;
        assert_eq!(texts(&rest["steps"], "key"), ["/app/09999"]);
        let done = page.ok("plan/apply", json!({ "plan": plan["plan"] })).await;
        assert_eq!([&done["created"], &done["remaining"], &done["conflictCount"]], [10_000, 0, 0]);
        let diff = page.ok("diff", json!({ "key": "", "prefix": true, "from": before })).await;
        assert_eq!(diff["changes"], json!([]));
    }
}

#[tokio::test]
async fn a_revert_leaves_alone_what_has_changed_since_its_plan() {
    for (member, page) in all_ways(&[]).await {
        let put = async |key: &'static str, value: &'static str| {
            let put = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
            member.api().kv.put(put).await.unwrap().into_inner().header.unwrap().revision
        };
        put("p/a", "old").await;
        let good = put("p/b", "old").await;
        for key in ["p/a", "p/b", "p/new"] {
            put(key, "wrong").await;
        }
        let history = page.ok("history", json!({ "key": b64("p/b") })).await;
        assert_eq!(column(&history["changes"], "revision"), [good + 2, good]);
        let old = page.ok("get", json!({ "key": b64("p/b"), "revision": good })).await;
        assert_eq!(old["entry"]["value"], b64("old"));

        let mut revert = json!({ "key": b64("p/"), "prefix": true, "to": { "revision": good } });
        let plan = page.ok("revert/plan", revert.clone()).await;
        assert_eq!(column(&plan["steps"], "action"), ["update", "update", "keep"]);
        revert["deleteNewer"] = true.into();
        let plan = page.ok("revert/plan", revert.clone()).await;
        assert_eq!(column(&plan["steps"], "action"), ["delete", "update", "update"]);
        assert_eq!(texts(&plan["steps"], "key"), ["p/new", "p/a", "p/b"]);

        let last = put("p/b", "meanwhile").await;
        let done = page.ok("plan/apply", json!({ "plan": plan["plan"] })).await;
        assert_eq!(done["complete"], false);
        assert_eq!(done["conflicts"], json!([b64("p/b")]), "{done}");
        assert_eq!([&done["updated"], &done["deleted"], &done["remaining"]], [1, 1, 0]);
        assert_eq!(page.entry("p/a").await["value"], b64("old"));
        assert_eq!(page.entry("p/b").await["value"], b64("meanwhile"));

        member
            .api()
            .kv
            .compact(pb::CompactionRequest { revision: last, physical: true })
            .await
            .unwrap();
        assert_eq!(page.refused("revert/plan", revert.clone()).await, "410 compacted");
        assert_eq!(page.ok("history", json!({ "key": b64("p/b") })).await["compacted"], last);
        revert["to"] = json!({ "moment": "now" });
        assert_eq!(page.refused("revert/plan", revert).await, "501 unsupported");
    }
}

#[tokio::test]
async fn a_backup_brings_back_what_a_compaction_has_removed() {
    let dir = tempfile::tempdir().unwrap();
    let location = format!("file://{}", dir.path().display());
    let member = Member::with_flags(Kind::Redb, &["--backup-to", &location]).await;
    let flags = [format!("--endpoints={}", member.client_url()), format!("--from={location}")];
    let page = Browser::on_command(&flags);
    assert_eq!(page.ok("session", json!({})).await["backup"]["flags"], json!([flags[1]]));
    let written = page.create("p/a", "precious").await;
    let saved = json!({ "key": b64("p/a"), "moment": "now" });
    page.poll("backup/get", saved, |reply| reply["entry"]["value"] == b64("precious")).await;
    let backup = |cluster: &Value| cluster["members"][0]["metrics"]["backup"].clone();
    let cluster = page
        .until("cluster", |it| {
            backup(it)["lastSnapshot"].is_number() && backup(it)["lastCheck"].is_number()
        })
        .await;
    assert_eq!([&backup(&cluster)["enabled"], &backup(&cluster)["shipping"]], [true; 2]);

    // A moment has whole milliseconds.
    let moment = format!("{:.3}", jiff::Timestamp::now());
    tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    page.ok("delete", json!({ "key": b64("p/a"), "modRevision": written })).await;
    let revision = page.create("other", "").await;
    member.api().kv.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();

    // Only a later write shows that the backup has all writes up to the moment.
    let later = json!({ "key": b64("other"), "moment": "now" });
    page.poll("backup/get", later, |reply| reply["entry"].is_object()).await;
    let revert = json!({ "key": b64("p/"), "prefix": true, "to": { "moment": moment } });
    let plan = page.ok("revert/plan", revert).await;
    assert_eq!(texts(&plan["steps"], "key"), ["p/a"]);
    let state = plan["backupState"].as_str().unwrap();
    assert!(state.ends_with(&format!("revision {written}")), "{state}");
    assert_eq!(page.ok("plan/apply", json!({ "plan": plan["plan"] })).await["created"], 1);
    assert_eq!(page.entry("p/a").await["value"], b64("precious"));
    let unknown = json!({ "key": b64("p/a"), "moment": "teatime" });
    assert_eq!(page.refused("backup/get", unknown).await, "400 invalid");
}

#[tokio::test]
async fn the_chosen_keys_of_a_shown_plan_are_written_after_a_compaction() {
    for (member, page) in all_ways(&[]).await {
        fill(&member, "k", 3).await;
        let (key, range_end) = ("k".into(), "l".into());
        let delete = pb::DeleteRangeRequest { key, range_end, ..Default::default() };
        member.api().kv.delete_range(delete).await.unwrap();
        let revision = page.create("k00002", "later").await;
        let shown = page.ok("undo/plan", json!({ "revision": revision - 1 })).await;
        assert_eq!(column(&shown["steps"], "conflict"), [true, false, false]);
        assert_eq!(shown["complete"], false);
        member.api().kv.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();

        let (plan, keys) = (&shown["plan"], ["k00000", "k00001", "k00002"].map(b64));
        let values = page.ok("plan/values", json!({ "plan": plan, "key": keys[2] })).await;
        assert_eq!(values["current"]["value"], b64("later"));
        assert_eq!(values["target"]["value"], keys[2]);
        let apply = json!({ "plan": plan, "exclude": [keys[1]], "overwrite": [keys[2]] });
        assert_eq!(page.ok("plan/apply", apply.clone()).await["complete"], true);
        assert_eq!(page.entry("k00000").await["value"], keys[0]);
        assert_eq!(page.entry("k00001").await, Value::Null);
        assert_eq!(page.entry("k00002").await["value"], keys[2]);
        let rest = page.ok("plan/apply", json!({ "plan": plan })).await;
        assert_eq!([&rest["created"], &rest["conflictCount"]], [1, 0]);
        assert_eq!(page.refused("plan/apply", apply).await, "404 not_found");
        assert_eq!(page.refused("revision", json!({ "time": 1 })).await, "400 invalid");
    }
}

#[tokio::test]
async fn a_plan_keeps_the_unmarked_object_that_it_offers() {
    for (member, page) in all_ways(&[]).await {
        let (key, mut kv) = (bytes::Bytes::from("/registry/w"), member.api().kv);
        let values = ["{}", r#"{"deletionTimestamp":"t"}"#]
            .map(|metadata| format!(r#"{{"apiVersion":"v1","kind":"W","metadata":{metadata}}}"#));
        for value in values.clone() {
            kv.put(pb::PutRequest { key: key.clone(), value: value.into(), ..Default::default() })
                .await
                .unwrap();
        }
        kv.delete_range(pb::DeleteRangeRequest { key, ..Default::default() }).await.unwrap();
        let shown = page.ok("undo/plan", json!({ "revision": 4 })).await;
        assert_eq!(shown["steps"][0]["unmarkedRevision"], 2);
        kv.compact(pb::CompactionRequest { revision: 4, physical: true }).await.unwrap();
        for route in ["plan/unmark", "plan/apply"] {
            assert_eq!(page.ok(route, json!({ "plan": shown["plan"] })).await["complete"], true);
        }
        assert_eq!(page.entry("/registry/w").await["value"], b64(&values[0]));
    }
}
