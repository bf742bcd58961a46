//! Tests that the cluster detects and heals missing or damaged backup objects, and that the tools
//! never report a broken backup as healthy.

use std::fs;
use std::path::{Path, PathBuf};

use quorate_backup::time;

use super::outage::wait_until;
use super::shipping::first_merge_is_done;
use super::{OFTEN, Store, assert_has, destroy, doctor, id, keys, names, start, write};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::{self, wait_for};
use crate::kit::scenario::metric;

const KEY: &str = "--private-key=key";

fn delete(path: &Path) {
    fs::remove_file(path).unwrap();
}

fn flip(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let at = bytes.len() * 2 / 3;
    bytes[at] ^= 4;
    pki::replace(path, &bytes);
}

/// The objects in a folder of a history, the newest first.
fn newest_first(history: &Path, folder: &str) -> Vec<PathBuf> {
    let all = names(&history.join(folder)).into_iter().rev().filter(|name| !name.contains('#'));
    all.map(|name| history.join(folder).join(name)).collect()
}

async fn passes_a_check(cluster: &Cluster) {
    let now = time::now() as f64 / 1000.0;
    for name in ["last_check_timestamp_seconds", "checksums_timestamp_seconds"] {
        wait_until(cluster, name, |time| time > now).await;
    }
}

/// Harms each kind of object in turn. No write follows the harm, so only a check can find it.
/// `last` is the number of histories after the harm to the origin.
async fn assert_heals(harm: fn(&Path), last: usize) {
    let store = Store::directory();
    let key = format!("--backup-public-key={}", store.keygen("key"));
    let flags = [OFTEN, &key, "--backup-check-interval=200ms"];
    let mut cluster = store.prepare(3, Options::default().with(&flags));
    start(&mut cluster).await;
    cluster.let_lead(0).await;
    let client = cluster.client(0);
    let mut history = store.root().join(id(&store.wait_for(1).await));
    wait_for("a merge", || async {
        write(&client, 1).await;
        first_merge_is_done(&history)
    })
    .await;
    let kinds = [
        ("merged", 0, 1),
        ("parts", 0, 1),
        ("snapshots", 0, 1),
        ("log", 1, 1),
        ("log", 0, 2),
        ("origin", 0, last),
    ];
    for (folder, back, histories) in kinds {
        for _ in 0..3 {
            history = store.root().join(id(&store.wait_for(write(&client, 1).await).await));
        }
        passes_a_check(&cluster).await;
        let flaws = metric(&cluster, 0, "quorate_backup_flaws_total").await;
        assert!(folder != "merged" || flaws == 0.0, "a sound backup has a flaw");
        let object = match folder {
            "origin" => history.join(folder),
            _ => newest_first(&history, folder).remove(back),
        };
        println!("harming {}", object.display());
        harm(&object);
        wait_until(&cluster, "flaws_total", |now| now > flaws).await;
        passes_a_check(&cluster).await;
        assert_eq!(store.show(&[KEY]), keys(&client, 0).await);
        store.ok("verify", &[KEY, "--newest"]);
        assert_eq!(store.histories().len(), histories);
    }
    let state = keys(&client, 0).await;
    destroy(&mut cluster);
    let (_cluster, restored) = store.restored(&[KEY], &[]).await;
    assert_eq!(keys(&restored, 0).await, state);
}

#[test]
fn each_kind_of_deleted_object_is_counted_and_healed() {
    needs::require!(Slow);
    rig::run(assert_heals(delete, 2));
}

#[test]
fn each_kind_of_damaged_object_is_counted_and_healed() {
    needs::require!(Slow);
    rig::run(assert_heals(flip, 3));
}

#[test]
fn a_start_finds_what_was_lost_meanwhile() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (mut cluster, _) = store.member(&[OFTEN]).await;
        for kind in ["/parts/", "/snapshots/", "/origin"] {
            write(&cluster.client(0), 1).await;
            cluster.terminate(0).await;
            let object = store.objects(kind).pop().unwrap();
            delete(&store.root().join(&object));
            if kind == "/parts/" {
                assert_has(&store.ok("list", &[]), &[&format!("flaw: object {object} is missing")]);
            }
            let stopped = time::rfc3339(time::now());
            start(&mut cluster).await;
            wait_until(&cluster, "flaws_total", |flaws| flaws == 1.0).await;
            store
                .wait_for_history("a check", |it| it["check"]["time"].as_str() > Some(&stopped))
                .await;
            assert_eq!(store.show(&[]), keys(&cluster.client(0), 0).await);
            store.ok("verify", &["--newest"]);
        }
    });
}

#[test]
fn verify_fails_unless_the_newest_state_can_be_restored() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (mut cluster, _) = store.member(&[OFTEN, "--backup-check-interval=100ms"]).await;
        destroy(&mut cluster);
        start(&mut cluster).await;
        wait_until(&cluster, "gaps_total", |gaps| gaps == 1.0).await;
        cluster.wait_logged(0, 0, "does not continue the earlier history").await;
        store.wait_for(write(&cluster.client(0), 3).await).await;
        let new = store.wait_for(write(&cluster.client(0), 1).await).await;
        let is_checked = |it: &serde_json::Value| it["check"]["index"] == it["last"]["index"];
        store.wait_for_history("a check", |it| id(it) == id(&new) && is_checked(it)).await;
        cluster.kill(0);
        assert_has(&store.refused("verify", &[]), &["2 histories are open"]);
        store.ok("close", &["--history", id(&store.histories()[0])]);
        store.ok("verify", &[]);
        for (folder, why) in [("log", "is missing"), ("snapshots", "has no snapshot")] {
            delete(&newest_first(&store.root().join(id(&new)), folder)[0]);
            assert_has(&store.refused("verify", &[]), &[why]);
            assert_has(&store.refused("verify", &["-w=json"]), &[why, "\"sound\":false"]);
            assert_has(&store.refused("verify", &["--newest"]), &[why]);
            assert_has(&store.refused("restore", &[]), &[why]);
        }
    });
}

#[test]
fn a_lost_snapshot_shows_long_before_the_hourly_check() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (cluster, client) = store.member(&[OFTEN]).await;
        let history = store.wait_for_history("a check", |it| !it["check"].is_null()).await;
        wait_until(&cluster, "restorable_timestamp_seconds", |time| time > 1e9).await;
        assert_has(&doctor(&cluster, 0), &["The newest state that the backup can restore is"]);
        fs::remove_dir_all(store.root().join(id(&history)).join("snapshots")).unwrap();
        write(&client, 1).await;
        wait_until(&cluster, "flaws_total", |flaws| flaws == 1.0).await;
        assert_has(&doctor(&cluster, 0), &["An object of the backup was lost"]);
        store.assert_has_all(&client).await;
    });
}
