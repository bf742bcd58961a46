//! Tests that members ship a single backup history without gaps, and keep it small.

use std::path::Path;
use std::time::Duration;

use quorate_proto::etcdserverpb as pb;

use super::{OFTEN, Store, assert_has, id, keys, names, number, start, write};
use crate::kit::rig::client::Client;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::{self, wait_for};
use crate::kit::scenario::metric;

/// Writes until the backup has merged segments. Returns the last revision.
pub async fn write_until_merged(store: &Store, client: &Client) -> i64 {
    let merged = store.root().join(id(&store.histories()[0])).join("merged");
    wait_for("a merge", || async {
        let revision = write(client, 1).await;
        let is_merged = names(&merged).iter().any(|name| !name.contains('#'));
        is_merged.then_some(revision).ok_or(format!("none at revision {revision}"))
    })
    .await
}

/// Fails until `history` has a merged segment, and the sources of the first one are deleted.
pub fn first_merge_is_done(history: &Path) -> Result<(), String> {
    let merged = names(&history.join("merged")).into_iter().find(|it| !it.contains('#'));
    let merged = merged.ok_or("there is no merged segment")?;
    let (oldest, last) = (&names(&history.join("log"))[0], merged.rsplit('-').nth(1).unwrap());
    (oldest.as_str() > last).then_some(()).ok_or(format!("{oldest} is still there"))
}

pub async fn wait_for_sources_to_go(store: &Store) {
    let history = store.root().join(id(&store.histories()[0]));
    wait_for("merged segments to go", || async { first_merge_is_done(&history) }).await;
}

/// Puts keys through any member that takes them.
async fn put_some(cluster: &Cluster, name: &str) {
    for n in 0..10 {
        let key = &format!("{name}/{n}");
        cluster.by_any("a put", |client| async move { client.put(key, name).await }).await;
    }
}

#[test]
fn nothing_is_shipped_while_clients_only_read_and_keep_leases_alive() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (cluster, client) = store.member(&[OFTEN, "--enable-v2"]).await;
        let mut leases = client.lease.clone();
        leases.lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 1 }).await.unwrap();
        store.wait_for(write(&client, 1).await).await;
        store.wait_for_history("the first check", |it| !it["check"].is_null()).await;
        let before = store.objects("");
        for _ in 0..15 {
            keys(&client, 0).await;
            let request = tokio_stream::once(pb::LeaseKeepAliveRequest { id: 1 });
            let mut replies = leases.lease_keep_alive(request).await.unwrap().into_inner();
            assert_eq!(replies.message().await.unwrap().unwrap().ttl, 600);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(store.objects(""), before);
        assert_eq!(metric(&cluster, 0, "quorate_backup_unshipped_age_seconds").await, 0.0);
    });
}

#[test]
fn a_stop_ships_the_last_writes_and_a_start_those_that_a_kill_has_left() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (mut cluster, _) = store.member(&[OFTEN]).await;
        cluster.kill(0);
        for is_killed in [false, true] {
            cluster.options = Options::default().with(&["--backup-interval=1h"]);
            start(&mut cluster).await;
            let last = write(&cluster.client(0), 20).await;
            let states =
                [keys(&cluster.client(0), last - 7).await, keys(&cluster.client(0), 0).await];
            if is_killed {
                cluster.kill(0);
                cluster.options = Options::default().with(&[OFTEN]);
                start(&mut cluster).await;
                store.wait_for(last).await;
            } else {
                cluster.terminate(0).await;
            }
            assert_eq!(store.show(&["--revision", &(last - 7).to_string()]), states[0]);
            assert_eq!(store.show(&[]), states[1]);
        }
        store.assert_has_all(&cluster.client(0)).await;
        assert_eq!(store.histories().len(), 1);
    });
}

#[test]
fn a_long_interval_does_not_delay_the_first_snapshot() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let mut cluster = store.prepare(3, Options::default().with(&["--backup-interval=1h"]));
        start(&mut cluster).await;
        store.wait_for(1).await;
    });
}

#[test]
fn changes_of_leader_keep_one_history() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let mut cluster = store.prepare(3, Options::stock().with(&["--backup-interval=100ms"]));
        start(&mut cluster).await;
        store.wait_for(1).await;
        for node in [1, 2, 0] {
            put_some(&cluster, &format!("before {node} leads")).await;
            cluster.let_lead(node).await;
        }
        for is_killed in [true, false] {
            put_some(&cluster, &format!("before a kill: {is_killed}")).await;
            let leader = cluster.leader().await;
            if is_killed {
                cluster.kill(leader);
            } else {
                cluster.terminate(leader).await;
            }
            cluster.leader().await;
            put_some(&cluster, &format!("after a kill: {is_killed}")).await;
            start(&mut cluster).await;
        }
        cluster.running().into_iter().for_each(|node| cluster.kill(node));
        start(&mut cluster).await;
        put_some(&cluster, "after a loss of power").await;
        store.assert_has_all(&cluster.client(0)).await;
        let histories = store.histories();
        assert_eq!((histories.len(), &histories[0]["first"]["revision"]), (1, &1.into()));
        // Followers free what the leader has shipped.
        for node in 0..3 {
            wait_for("an empty backlog", || async {
                let age = metric(&cluster, node, "quorate_backup_unshipped_age_seconds").await;
                (age == 0.0).then_some(()).ok_or(format!("member {node}: {age} s"))
            })
            .await;
        }
    });
}

