//! Tests the console's API for the key tree, single keys, leases and watches.

use quorate_proto::etcdserverpb as pb;
use serde_json::{Value, json};

use super::{Browser, all_ways};
use crate::kit::browser::{b64, column, texts};
use crate::kit::server::{Kind, Member, op};

#[tokio::test]
async fn keys_are_listed_found_and_measured() {
    for (_member, page) in all_ways(&[]).await {
        let first = page.create("/a/one", "needle").await;
        page.create("/a/deep/two", "x".repeat(100)).await;
        page.create(b"/b\xff\0", b"\xfe\r\n").await;
        page.create("/c", "").await;

        let top = page.ok("ls", json!({ "prefix": b64("/"), "limit": 2 })).await;
        assert_eq!(texts(&top["children"], "key"), ["/a/", r"/b\xff\x00"]);
        assert_eq!(column(&top["children"], "kind"), ["folder", "key"]);
        assert_eq!([&top["children"][0]["keys"], &top["children"][1]["size"]], [2, 3]);
        let rest = page.ok("ls", json!({ "prefix": b64("/"), "from": top["next"] })).await;
        assert_eq!(
            (texts(&rest["children"], "key"), &rest["next"]),
            (vec!["/c".into()], &Value::Null)
        );
        let past = page.ok("ls", json!({ "prefix": b64("/a/"), "revision": first })).await;
        assert_eq!(texts(&past["children"], "key"), ["/a/one"]);
        assert_eq!(page.entry(b"/b\xff\0").await["value"], b64(b"\xfe\r\n"));
        assert_eq!(page.entry("/none").await, Value::Null);

        for (text, values, found) in [
            ("two", false, &["/a/deep/two"][..]),
            ("needle", false, &[]),
            ("needle", true, &["/a/one"]),
        ] {
            let search = json!({ "prefix": "", "text": b64(text), "values": values });
            assert_eq!(texts(&page.ok("search", search).await["matches"], "key"), found);
        }

        let sizes = page.ok("du", json!({ "prefix": b64("/") })).await;
        assert_eq!([&sizes["keys"], &sizes["bytes"]], [4, 132]);
        assert_eq!(texts(&sizes["groups"], "name"), ["/a/", r"/b\xff\x00", "/c"]);
        assert_eq!(column(&sizes["groups"], "bytes"), [123, 7, 2]);
        let deeper = page.ok("du", json!({ "prefix": b64("/"), "depth": 2 })).await;
        assert_eq!(texts(&deeper["groups"], "name")[..2], ["/a/deep/", "/a/one"]);
    }
}

#[tokio::test]
async fn a_folder_of_many_small_parts_keeps_its_rank() {
    let member = Member::start(Kind::Memory).await;
    let (page, mut api) = (Browser::on_member(member.client_port), member.api());
    // Of 100 bytes each. There are more folders and keys than a reply lists.
    let sessions = (0..3000).map(|n| format!("sessions/{n}/data"));
    let cache = (1..1200).map(|n| format!("cache/item-{n}")).chain(["cache/meta/version".into()]);
    let keys = sessions.chain(cache).chain((0..500).map(|n| format!("images/thumb/{n}")));
    let puts = Vec::from_iter(keys.map(|key| op::put(&key, &"v".repeat(100 - key.len()))));
    for batch in puts.chunks(125) {
        api.kv.txn(pb::TxnRequest { success: batch.to_vec(), ..Default::default() }).await.unwrap();
    }
    let sizes = page.ok("du", json!({ "prefix": "", "depth": 3 })).await;
    assert_eq!(texts(&sizes["groups"], "name"), ["sessions/", "cache/", "images/thumb/"]);
    assert_eq!(column(&sizes["groups"], "bytes"), [300_000, 120_000, 50_000]);
    assert_eq!(texts(&sizes["divided"], "name"), ["images/"]);
}

