//! Tests what an operator sees when clusters are restored, copied, rolled back or founded anew: a
//! plain restore gives the live cluster's data, or asks. Each situation runs on a directory, and on
//! a real S3 server.

use std::path::PathBuf;

use super::outage::wait_until;
use super::{OFTEN, Store, after, assert_has, destroy, doctor, id, keys, start, text, write};
use crate::kit::manual::forcing_flags;
use crate::kit::process::copy_dir;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::{self, wait_for};
use crate::kit::s3::{self, S3Server};
use crate::kit::scenario::page;

/// Members look at the store often, and their WAL is cut after a few writes.
const FLAGS: [&str; 3] = [OFTEN, "--backup-check-interval=300ms", "--snapshot-count=10"];
const PRUNING: &str = "--backup-retention=1s";

fn prepare(store: &Store, members: usize, more: &[&str]) -> Cluster {
    store.prepare(members, Options::default().with(&FLAGS).with(more))
}

async fn production(store: &Store, members: usize, more: &[&str]) -> Cluster {
    let mut cluster = prepare(store, members, more);
    start(&mut cluster).await;
    put(store, &cluster, "real").await;
    cluster
}

/// Puts `k`, and waits until an open history has it. Returns that history.
async fn put(store: &Store, cluster: &Cluster, value: &'static str) -> String {
    cluster.by_any("a put", |client| async move { client.put("k", value).await }).await;
    let has_it = |id: &str| {
        text(&store.tool("show", &["--history", id, "--exact", "k"]).stdout).contains(value)
    };
    let is_wanted = |it: &serde_json::Value| it["closed_by"].is_null() && has_it(id(it));
    id(&store.wait_for_history(value, is_wanted).await).to_owned()
}

/// The value of `k` that a plain restore gives.
fn unasked(store: &Store) -> String {
    store.ok("show", &["--exact", "--print-value-only", "k"])
}

/// A place for a member with the name, the peer URL and so the IDs of the only member of `cluster`.
fn twin(store: &Store, cluster: &Cluster, more: &[&str]) -> Cluster {
    let mut twin = prepare(store, 1, more);
    twin.members[0].peer_url.clone_from(&cluster.members[0].peer_url);
    twin.members[0].initial_cluster.clone_from(&cluster.members[0].initial_cluster);
    twin
}

/// Copies the disk of the only member, which is stopped for that.
async fn image(cluster: &mut Cluster) -> PathBuf {
    cluster.terminate(0).await;
    let image = cluster.path().join("image");
    copy_dir(&cluster.members[0].data, &image);
    image
}

/// Writes past a raft snapshot while the store is away, restarts, and stops. `cluster` is stopped.
async fn write_without_the_store(cluster: &mut Cluster, count: usize) {
    let away = format!("--backup-to=file://{}/unmounted/backup", cluster.path().display());
    cluster.members[0].args.push(away);
    for _ in 0..2 {
        start(cluster).await;
        let before = cluster.members[0].log_text().matches("saved snapshot to disk").count();
        write(&cluster.client(0), count).await;
        wait_for("a raft snapshot", || async {
            write(&cluster.client(0), 1).await;
            let now = cluster.members[0].log_text().matches("saved snapshot to disk").count();
            (now > before + 1).then_some(()).ok_or(now.to_string())
        })
        .await;
        cluster.kill(0);
    }
    cluster.members[0].args.pop();
}