#[test]
fn a_follower_ships_under_a_leader_that_is_an_etcd() {
    needs::require!(Slow);
    let Some(release) = crate::kit::peers::followed() else { return };
    rig::run(async {
        let store = Store::directory();
        let mut cluster = store.prepare(3, Options::default());
        cluster.members[0].binary = Some(release.join("etcd"));
        cluster.members[0].args.clear();
        start(&mut cluster).await;
        cluster.let_lead(0).await;
        for name in ["first", "second"] {
            put_some(&cluster, name).await;
            store.wait_for(cluster.client(0).revision().await.unwrap()).await;
        }
        store.assert_has_all(&cluster.client(0)).await;
        let logs = cluster.members[1].log_text() + &cluster.members[2].log_text();
        assert_has(&logs, &["the leader does not ship the backup, so this member does"]);
    });
}

#[test]
fn merged_segments_keep_each_revision() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (mut cluster, client) = store.member(&[OFTEN]).await;
        let last = write_until_merged(&store, &client).await;
        store.assert_has_all(&client).await;
        for revision in [3, 30, last - 1] {
            let shown = store.show(&["--revision", &revision.to_string()]);
            assert_eq!(shown, keys(&client, revision).await);
        }
        wait_for_sources_to_go(&store).await;
        // The next start finds the end behind them.
        cluster.kill(0);
        start(&mut cluster).await;
        write(&cluster.client(0), 3).await;
        store.assert_has_all(&cluster.client(0)).await;
        assert_eq!(store.histories().len(), 1);
    });
}

#[test]
fn retention_keeps_the_chain_and_what_is_not_its_own() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (_other, _) = store.member(&[]).await;
        let other = id(&store.histories()[0]).to_owned();
        let mut cluster =
            store.prepare(1, Options::default().with(&["--backup-retention=2s", OFTEN]));
        start(&mut cluster).await;
        let client = cluster.client(0);
        let history = store.wait_for(write(&client, 5).await).await;
        let (own, first) = (id(&history), number(&history["first"]["revision"]));
        // The history may have begun after those writes, and then has no segment yet.
        store.wait_for(write(&client, 1).await).await;
        let strangers = ["../notes", "notes", "log/0001.bak", "snapshots/mine.db", "parts/1-2-3"];
        let strangers = strangers.map(|name| store.root().join(own).join(name));
        for path in &strangers {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "not Quorate's").unwrap();
        }
        let [log, parts] = ["log", "parts"].map(|name| store.root().join(own).join(name));
        let oldest = [&log, &parts].map(|dir| dir.join(&names(dir)[0]));
        let last = wait_for("the oldest objects to expire", || async {
            let revision = write(&client, 1).await;
            tokio::time::sleep(Duration::from_millis(80)).await;
            oldest
                .iter()
                .all(|path| !path.exists())
                .then_some(revision)
                .ok_or(format!("{oldest:?}"))
        })
        .await;
        store.wait_for(last).await;
        assert_has(&cluster.members[0].log_text(), &["deleting expired objects of the backup"]);
        // Retention must not run beside the checks.
        cluster.kill(0);
        cluster.members[0].args.clear();
        start(&mut cluster).await;

        let listed = &store.json("list", &["--history", own])["histories"][0];
        let kept = number(&listed["first"]["revision"]);
        assert!(first < kept, "{listed}");
        assert_eq!(listed["unknown_objects"].as_array().unwrap().len(), 4, "{listed}");
        for revision in [kept, last] {
            let shown = store.show(&["--history", own, "--revision", &revision.to_string()]);
            assert_eq!(shown, keys(&cluster.client(0), revision).await);
        }
        let expired = store.refused("show", &["--history", own, "--revision", &first.to_string()]);
        assert_has(&expired, &["does not have revision", &format!("revision {kept} to")]);
        let verified = store.ok("verify", &["--history", own]);
        assert_has(&verified, &["the backup is sound", "is not Quorate's"]);
        assert!(strangers.iter().all(|path| path.exists()));
        assert_eq!(store.ok("show", &["--history", &other, "--keys-only"]), "first\n");
    });
}
