//! Tests that two clusters with the same ID, past and backup URL never write to the same backup
//! history.

use super::{OFTEN, Store, assert_has, destroy, id, keys, number, start, write};
use crate::kit::process::copy_dir;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::{self, wait_for};

/// A place for a member with the name, the peer URL and so the IDs of the only member of `cluster`.
fn twin(store: &Store, cluster: &Cluster) -> Cluster {
    let mut twin = store.prepare(1, Options::default().with(&[OFTEN]));
    twin.members[0].peer_url.clone_from(&cluster.members[0].peer_url);
    twin.members[0].initial_cluster.clone_from(&cluster.members[0].initial_cluster);
    twin
}

/// Lets both clusters make the same revisions with other keys. Each has to end up with a history of
/// its own.
async fn assert_kept_apart(store: &Store, mut pair: [Cluster; 2]) {
    pair.iter_mut().for_each(Cluster::heal);
    for cluster in &mut pair {
        cluster.wait_ready().await;
    }
    let (clients, mut last) = (pair.each_ref().map(|cluster| cluster.client(0)), 0);
    let mut ids = <[String; 2]>::default();
    // A history may begin after the first writes. The last write makes the two overlap in time.
    for writes in [0..20, 20..21] {
        for n in writes {
            let keys = [format!("one/{n}"), format!("other/{n}")];
            let (one, other) =
                tokio::join!(clients[0].put(&keys[0], ""), clients[1].put(&keys[1], ""));
            last = one.unwrap();
            assert_eq!(other.unwrap(), last);
        }
        ids = wait_for("two complete histories", || async {
            let mut all = store.histories();
            all.retain(|it| !it["first"].is_null() && number(&it["last"]["revision"]) == last);
            let ids: Vec<String> = all.iter().map(|history| id(history).to_owned()).collect();
            <[String; 2]>::try_from(ids).map_err(|_| format!("{:?}", store.histories()))
        })
        .await;
    }
    let mut shown = ids.each_ref().map(|id| store.show(&["--history", id]));
    shown.sort_by_key(|keys| keys.last().unwrap().key.clone());
    assert_eq!(shown, [keys(&clients[0], 0).await, keys(&clients[1], 0).await]);
    store.ok("verify", &[]);
    for moment in [&[][..], &["--revision", &last.to_string()]] {
        assert_has(&store.refused("restore", moment), &[&ids[0], &ids[1], "choose with --history"]);
    }
}

#[test]
fn two_clusters_that_one_command_has_restored_get_two_histories() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (mut cluster, client) = store.member(&[OFTEN]).await;
        store.wait_for(write(&client, 5).await).await;
        destroy(&mut cluster);
        let flags = store.ok("restore", &["--dry-run"]);
        let flags: Vec<&str> = flags.split_whitespace().collect();
        let pair = [twin(&store, &cluster), cluster];
        for cluster in &pair {
            store.restore(cluster, &flags);
        }
        assert_kept_apart(&store, pair).await;
    });
}

#[test]
fn a_copy_of_the_disks_gets_a_history_of_its_own() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (mut cluster, _) = store.member(&[OFTEN]).await;
        cluster.terminate(0).await;
        let copy = twin(&store, &cluster);
        copy_dir(&cluster.members[0].data, &copy.members[0].data);
        assert_kept_apart(&store, [cluster, copy]).await;
    });
}

#[test]
fn a_cluster_that_is_founded_anew_by_mistake_leaves_the_old_data_restorable() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (mut cluster, client) = store.member(&[OFTEN]).await;
        let old = store.wait_for(write(&client, 5).await).await;
        let state = keys(&client, 0).await;
        destroy(&mut cluster);
        start(&mut cluster).await;
        store
            .wait_for_history("the new one", |it| id(it) != id(&old) && !it["first"].is_null())
            .await;
        for task in ["restore", "show"] {
            assert_has(&store.refused(task, &[]), &[&format!("add --history {}", id(&old))]);
        }
        let new = store.wait_for(write(&cluster.client(0), 20).await).await;
        assert!(id(&new) != id(&old) && new["cluster_id"] == old["cluster_id"], "{new}");
        assert_eq!(store.show(&["--history", id(&old)]), state);
        let said = super::text(&store.tool("restore", &["--dry-run"]).stderr);
        assert_has(&said, &["this history began with a new cluster", id(&old)]);
    });
}

#[test]
fn a_drill_with_the_url_of_production_is_not_taken_for_it_in_silence() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (_production, client) = store.member(&[OFTEN]).await;
        let old = store.histories().remove(0);
        let mut drill = store.prepare(1, Options::default().with(&[OFTEN]));
        store.restore(&drill, &[]);
        start(&mut drill).await;
        store.wait_for(write(&drill.client(0), 1).await).await;
        let said = super::text(&store.tool("show", &[]).stderr);
        assert_has(&said, &["this history began with a restore", id(&old)]);
        let last = write(&client, 1).await;
        store.wait_for_history("production to go on", |it| it["last"]["revision"] == last).await;
        assert_has(&store.refused("show", &[]), &["choose with --history"]);
    });
}
