//! Tests that scattered overwrites do not fill btrfs, which frees only whole extents.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use engine_api::{Batch, Durability, Engine, Options, Table};
use engine_shared::extents::ExtentRewriter;
use engine_shared::free_space::show_freed_blocks;
use seeded::Random;

use super::{available, take_space};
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