/// Checks that the alert fires and that all tools ask. Then follows their advice, to keep only the
/// history `own`, whose `k` is `value`.
async fn assert_asks(store: &Store, cluster: &Cluster, own: &str, value: &str) {
    wait_until(cluster, "rival_histories", |others| others == 1.0).await;
    let question = store.refused("show", &["--exact", "--print-value-only", "k"]);
    let line = after(&question, &format!("\n  {own}: ")).lines().next().unwrap();
    let count = keys(&cluster.client(0), 0).await.len();
    assert_has(
        line,
        &["cluster ", "members m0=http://", "from 20", "revision ", &format!("keys: {count}")],
    );
    let now = quorate_backup::time::rfc3339(quorate_backup::time::now());
    for (task, args) in [("restore", &[][..]), ("restore", &["--at", &now]), ("verify", &[])] {
        assert_has(&store.refused(task, args), &["2 histories are open"]);
    }
    assert_has(&store.ok("list", &[]), &[line]);
    wait_for("doctor to say the same", || async {
        let report = doctor(cluster, 0);
        let said = report.split_once(&format!("{own} is open: {line}")).map(|(_, rest)| rest);
        let advice = said.and_then(|rest| rest.split(" is open: ").next());
        advice.is_some_and(|it| it.contains("leave it open")).then_some(()).ok_or(report)
    })
    .await;
    let series = ["info", "first_timestamp_seconds", "last_timestamp_seconds", "revision", "keys"];
    let metrics = page(cluster, 0, "/metrics").await.1;
    series
        .iter()
        .for_each(|it| assert_has(&metrics, &[&format!("quorate_backup_open_history_{it}{{")]));

    let commands = |words: &str, is_own: bool| {
        let all = question.lines().filter_map(|line| line.trim().strip_prefix(words));
        String::from_iter(all.filter(|line| line.ends_with(own) == is_own))
    };
    assert_eq!(store.paste(&commands("to use it:", true)), value);
    assert_has(&store.paste(&commands("to close it:", false)), &[&format!("Still open: {own}")]);
    assert_eq!(unasked(store), value);
    wait_until(cluster, "rival_histories", |others| others == 0.0).await;
    assert!(!page(cluster, 0, "/metrics").await.1.contains("quorate_backup_open_history_info{"));
}

async fn a_survivor_with_all_shipped_entries_goes_on(store: &Store) {
    let mut cluster = production(store, 3, &[]).await;
    cluster.let_lead(0).await;
    put(store, &cluster, "before").await;
    [1, 2, 0].into_iter().for_each(|node| cluster.kill(node));
    cluster.members[0].args.extend(forcing_flags());
    cluster.run(0);
    cluster.wait_serving(0).await;
    assert!(cluster.client(0).revision().await.unwrap() > 1_000_000_000);
    put(store, &cluster, "forced").await;
    assert_eq!(unasked(store), "forced");
}

async fn a_survivor_without_them_causes_a_question(store: &Store) {
    let mut cluster = production(store, 3, &[]).await;
    cluster.let_lead(1).await;
    cluster.terminate(0).await;
    write(&cluster.client(1), 40).await;
    put(store, &cluster, "discarded").await;
    [1, 2].into_iter().for_each(|node| cluster.kill(node));
    cluster.members[0].args.extend(forcing_flags());
    cluster.run(0);
    cluster.wait_serving(0).await;
    let own = put(store, &cluster, "forced").await;
    assert_asks(store, &cluster, &own, "forced").await;
}

async fn after_a_long_outage_the_old_history_expires(store: &Store) {
    let mut cluster = production(store, 1, &[PRUNING]).await;
    let old = id(&store.histories()[0]).to_owned();
    cluster.kill(0);
    write_without_the_store(&mut cluster, 1).await;
    start(&mut cluster).await;
    assert_ne!(put(store, &cluster, "after").await, old);
    wait_for("the old history to expire", || async {
        write(&cluster.client(0), 1).await;
        let listed = store.ok("list", &[]);
        (!listed.contains(&old)).then_some(()).ok_or(listed)
    })
    .await;
    cluster.terminate(0).await;
    assert_eq!(unasked(store), "after");
}

async fn a_gap_without_the_anchor_causes_a_question(store: &Store) {
    let mut cluster = production(store, 1, &[]).await;
    cluster.kill(0);
    write_without_the_store(&mut cluster, 1).await;
    std::fs::remove_file(cluster.members[0].data.join("member/backup-anchor")).unwrap();
    start(&mut cluster).await;
    let own = put(store, &cluster, "after").await;
    assert_asks(store, &cluster, &own, "after").await;
}

