//! Tests `backup show`, `backup diff`, and `ctl revert` to a point in time.

use std::process::Command;

use serde_json::Value;

use super::{OFTEN, Store, assert_has, keys, moment, succeeded, text};
use crate::kit::deadlines::ctl_timeouts;
use crate::kit::rig;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::server::op;

#[test]
fn keys_are_shown_and_compared_behind_a_compaction() {
    needs::require!(Slow);
    rig::run(async {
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
        assert_eq!(store.show(&["--at", "now"]), keys(&client, 0).await);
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

#[test]
fn keys_are_reverted_to_a_time_in_an_encrypted_backup() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let public = format!("--backup-public-key={}", store.keygen("private.key"));
        let (cluster, client) = store.member(&[OFTEN, &public]).await;
        let revert = |cluster: &Cluster, args: &[&str]| {
            let mut command = Command::new(&store.program);
            command.args(["ctl", "revert", "/app/", "--prefix", "--yes", "--from", &store.url]);
            command.arg(format!("--endpoints=127.0.0.1:{}", cluster.members[0].client_port));
            command.args(ctl_timeouts()).args(args);
            store.run(command)
        };
        let value = async || keys(&client, 0).await.swap_remove(0).value;
        let (key, old) = ("--private-key=private.key", "old".repeat(1000));
        let revision = client.put("/app/a", old.clone()).await.unwrap();
        let time = moment().await;
        let wrong = client.put("/app/a", "wrong").await.unwrap();
        client.compact(wrong).await.unwrap();
        store.wait_for(wrong).await;

        let refused = revert(&cluster, &["--at", &time]);
        assert_has(&text(&refused.stderr), &["is encrypted to", "--private-key"]);
        assert_eq!((refused.status.code(), value().await), (Some(1), "wrong".into()));
        let done = succeeded(&revert(&cluster, &[key, "--at", &time]));
        assert_has(&done, &[&format!("revision {revision}: 0 to create, 1 to update")]);
        assert_eq!(value().await, old);

        // A second attempt has to aim at the same state, so the advice has an absolute time.
        let time = format!("@{}", quorate_backup::time::now() / 1000 + 1);
        tokio::time::sleep(std::time::Duration::from_millis(1100)).await;
        store.wait_for(client.put("later", "").await.unwrap()).await;
        let options = Options { is_direct: true, ..Options::default() };
        let empty = Cluster::start(Program::Quorate, 1, options).await;
        let partial = revert(&empty, &[key, "--at", &time, "--max-request-bytes=1000"]);
        assert_has(&text(&partial.stderr), &["is incomplete", "again with --at 20"]);
    });
}
