//! Tests that commits do not fill btrfs, which frees only whole extents, and shows late what they
//! have taken.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use engine_api::{Batch, Durability, Engine, EngineExt, Options, Table};
use engine_shared::extents::ExtentRewriter;
use engine_shared::free_space::show_freed_blocks;
use quorate_proto::etcdserverpb as pb;
use seeded::Random;

use super::{available, take_space};
use crate::features::migration::must;
use crate::kit::rig;
use crate::kit::rig::cluster::{Cluster, Options as ClusterOptions};
use crate::kit::rig::program::Program;
use crate::kit::tmpfs::Tmpfs;

const MIB: u64 = 1 << 20;
const PAGE: u64 = 4096;

/// Returns the free space, once the file system shows all of it.
fn settled(dir: &Path) -> u64 {
    show_freed_blocks(&File::open(dir).unwrap());
    available(dir)
}

#[test]
fn old_blocks_are_released_also_on_the_last_megabytes() {
    needs::require!(Slow);
    let temp = tempfile::tempdir().unwrap();
    let (dir, mut random) = (temp.path(), Random::new(1));
    let Some(_disk) = Tmpfs::mount_btrfs(dir, 300) else { return };
    let path = dir.join("file");
    let file = File::options().create_new(true).read(true).write(true).open(&path).unwrap();
    let mut content = vec![1; 24 * MIB as usize];
    file.write_all_at(&content, 0).unwrap();
    let mut rewriter = ExtentRewriter::of(&file).unwrap();
    assert!(rewriter.rewrite_all(&file).unwrap());
    take_space(&dir.join("other"), 10 * MIB);
    for n in 0..16 * MIB / PAGE {
        let (at, page) = (random.below(24 * MIB / PAGE) * PAGE, [n as u8 | 1; PAGE as usize]);
        file.write_all_at(&page, at).unwrap();
        content[at as usize..][..page.len()].copy_from_slice(&page);
        if rewriter.wrote(at..at + PAGE) {
            assert!(rewriter.end_round(&file).unwrap(), "{} bytes are free", settled(dir));
        }
    }
    assert!(settled(dir) > 7 * MIB && std::fs::read(path).unwrap() == content);
}

/// Deletes scattered rows in many commits, as a compaction does.
fn compacts_without_filling_the_disk(name: &str) {
    needs::require!(Slow);
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let Some(_disk) = Tmpfs::mount_btrfs(dir, 300) else { return };
    let kind = quorate::engines::find(name).unwrap();
    let engine = kind.open(&dir.join("engine"), &Options::defaults(kind.about)).unwrap();
    let commit = |batch: Batch| Engine::commit(&*engine, &batch, Durability::Durable).unwrap();
    let (rows, key) = (60_000_u64, |n: u64| n.to_be_bytes().to_vec());
    for first in (0..rows).step_by(2000) {
        let mut batch = Batch::default();
        (first..first + 2000).for_each(|n| batch.put(Table::Key, key(n), vec![7; 900]));
        commit(batch);
    }
    settled(dir);
    take_space(&dir.join("other"), 40 * MIB);
    // Each commit rewrites some pages all over the file, and frees none for good.
    for first in (0..240).step_by(8) {
        let mut batch = Batch::default();
        (first..rows).step_by(240).for_each(|n| batch.delete(Table::Key, key(n)));
        commit(batch);
    }
    let free = settled(dir) / MIB;
    assert!(free >= 20, "{free} MiB are left");
}

#[test]
fn bbolt_compacts_on_btrfs_without_filling_it() {
    compacts_without_filling_the_disk("bbolt");
}

#[test]
fn redb_compacts_on_btrfs_without_filling_it() {
    compacts_without_filling_the_disk("redb");
}

/// The tombstones of a large delete are one commit. As one extent, they could not be written again
/// with less free space than their own size.
#[test]
fn bbolt_shrinks_on_btrfs_after_a_commit_larger_than_the_free_space() {
    needs::require!(Slow);
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let Some(_disk) = Tmpfs::mount_btrfs(dir, 300) else { return };
    let kind = quorate::engines::find("bbolt").unwrap();
    let engine = kind.open(&dir.join("engine"), &Options::defaults(kind.about)).unwrap();
    let commit = |batch: Batch| Engine::commit(&*engine, &batch, Durability::Durable).unwrap();
    let key = |n: u64| n.to_be_bytes().to_vec();
    for rows in [0..4000, 4000..8000, 8000..48_000] {
        let mut batch = Batch::default();
        rows.for_each(|n| batch.put(Table::Key, key(n), vec![7; 900]));
        commit(batch);
    }
    let mut batch = Batch::default();
    (0..8000).for_each(|n| batch.delete(Table::Key, key(n)));
    commit(batch);
    settled(dir);
    take_space(&dir.join("other"), 38 * MIB);
    let shrunk = engine.shrink(false).unwrap();
    assert!(shrunk.after + 6 * MIB < shrunk.before, "{shrunk:?}");
}

/// The next commit would count on that space, and the member would exit on a full disk.
#[test]
fn the_free_space_of_btrfs_shows_what_deletes_have_taken() {
    needs::require!(Slow);
    rig::run(async {
        let options = ClusterOptions::default().with(&["--engine=bbolt"]);
        let mut cluster = Cluster::prepare(Program::Quorate, 1, options);
        let dir = cluster.members[0].dir.join("disk");
        let Some(_disk) = Tmpfs::mount_btrfs(&dir, 400) else { return };
        cluster.members[0].data = dir.join("data");
        cluster.heal();
        cluster.wait_ready().await;
        let (client, ports) = (cluster.client(0), cluster.client_ports());
        // The tombstones of long keys take much space, and their delete takes none in the WAL.
        let mut revision = 0;
        for n in 0..200 {
            revision = client.put(&format!("k{n}{}", "-".repeat(200_000)), "").await.unwrap();
        }
        // A physical compaction waits for the engine's commit.
        must(&ports, &format!("compaction --physical {revision}"));
        let (before, size) = (settled(&dir), client.status().await.unwrap().db_size);
        let (key, range_end) = ("k".into(), "l".into());
        let request = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
        client.delete_range(request).await.unwrap();
        rig::wait_for("the engine's commit", async || {
            let grown = client.status().await.unwrap().db_size - size;
            if grown > 30 << 20 { Ok(()) } else { Err(format!("it has grown by {grown} bytes")) }
        })
        .await;
        let (shown, real) = (available(&dir), settled(&dir));
        assert!(before < 256 * MIB && real + 30 * MIB < before, "{before} became {real}");
        assert!(shown < real + 16 * MIB, "{shown} bytes seem free, and {real} are");
        cluster.kill(0);
    });
}
