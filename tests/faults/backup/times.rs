//! Tests that `--at` gives the state at exactly that time, or refuses.

use super::{OFTEN, Store, after, assert_has, destroy, id, moment, start};
use crate::kit::rig;
use crate::kit::rig::cluster::Options;

fn value_at(store: &Store, args: &[&str]) -> String {
    store.ok("show", &[args, &["--exact", "--print-value-only", "k"]].concat())
}

#[test]
fn a_time_among_writes_that_a_restart_has_shipped_is_refused() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (mut cluster, client) = store.member(&[OFTEN]).await;
        client.put("k", "early").await.unwrap();
        let early = moment().await;
        store.wait_for(client.put("k", "shipped").await.unwrap()).await;
        store.wait_for_history("the first check", |it| !it["check"].is_null()).await;
        std::fs::rename(store.path("mount"), store.path("away")).unwrap();
        client.put("k", "unshipped").await.unwrap();
        let time = moment().await;
        cluster.kill(0);
        std::fs::rename(store.path("away"), store.path("mount")).unwrap();
        assert_has(&store.refused("show", &["--at", &time]), &["may lack writes from before"]);

        start(&mut cluster).await;
        store.wait_for(cluster.client(0).put("k", "last").await.unwrap()).await;
        assert_eq!(value_at(&store, &["--at", &early]), "early");
        let said = store.refused("show", &["--at", &time]);
        for (words, value) in [("before them", "shipped"), ("after them", "unshipped")] {
            let line = after(&said, words).lines().next().unwrap();
            let flags = Vec::from_iter(line.rsplit(": ").next().unwrap().split(' '));
            assert_eq!(value_at(&store, &flags), value);
        }
    });
}

#[test]
fn a_time_after_the_last_write_counts_once_a_check_has_found_nothing_waiting() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (mut cluster, client) = store.member(&[OFTEN]).await;
        store.wait_for_history("the first check", |it| !it["check"].is_null()).await;
        store.wait_for(client.put("k", "last").await.unwrap()).await;
        let time = moment().await;
        let said = store.refused("show", &["--at", &time]);
        assert_has(&store.refused("diff", &["--since", &time]), &["by --since-revision"]);
        let advice = after(&said, "give ").split(" instead").next().unwrap().replace(" and", "");
        assert_eq!(value_at(&store, &Vec::from_iter(advice.split(' '))), "last");

        // A restart in between makes no time unknown.
        cluster.terminate(0).await;
        cluster.options = Options::default().with(&[OFTEN, "--backup-check-interval=200ms"]);
        start(&mut cluster).await;
        store.wait_for(cluster.client(0).put("other", "").await.unwrap()).await;
        assert_eq!(value_at(&store, &["--at", &time]), "last");
        let time = moment().await;
        let later = quorate_backup::time::rfc3339(quorate_backup::time::now() + 500);
        store.wait_for_history("a check", |it| it["check"]["time"].as_str() > Some(&later)).await;
        assert_eq!(value_at(&store, &["--at", &time]), "last");
    });
}

#[test]
fn a_time_never_lands_in_the_history_before_a_restore_that_had_begun() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (mut cluster, client) = store.member(&[OFTEN]).await;
        client.put("k", "dead").await.unwrap();
        let before = moment().await;
        store.wait_for(client.put("other", "").await.unwrap()).await;
        destroy(&mut cluster);
        store.restore(&cluster, &[]);
        start(&mut cluster).await;
        let new = store.wait_for(cluster.client(0).put("k", "live").await.unwrap()).await;
        let time = moment().await;
        cluster.terminate(0).await;
        std::fs::remove_dir_all(store.root().join(id(&new)).join("snapshots")).unwrap();
        start(&mut cluster).await;
        store.wait_for(cluster.client(0).put("other", "").await.unwrap()).await;
        assert_has(&store.refused("show", &["--at", &time]), &["does not have"]);
        assert_eq!(value_at(&store, &["--at", &before]), "dead");
    });
}

#[test]
fn a_time_during_which_the_shipping_follower_hung_is_refused() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let mut cluster = store.prepare(3, Options::default().with(&[OFTEN]));
        let away = format!("--backup-to=file://{}/unmounted/backup", cluster.path().display());
        cluster.members[..2].iter_mut().for_each(|it| it.args.push(away.clone()));
        start(&mut cluster).await;
        cluster.let_lead(0).await;
        let client = cluster.client(0);
        store.wait_for(client.put("k", "before").await.unwrap()).await;
        cluster.pause(2);
        client.put("k", "acknowledged").await.unwrap();
        let time = moment().await;
        tokio::time::sleep(std::time::Duration::from_secs(4)).await;
        cluster.resume(2);
        store.wait_for(client.put("other", "").await.unwrap()).await;
        assert_has(&store.refused("show", &["--at", &time]), &["have no exact times"]);
    });
}
