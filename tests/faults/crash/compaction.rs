//! Kills a member at each step of a compaction. It must end up with the same hash and rows as an
//! etcd that was not interrupted.

use std::ops::{Bound, ControlFlow};

use quorate_core::bbolt::{DIGEST_BYTES, Reader};
use quorate_proto::etcdserverpb as pb;
use seeded::Random;
use tonic::Streaming;

use crate::kit::page::fetch;
use crate::kit::process::use_debug_build;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};
use crate::kit::server::{Kind, Member, op};

/// Puts or deletes half of 128 keys. A few values are too large for a page.
fn transaction(random: &mut Random) -> pb::TxnRequest {
    let change = |pair: u64| {
        let key = format!("key{}", pair * 2 + random.below(2));
        match random.below(20) {
            0 | 1 => op::delete(&key, "", false),
            2 => op::put(&key, &"large".repeat(1000)),
            _ => op::put(&key, &random.draw().to_string()),
        }
    };
    pb::TxnRequest { success: (0..64).map(change).collect(), ..Default::default() }
}

/// The revisions in a snapshot. `HashKV` skips superseded rows, so it cannot show a leftover.
async fn revisions(mut snapshot: Streaming<pb::SnapshotResponse>) -> Vec<Vec<u8>> {
    let (mut file, mut revisions) = (Vec::new(), Vec::new());
    while let Some(part) = snapshot.message().await.unwrap() {
        file.extend_from_slice(&part.blob);
    }
    let reader = Reader::open(&file[..file.len() - DIGEST_BYTES]).unwrap();
    let mut visit = |key: &[u8], _: &[u8]| {
        revisions.push(key.to_vec());
        ControlFlow::Continue(())
    };
    let bucket = reader.bucket(b"key").unwrap().unwrap();
    bucket.scan(Bound::Unbounded, Bound::Unbounded, &mut visit).unwrap();
    revisions
}

/// The number of rows that compactions have deleted since the member's start.
fn deleted(cluster: &Cluster) -> u64 {
    let page = fetch(([127, 0, 0, 1], cluster.members[0].client_port).into(), "/metrics").unwrap();
    let name = "etcd_debugging_mvcc_db_compaction_keys_total ";
    page.lines().find_map(|line| line.strip_prefix(name)).unwrap().parse().unwrap()
}

async fn interrupt_compactions(engine: &str) {
    // Slices that wait for a timed commit do nothing, but the failpoint would count them.
    let flags = [
        &format!("--engine={engine}"),
        "--compaction-batch-limit=64",
        "--backend-batch-interval=1h",
    ];
    let mut cluster = Cluster::start(Program::Quorate, 1, Options::default().with(&flags)).await;
    let judge = Member::start(Kind::judge()).await;
    let (mut etcd, mut random) = (judge.api(), Random::new(1));
    // Each compaction drops about 1,200 revisions, so each of its steps takes about 19 slices.
    for (step, slices, deletes) in [("gather", 5, 0), ("delete", 28, 400), ("trim", 46, 1200)] {
        let mut client = cluster.client(0);
        for _ in 0..20 {
            let request = transaction(&mut random);
            etcd.kv.txn(request.clone()).await.unwrap();
            client.txn(request).await.unwrap();
        }
        let at = client.revision().await.unwrap() - 2;
        etcd.compact(at).await.unwrap();
        let hash = etcd.hash_kv(0).await.unwrap().hash;
        let snapshot = etcd.maintenance.snapshot(pb::SnapshotRequest {}).await.unwrap();
        let expected = revisions(snapshot.into_inner()).await;

        // This call commits the revisions to the engine.
        client.maintenance.hash(pb::HashRequest {}).await.unwrap();
        let (deletes, logged) = (deleted(&cluster) + deletes, cluster.members[0].log_text().len());
        cluster.fail(0, "compactAfterCommitBatch", &format!("{slices}*off->sleep(600000)")).await;
        client.compact(at).await.unwrap();
        wait_for(step, || async {
            let now = deleted(&cluster);
            if now >= deletes { Ok(()) } else { Err(format!("{now} of {deletes} deletes")) }
        })
        .await;
        // This call makes the deletes durable.
        client.maintenance.hash(pb::HashRequest {}).await.unwrap();
        assert_eq!(client.hash_kv(0).await.unwrap().hash, hash, "{engine}, during {step}");
        cluster.kill(0);
        let finished = format!("\"scheduled-compact-revision\":{at},\"took\"");
        assert!(!cluster.members[0].log_text().contains(&finished), "it was not interrupted");

        cluster.run(0);
        cluster.wait_serving(0).await;
        cluster.wait_logged(0, logged, &finished).await;
        let mut client = cluster.client(0);
        let found = client.hash_kv(0).await.unwrap();
        assert_eq!((found.hash, found.compact_revision), (hash, at), "{engine}, after {step}");
        let snapshot = client.maintenance.snapshot(pb::SnapshotRequest {}).await.unwrap();
        assert_eq!(revisions(snapshot.into_inner()).await, expected, "{engine}, after {step}");
    }
}

#[test]
fn interrupted_compactions_end_as_in_etcd_on_every_engine() {
    needs::require!(Slow);
    use_debug_build();
    for engine in ["redb", "lmdb", "fjall", "bbolt", "memory"] {
        rig::run(interrupt_compactions(engine));
    }
}