async fn a_restore_replaces_the_old_cluster_until_that_has_a_quorum(store: &Store) {
    let mut old = production(store, 3, &[]).await;
    old.members.iter_mut().for_each(|it| it.args.push("--backup-interval=1h".to_owned()));
    (0..3).for_each(|node| old.kill(node));
    start(&mut old).await;
    old.by_any("a put", |client| async move { client.put("k", "unshipped").await }).await;
    (0..3).for_each(|node| old.kill(node));
    old.members.iter_mut().for_each(|it| drop(it.args.pop()));

    let mut new = prepare(store, 1, &[]);
    store.restore(&new, &[]);
    start(&mut new).await;
    let own = put(store, &new, "live").await;
    assert_eq!(unasked(store), "live");
    assert_has(&store.ok("list", &[]), &["replaced"]);

    old.run_until(0, "the leader does not ship the backup").await;
    assert_eq!((unasked(store), store.histories().len()), ("live".to_owned(), 2));
    start(&mut old).await;
    put(store, &old, "returned").await;
    (0..3).for_each(|node| old.kill(node));
    assert_asks(store, &new, &own, "live").await;
}

/// Production takes no write meanwhile, and the drill prunes what it ships.
async fn assert_outlasts_a_drill(store: &Store, production: &Cluster, mut drill: Cluster) {
    start(&mut drill).await;
    put(store, &drill, "drill").await;
    drill.wait_logged(0, 0, "the backup has other open histories").await;
    wait_for("the drill to prune", || async {
        write(&drill.client(0), 1).await;
        let log = drill.members[0].log_text();
        log.contains("deleting expired objects").then_some(()).ok_or(log)
    })
    .await;
    drill.kill(0);
    let has_real = |it: &serde_json::Value| {
        let shown = store.tool("show", &["--history", id(it), "--exact", "k"]);
        it["closed_by"].is_null() && text(&shown.stdout).contains("real")
    };
    let own = store.wait_for_history("production's history", has_real).await;
    assert_asks(store, production, id(&own), "real").await;
}

async fn a_copy_beside_an_idle_production_causes_a_question(store: &Store) {
    let mut cluster = production(store, 1, &[]).await;
    let copy = twin(store, &cluster, &[PRUNING]);
    copy_dir(&image(&mut cluster).await, &copy.members[0].data);
    // Both start on the same log, so either may get the history.
    start(&mut cluster).await;
    assert_outlasts_a_drill(store, &cluster, copy).await;
}

async fn a_restore_beside_production_causes_a_question(store: &Store) {
    let cluster = production(store, 1, &[]).await;
    let drill = prepare(store, 1, &[PRUNING]);
    store.restore(&drill, &[]);
    assert_outlasts_a_drill(store, &cluster, drill).await;
}

async fn a_copy_with_a_gap_does_not_pass_for_production(store: &Store) {
    let mut cluster = production(store, 1, &[]).await;
    let mut copy = twin(store, &cluster, &[PRUNING]);
    copy_dir(&image(&mut cluster).await, &copy.members[0].data);
    start(&mut cluster).await;
    write_without_the_store(&mut copy, 30).await;
    assert_outlasts_a_drill(store, &cluster, copy).await;
}

async fn a_rollback_causes_a_question(store: &Store) {
    let mut cluster = production(store, 1, &[]).await;
    let image = image(&mut cluster).await;
    write_without_the_store(&mut cluster, 30).await;
    start(&mut cluster).await;
    put(store, &cluster, "discarded").await;
    destroy(&mut cluster);
    copy_dir(&image, &cluster.members[0].data);
    start(&mut cluster).await;
    let own = put(store, &cluster, "live").await;
    assert_asks(store, &cluster, &own, "live").await;
}

async fn a_founding_causes_a_question_and_deletes_nothing(store: &Store) {
    let mut cluster = production(store, 1, &[PRUNING]).await;
    let old = id(&store.histories()[0]).to_owned();
    destroy(&mut cluster);
    write_without_the_store(&mut cluster, 30).await;
    start(&mut cluster).await;
    let own = put(store, &cluster, "empty").await;
    wait_for("retention to run", || async {
        write(&cluster.client(0), 1).await;
        let log = cluster.members[0].log_text();
        log.contains("deleting expired objects").then_some(()).ok_or(log)
    })
    .await;
    cluster.terminate(0).await;
    cluster.options = Options::default().with(&FLAGS);
    start(&mut cluster).await;
    put(store, &cluster, "founded").await;
    assert_asks(store, &cluster, &own, "founded").await;
    assert_eq!(store.ok("show", &["--history", &old, "--print-value-only"]), "real\n");
}

