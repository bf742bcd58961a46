//! `backup show` and `backup diff`.

use serde_json::Value;

use super::{OFTEN, Store, assert_has, keys, moment, text};
use crate::scenario::with_own_cluster;
use crate::server::op;

#[test]
fn keys_are_shown_and_compared_behind_a_compaction() {
    with_own_cluster(async {
        let store = Store::directory();
        let (_cluster, client) = store.member(&[OFTEN]).await;
        let binary = b"\x1b[2J\n\xff";
        client.put("/app/binary", &binary[..]).await.unwrap();
        for key in ["/app/changed", "/app/deleted", "/app/rewritten", "/apple"] {
            client.put(key, "old").await.unwrap();
        }
        let (time, revision) = (moment().await, client.revision().await.unwrap());
        let (before, since) = (keys(&client, 0).await, revision.to_string());
        let puts = ["/app/added", "/app/changed", "/apple"].map(|key| op::put(key, "new"));
        let others = [op::put("/app/rewritten", "old"), op::delete("/app/deleted", "", false)];
        let success = puts.into_iter().chain(others).collect();
        let request = quorate_proto::etcdserverpb::TxnRequest { success, ..Default::default() };
        client.txn(request).await.unwrap();
        client.compact(revision + 1).await.unwrap();
        store.wait_for(client.put("last", "").await.unwrap()).await;

        assert_eq!(store.show(&["--at", &time]), before);
        assert_eq!(store.show(&["--revision", &since]), before);
        assert_eq!(store.show(&["--at", "0s ago"]), keys(&client, 0).await);
        let shown = store.tool("show", &["--at", &time, "/app/"]);
        assert_eq!(
            text(&shown.stdout),
            "/app/binary\n\"\\x1b[2J\\n\\xff\"\n/app/changed\nold\n/app/deleted\nold\n/app/rewritten\nold\n"
        );
        assert_has(&text(&shown.stderr), &[&format!("+00:00, revision {revision},"), "keys: 4"]);
        let value = store.tool("show", &["--exact", "--print-value-only", "/app/binary"]);
        assert_eq!(value.stdout, binary);
        assert_has(&store.refused("show", &["--exact", "/app/deleted"]), &["did not exist"]);

        let changes = "added /app/added\n  + new\nchanged /app/changed\n  - old\n  + new\n\
                       deleted /app/deleted\n  - old\n";
        assert_eq!(store.ok("diff", &["--since", &time, "/app/"]), changes);
        assert_eq!(store.ok("diff", &["--since-revision", &since, "/app/"]), changes);
        assert_eq!(store.ok("diff", &["--since", &time, "--revision", &since]), "");
        let change = store.json("diff", &["--since", &time, "--exact", "/app/deleted"]);
        assert_eq!((&change["change"], &change["after"]), (&"deleted".into(), &Value::Null));
        assert_eq!(change["before"]["value"], "b2xk");
    });
}
