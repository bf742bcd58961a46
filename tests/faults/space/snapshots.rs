//! Tests followers that need a snapshot on a small volume.

use std::cell::Cell;

use seeded::{Random, env_number};

use super::{available, take_space};
use crate::features::migration::doctor::wait_for_problem;
use crate::kit::peers;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::Rule;
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};
use crate::kit::scenario::{fill, metric};
use crate::kit::tmpfs::Tmpfs;

const MIB: u64 = 1 << 20;
const FOLLOWER: usize = 2;
const DISCARDED: &str = "deleting the one that the snapshot replaces";

/// The size of the store. The volume has room for two copies, but not for three.
fn store_mib() -> u64 {
    env_number("STORE_MIB", 40)
}

/// Returns a cluster whose stopped follower needs a snapshot, and the follower's volume.
async fn with_follower_behind(engine: &str, is_etcd: bool) -> Option<(Cluster, Tmpfs)> {
    let flags = ["--snapshot-count=20", "--snapshot-catchup-entries=10", "--max-wals=2"];
    let options = Options { is_direct: true, ..Options::default() }.with(&flags);
    let mut cluster = Cluster::prepare(Program::Quorate, 3, options);
    // A store this small is whole in the journal of `fjall` too.
    let journals = if engine == "fjall" { 4 * store_mib() } else { 0 };
    let volume = Tmpfs::mount(&cluster.members[FOLLOWER].data, 3 * store_mib() + journals)?;
    // What does not depend on the store's size is scaled down with it.
    let own = [format!("--engine={engine}"), "--disk-reserve-bytes=8388608".to_owned()];
    let journal = (engine == "fjall").then(|| "--engine-options=memtable-bytes=2097152".to_owned());
    cluster.members[FOLLOWER].args = own.into_iter().chain(journal).collect();
    for member in cluster.members[..FOLLOWER].iter_mut().filter(|_| is_etcd) {
        member.binary = Some(peers::followed()?.join("etcd"));
    }
    cluster.heal();
    cluster.wait_ready().await;
    cluster.let_lead(0).await;
    let (client, mut random) = (cluster.client(0), Random::new(1));
    for key in 0..store_mib() * MIB / 200_000 {
        client.put(&format!("/{key}"), random.bytes(200_000)).await.unwrap();
    }
    cluster.equal_hashes(&[0, FOLLOWER], client.revision().await.unwrap()).await;
    cluster.terminate(FOLLOWER).await;
    fill(&client, 100, 10).await;
    Some((cluster, volume))
}

async fn catches_up(cluster: &mut Cluster) -> String {
    cluster.wait_serving(FOLLOWER).await;
    cluster.equal_hashes(&[0, FOLLOWER], cluster.client(0).revision().await.unwrap()).await;
    let log = cluster.members[FOLLOWER].log_text();
    assert!(log.contains("received and saved database snapshot"), "{log}");
    assert!(!log.contains("member is damaged") && !cluster.has_ended(FOLLOWER), "{log}");
    log
}

#[test]
fn two_copies_suffice_for_every_engine() {
    needs::require!(Slow);
    for engine in ["redb", "bbolt", "lmdb", "fjall"] {
        rig::run(async {
            let Some((mut cluster, _volume)) = with_follower_behind(engine, false).await else {
                return;
            };
            cluster.run(FOLLOWER);
            assert!(!catches_up(&mut cluster).await.contains(DISCARDED), "{engine}");
            drop(cluster);
        });
    }
}

#[test]
fn two_copies_suffice_under_a_leader_of_etcd() {
    needs::require!(Slow);
    for engine in ["redb", "bbolt", "lmdb", "fjall"] {
        rig::run(async {
            let Some((mut cluster, _volume)) = with_follower_behind(engine, true).await else {
                return;
            };
            cluster.run(FOLLOWER);
            let has_discarded = catches_up(&mut cluster).await.contains(DISCARDED);
            assert!(engine == "fjall" || has_discarded == (engine != "bbolt"), "{engine}");
            drop(cluster);
        });
    }
}