/// No store can tell this drill from a recovery.
async fn a_drill_is_the_default_only_while_production_is_down(store: &Store, is_restored: bool) {
    let mut cluster = production(store, 1, &[]).await;
    let (old, image) = (id(&store.histories()[0]).to_owned(), image(&mut cluster).await);
    let mut drill = twin(store, &cluster, &[PRUNING]);
    match is_restored {
        true => drop(store.restore(&drill, &[])),
        false => copy_dir(&image, &drill.members[0].data),
    }
    start(&mut drill).await;
    put(store, &drill, "drill").await;
    wait_for("the drill to prune", || async {
        write(&drill.client(0), 1).await;
        let log = drill.members[0].log_text();
        log.contains("deleting expired objects").then_some(()).ok_or(log)
    })
    .await;
    drill.terminate(0).await;
    assert_eq!(unasked(store), "drill");
    if is_restored {
        assert_eq!(store.ok("show", &["--history", &old, "--print-value-only"]), "real\n");
    }
    start(&mut cluster).await;
    let own = put(store, &cluster, "back").await;
    assert_asks(store, &cluster, &own, "back").await;
}

async fn a_restored_drill_prunes_nothing_of_a_stopped_production(store: &Store) {
    a_drill_is_the_default_only_while_production_is_down(store, true).await;
}

async fn a_copied_drill_gives_way_when_production_returns(store: &Store) {
    a_drill_is_the_default_only_while_production_is_down(store, false).await;
}

async fn two_clusters_of_one_restore_command_get_a_history_each(store: &Store) {
    let mut cluster = production(store, 1, &[]).await;
    destroy(&mut cluster);
    let flags = store.ok("restore", &["--dry-run"]);
    let flags: Vec<&str> = flags.split_whitespace().collect();
    let mut other = twin(store, &cluster, &[]);
    for cluster in [&mut cluster, &mut other] {
        store.restore(cluster, &flags);
    }
    tokio::join!(start(&mut cluster), start(&mut other));
    put(store, &other, "other").await;
    let own = put(store, &cluster, "own").await;
    other.kill(0);
    assert_asks(store, &cluster, &own, "own").await;
}

async fn a_running_cluster_whose_history_is_closed_begins_again(store: &Store) {
    let (cluster, mut other) = (production(store, 1, &[]).await, prepare(store, 1, &[]));
    let own = id(&store.histories()[0]).to_owned();
    assert_has(&store.refused("close", &["--history", &own]), &["is the only open one"]);
    start(&mut other).await;
    put(store, &other, "other").await;
    other.kill(0);
    store.ok("close", &["--history", &own]);
    assert_has(&store.ok("close", &["--history", &own]), &["was closed already"]);
    let new = put(store, &cluster, "again").await;
    assert_asks(store, &cluster, &new, "again").await;
}

macro_rules! on_both_stores {
    ($($situation:ident,)*) => {$(
        mod $situation {
            use super::*;

            #[test]
            fn in_a_directory() {
                needs::require!(Slow);
                rig::run($situation(&Store::directory()));
            }

            #[test]
            fn on_s3() {
                needs::require!(Slow, S3Servers);
                let server = S3Server::minio();
                rig::run($situation(&Store::at(s3::url(server.address, "prod"))));
            }
        }
    )*};
}

on_both_stores! {
    a_survivor_with_all_shipped_entries_goes_on,
    a_survivor_without_them_causes_a_question,
    after_a_long_outage_the_old_history_expires,
    a_gap_without_the_anchor_causes_a_question,
    a_restore_replaces_the_old_cluster_until_that_has_a_quorum,
    a_copy_beside_an_idle_production_causes_a_question,
    a_restore_beside_production_causes_a_question,
    a_copy_with_a_gap_does_not_pass_for_production,
    a_rollback_causes_a_question,
    a_founding_causes_a_question_and_deletes_nothing,
    a_restored_drill_prunes_nothing_of_a_stopped_production,
    a_copied_drill_gives_way_when_production_returns,
    two_clusters_of_one_restore_command_get_a_history_each,
    a_running_cluster_whose_history_is_closed_begins_again,
}