#[tokio::test]
async fn a_write_fails_if_the_key_has_changed_and_keeps_its_lease() {
    for (member, page) in all_ways(&[]).await {
        let mut api = member.api();
        // Beyond the numbers of JavaScript.
        let lease = 0x7fff_ffff_ffff_ff01;
        for id in [lease, 5] {
            api.lease.lease_grant(pb::LeaseGrantRequest { id, ttl: 600 }).await.unwrap();
        }
        let put =
            pb::PutRequest { key: "k".into(), value: "1".into(), lease, ..Default::default() };
        let seen = api.kv.put(put).await.unwrap().into_inner().header.unwrap().revision;

        let save =
            |value, seen| json!({ "key": b64("k"), "value": b64(value), "modRevision": seen });
        let saved = page.ok("put", save("2", seen)).await["revision"].take();
        for stale in [seen, 0] {
            assert_eq!(page.refused("put", save("3", stale)).await, "409 changed");
        }
        let delete = |seen: Value| json!({ "key": b64("k"), "modRevision": seen });
        assert_eq!(page.refused("delete", delete(seen.into())).await, "409 changed");
        let entry = page.entry("k").await;
        assert_eq!([&entry["value"], &entry["lease"]], [&b64("2"), "7fffffffffffff01"]);

        let leases = page.ok("leases", json!({ "limit": 1 })).await;
        assert_eq!(
            (&leases["total"], column(&leases["leases"], "id")),
            (&json!(2), vec![json!("5")])
        );
        let rest = page.ok("leases", json!({ "after": leases["next"] })).await;
        assert_eq!(column(&rest["leases"], "id"), [entry["lease"].clone()]);
        let lease = page.ok("lease", json!({ "id": entry["lease"] })).await;
        assert_eq!([&lease["grantedTtl"], &lease["keys"]], [&json!(600), &json!([b64("k")])]);
        assert_eq!(page.refused("lease", json!({ "id": "6" })).await, "404 not_found");

        page.ok("delete", delete(saved)).await;
        assert_eq!(page.entry("k").await, Value::Null);

        // Of writers that have all seen the same, one wins.
        let seen = page.create("k", "0").await;
        let racing = ["a", "b", "c", "d"].map(|value| page.call("put", save(value, seen)));
        let replies = futures_util::future::join_all(racing).await;
        let mut statuses: Vec<_> = replies.into_iter().map(|reply| reply.0).collect();
        statuses.sort_unstable();
        assert_eq!(statuses, [200, 409, 409, 409]);
    }
}