#[test]
fn a_snapshot_that_cannot_fit_is_refused_and_the_member_says_what_it_lacks() {
    needs::require!(Slow);
    for is_etcd in [false, true] {
        rig::run(async {
            let Some((mut cluster, _volume)) = with_follower_behind("redb", is_etcd).await else {
                return;
            };
            let other = cluster.members[FOLLOWER].data.join("other");
            take_space(&other, store_mib() * MIB / 2);
            cluster.run_until(FOLLOWER, "this member lacks ").await;
            cluster
                .wait_logged(0, 0, if is_etcd { "failed to send" } else { "this member lacks " })
                .await;
            let log = cluster.members[FOLLOWER].log_text();
            assert!(!log.contains("received and saved") && !cluster.has_ended(FOLLOWER), "{log}");

            // What a conversion needs besides is known only once the file has arrived.
            let file = std::fs::File::options().write(true).open(&other).unwrap();
            let (followed, steps) = (Cell::new(0), Cell::new(0));
            wait_for("the snapshot", async || {
                let log = cluster.members[FOLLOWER].log_text();
                if let Some((_, lacks)) = log[followed.get()..].rsplit_once("this member lacks ") {
                    let lacks: u64 = lacks.split(' ').next().unwrap().parse().unwrap();
                    file.set_len(file.metadata().unwrap().len() - (lacks + 2) * MIB).unwrap();
                    followed.set(log.len());
                    steps.set(steps.get() + 1);
                }
                log.contains("received and saved").then_some(()).ok_or("it is refused".to_owned())
            })
            .await;
            assert!(steps.get() <= 3, "the advice was followed {steps:?} times");
            catches_up(&mut cluster).await;

            wait_for("the old engine's space", async || {
                (available(&other) > store_mib() * MIB)
                    .then_some(())
                    .ok_or("it is taken".to_owned())
            })
            .await;
            take_space(&other, store_mib() * MIB * 9 / 10);
            wait_for_problem(
                &cluster.client_ports(),
                "",
                "m2 has little room to receive a snapshot",
            );
            drop(cluster);
        });
    }
}

/// Returns a cluster whose leader has 70 MiB free, and whose stopped follower needs a snapshot over
/// a slow link.
async fn with_full_leader(bytes_per_second: u64) -> Option<(Tmpfs, Cluster)> {
    let flags = ["--snapshot-count=20", "--snapshot-catchup-entries=10", "--engine=bbolt"];
    let mut cluster = Cluster::prepare(Program::Quorate, 3, Options::default().with(&flags));
    let volume = Tmpfs::mount(&cluster.members[0].data, 300)?;
    cluster.heal();
    cluster.wait_ready().await;
    cluster.let_lead(0).await;
    cluster.terminate(FOLLOWER).await;
    for key in 0..200 {
        cluster.client(0).put(&format!("/{key}"), vec![1; 200_000]).await.unwrap();
    }
    take_space(&cluster.members[0].data.join("other"), 70 * MIB);
    cluster.net.set(0, FOLLOWER, Rule { bytes_per_second, ..Rule::default() });
    Some((volume, cluster))
}

#[test]
fn a_leader_that_accepts_writes_sends_a_snapshot_at_the_first_attempt() {
    needs::require!(Slow);
    rig::run(async {
        let Some((_volume, mut cluster)) = with_full_leader(4_000_000).await else { return };
        cluster.run(FOLLOWER);
        wait_for("the snapshot", async || {
            cluster.client(0).put("k", vec![1; 5000]).await.unwrap();
            let log = cluster.members[FOLLOWER].log_text();
            log.contains("received and saved").then_some(()).ok_or_else(String::new)
        })
        .await;
        assert!(!cluster.members[0].log_text().contains("gave up streaming"));
        catches_up(&mut cluster).await;
    });
}

#[test]
fn a_leader_whose_snapshot_holds_the_last_space_hands_over_and_is_named() {
    needs::require!(Slow);
    rig::run(async {
        let Some((_volume, mut cluster)) = with_full_leader(200_000).await else { return };
        cluster.run_until(FOLLOWER, "receiving database snapshot").await;
        take_space(&cluster.members[0].data.join("other"), 28 * MIB);
        // The snapshot keeps the pages of these values from being reused.
        let client = cluster.client(1);
        for key in 0..20 {
            client.put(&format!("/{key}"), vec![2; 200_000]).await.unwrap();
        }
        client.compact(client.revision().await.unwrap()).await.unwrap();
        cluster.wait_logged(0, 0, r#""cause":"full_disk""#).await;
        wait_for_problem(&cluster.client_ports(), "", "The disk of m0 is too full to send a snap");
        assert_eq!(metric(&cluster, 0, "quorate_disk_ends_snapshots").await, 1.0);
        cluster.net.heal();
        // At the compacted revision itself, a member answers with the hash from before.
        wait_for("a write", async || client.put("k", "v").await.map_err(|it| it.to_string())).await;
        cluster.wait_logged(FOLLOWER, 0, "the sender's disk is short of space").await;
        catches_up(&mut cluster).await;
    });
}
