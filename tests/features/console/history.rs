//! Revisions, differences and revert.

use quorate_proto::etcdserverpb::{self as pb, request_op::Request};
use serde_json::{Value, json};

use super::browser::{b64, column, texts};
use super::{Browser, all_ways};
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

        let mut revert = json!({ "key": mistake["prefix"], "prefix": true, "to": before });
        let plan = page.ok("revert/plan", revert.clone()).await;
        assert_eq!((&plan["create"], column(&plan["steps"], "key").len()), (&json!(10_000), 1000));
        assert_eq!(page.entry("/app/09999").await, Value::Null, "a plan writes nothing");
        revert["plannedAt"] = plan["plannedAt"].clone();
        let done = page.ok("revert/apply", revert).await;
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
        assert_eq!(column(&plan["steps"], "action"), ["update", "update", "delete"]);
        assert_eq!(texts(&plan["steps"], "key"), ["p/a", "p/b", "p/new"]);

        let last = put("p/b", "meanwhile").await;
        let mut apply = revert.clone();
        apply["plannedAt"] = plan["plannedAt"].clone();
        let done = page.ok("revert/apply", apply).await;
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
    let now = time::OffsetDateTime::now_utc();
    let (hour, minute, second, milli) = now.to_hms_milli();
    let moment = format!("{}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z", now.date());
    tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    page.ok("delete", json!({ "key": b64("p/a"), "modRevision": written })).await;
    let revision = page.create("other", "").await;
    member.api().kv.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();

    let mut revert = json!({ "key": b64("p/"), "prefix": true, "to": { "moment": moment } });
    let plan = page.ok("revert/plan", revert.clone()).await;
    assert_eq!(texts(&plan["steps"], "key"), ["p/a"]);
    let state = plan["backupState"].as_str().unwrap();
    assert!(state.ends_with(&format!("revision {written}")), "{state}");
    revert["plannedAt"] = written.into();
    assert_eq!(page.refused("revert/apply", revert.clone()).await, "409 changed");
    revert["plannedAt"] = plan["plannedAt"].clone();
    assert_eq!(page.ok("revert/apply", revert).await["created"], 1);
    assert_eq!(page.entry("p/a").await["value"], b64("precious"));
    let unknown = json!({ "key": b64("p/a"), "moment": "teatime" });
    assert_eq!(page.refused("backup/get", unknown).await, "400 invalid");
}