#[tokio::test]
async fn kubernetes_objects_are_counted_by_kind_and_are_read_only() {
    for (member, page) in all_ways(&[]).await {
        for (key, value) in [
            ("/registry/pods/default/a", &b"k8s\0\x0a\x09\x0a\x02v1\x12\x03Pod"[..]),
            ("/registry/secrets/default/a", b"k8s:enc:aescbc:v1:key:"),
            ("/registry/a.io/toys/a", br#"{"apiVersion":"a.io/v1","kind":"Toy"}"#),
            ("/compressed", b"\0k8s\0\x51\xbe\x28\x0ehello"),
            ("/w", b"\xd9\xd9\xf7\xa2\x44kind\x41W\x4aapiVersion\x42v1"),
        ] {
            let put = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
            let seen =
                member.api().kv.put(put).await.unwrap().into_inner().header.unwrap().revision;
            let save = json!({ "key": b64(key), "value": b64("x"), "modRevision": seen });
            assert_eq!(page.refused("put", save).await, "400 invalid");
            let delete = json!({ "key": b64(key), "modRevision": seen });
            assert_eq!(page.refused("delete", delete).await, "400 invalid");
            assert_eq!(page.entry(key).await["value"], b64(value));
        }
        for (key, object) in [
            ("/registry/pods/default/a", json!(r#"{"apiVersion":"v1","kind":"Pod"}"#)),
            ("/w", json!(r#"{"apiVersion":"v1","kind":"W"}"#)),
            ("/registry/secrets/default/a", Value::Null),
        ] {
            assert_eq!(page.entry(key).await.get("object"), Some(&object), "{key}");
        }
        let kinds = page.ok("du", json!({ "prefix": "", "by": "kind" })).await;
        assert_eq!(
            texts(&kinds["groups"], "name"),
            ["Toy.a.io", "secrets (encrypted)", "Pod", "W"]
        );

        let revert =
            json!({ "key": "", "prefix": true, "to": { "revision": 1 }, "deleteNewer": true });
        let plan = page.ok("revert/plan", revert).await;
        assert_eq!(plan["warnings"]["deletesObject"], 5);
        assert!(plan["notice"].as_str().unwrap().contains("deletes Kubernetes objects"));
        assert_eq!(column(&plan["steps"], "warnings"), vec![json!(["deletesObject"]); 5]);
        assert_eq!(
            page.refused("plan/apply", json!({ "plan": plan["plan"] })).await,
            "400 invalid"
        );

        let plan = page.ok("undo/plan", json!({ "revision": 2, "last": 6 })).await;
        assert_eq!(column(&plan["steps"], "warnings"), vec![json!(["deletesObject"]); 5]);
        let mut apply = json!({ "plan": plan["plan"] });
        assert_eq!(page.refused("plan/apply", apply.clone()).await, "400 invalid");
        apply["deleteObjects"] = true.into();
        assert_eq!(page.ok("plan/apply", apply).await["deleted"], 5);
    }
}

#[tokio::test]
async fn folders_end_in_the_separator_that_the_visitor_chose() {
    for (_member, page) in all_ways(&[]).await {
        page.create("a/b:c", "").await;
        let asked = json!({ "prefix": "", "separator": b64(":") });
        assert_eq!(texts(&page.ok("ls", asked.clone()).await["children"], "key"), ["a/b:"]);
        assert_eq!(texts(&page.ok("du", asked).await["groups"], "name"), ["a/b:"]);
    }
}

#[tokio::test]
async fn watches_share_a_socket_and_end_with_it() {
    needs::require!(Slow);
    for (member, page) in all_ways(&[]).await {
        let mut socket = page.socket().await.unwrap();
        for (id, prefix) in [(1, "a/"), (2, "b/")] {
            assert_eq!(socket.watch(id, prefix, 0).await["type"], "watching");
        }
        let revision = page.create("b/long", "v".repeat(2000)).await;
        let event = json!({
            "type": "put", "key": b64("b/long"), "revision": revision, "version": 1, "lease": null,
            "size": 2000, "value": b64("v".repeat(1024)),
        });
        let wanted = json!({ "type": "events", "id": 2, "events": [event], "skipped": 0 });
        assert_eq!(socket.next().await, wanted);

        socket.send(json!({ "type": "cancel", "id": 2 })).await;
        assert_eq!(socket.watch(3, "c/", 0).await["id"], 3);
        page.ok("delete", json!({ "key": b64("b/long"), "modRevision": revision })).await;
        let last = page.create("a/x", "").await;
        assert_eq!(texts(&socket.next().await["events"], "key"), ["a/x"]);

        // A burst is cut to its newest events, and the rest is counted.
        super::history::fill(&member, "c/", 1500).await;
        let (mut shown, mut skipped) = (Vec::new(), 0);
        while shown.len() as u64 + skipped < 1500 {
            let batch = socket.next().await;
            shown.extend(texts(&batch["events"], "key"));
            skipped += batch["skipped"].as_u64().unwrap();
        }
        assert_eq!(shown.last().unwrap(), "c/01499");
        let (key, range_end) = ("c/".into(), "c0".into());
        let delete = pb::DeleteRangeRequest { key, range_end, ..Default::default() };
        member.api().kv.delete_range(delete).await.unwrap();
        let burst = socket.next().await;
        assert_eq!(
            (column(&burst["events"], "type").len(), &burst["skipped"]),
            (1000, &json!(500))
        );

        let compact = pb::CompactionRequest { revision: last, physical: true };
        member.api().kv.compact(compact).await.unwrap();
        assert_eq!(socket.watch(4, "b/", revision).await["type"], "watching");
        let ended = socket.next().await;
        assert_eq!(
            [&ended["error"]["code"], &ended["oldest"]],
            [&json!("compacted"), &json!(last)]
        );

        let watchers =
            |cluster: &Value| cluster["members"][0]["metrics"]["gauges"]["watchers"].clone();
        page.until("cluster", |cluster| watchers(cluster) == 2.0).await;
        drop(socket);
        page.until("cluster", |cluster| watchers(cluster) == 0.0).await;
    }
}

#[tokio::test]
async fn wrong_requests_are_refused_with_their_reason() {
    let member = Member::start(Kind::Memory).await;
    let page = Browser::on_member(member.client_port);
    for (route, body, reason) in [
        ("get", json!({}), "missing field `key`"),
        ("get", json!({ "key": "" }), "cannot be empty"),
        ("get", json!({ "key": "not base64" }), "want base64"),
        ("get", json!({ "key": "YQ==", "revison": 1 }), "unknown field `revison`"),
        ("get", json!({ "key": "YQ==", "revision": -1 }), "not negative"),
        ("get", json!({ "key": "YQ==", "revision": 99 }), "future revision"),
        ("put", json!({ "key": "YQ==", "value": "" }), "missing field `modRevision`"),
        (
            "put",
            json!({ "key": "YQ==", "value": b64("v".repeat(1_600_000)), "modRevision": 0 }),
            "too large",
        ),
        ("ls", json!({ "prefix": "", "limit": 1001 }), "from 1 to 1000"),
        ("lease", json!({ "id": "xyz" }), "hexadecimal"),
        ("plan/apply", json!({}), "plan"),
    ] {
        let (status, reply) = page.call(route, body).await;
        assert!(status == 400 && reply["message"].as_str().unwrap().contains(reason), "{reply}");
    }
    assert_eq!(page.refused("nothing", json!({})).await, "404 not_found");
    for page in [&page, &Browser::on_command(&[format!("--endpoints={}", member.client_url())])] {
        let path = format!("{}api/put", page.base);
        assert_eq!(page.send("POST", &path, vec![b' '; 5 << 20]).await.status, 413);
    }

    let mut socket = page.socket().await.unwrap();
    for id in 0..32 {
        assert_eq!(socket.watch(id, "a", 0).await["type"], "watching");
    }
    assert_eq!(socket.watch(32, "a", 0).await["error"]["code"], "unavailable");
    socket.send(json!({ "type": "put" })).await;
    assert_eq!(socket.next().await, json!({ "closed": 1007 }));
}
