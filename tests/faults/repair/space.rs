//! Tests snapshots and repairs on nearly full disks.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::faults::{files_in, flip_value};
use super::{A, B, C, all_agree, ctl, direct, fill, gives_up, is_repaired, restart_with};
use crate::kit::rig;
use crate::kit::rig::cluster::Cluster;
use crate::kit::rig::program::Program;
use crate::kit::scenario::{self};
use crate::kit::tmpfs::Tmpfs;

const DELETED: &str = "deleted the damaged files of an earlier repair";

fn used_mib(dir: &Path) -> u64 {
    files_in(dir).iter().map(|file| file.metadata().unwrap().blocks() * 512).sum::<u64>() >> 20
}

#[test]
fn members_without_room_for_a_copy_serve_a_follower_a_repair_and_a_client() {
    needs::require!(Slow);
    rig::run(async {
        let place = tempfile::tempdir().unwrap();
        let Some(disk) = Tmpfs::mount(place.path(), 120) else { return };
        let flags = ["--wal-dir=wal", "--snapshot-count=10", "--snapshot-catchup-entries=5"];
        let mut cluster = Cluster::prepare(Program::Quorate, 3, direct("redb").with(&flags));
        for node in [A, C] {
            cluster.members[node].data = place.path().join(node.to_string());
        }
        cluster.heal();
        fill(&cluster).await;
        cluster.terminate(B).await;
        scenario::fill(&cluster.client(A), 80, 100_000).await;
        // All data is in the engines after a stop.
        for node in [A, C] {
            cluster.terminate(node).await;
        }
        disk.resize(used_mib(place.path()) + 6);

        cluster.heal();
        all_agree(&cluster).await;
        assert!(cluster.members[B].log_text().contains("received and saved database snapshot"));

        restart_with(&mut cluster, B, flip_value).await;
        is_repaired(&mut cluster, B, 1).await;

        // A commit may shrink the free space, which ends a stream on so full a disk.
        let saved = cluster.path().join("saved.db");
        for command in ["save", "status"] {
            let args = ["snapshot", command, saved.to_str().unwrap()];
            crate::kit::process::wait_for(command, || ctl(&cluster.members[A], &args));
        }
        assert!(saved.metadata().unwrap().len() > 8_000_000);
    });
}

#[test]
fn a_second_repair_takes_the_room_of_the_files_that_the_first_set_aside() {
    needs::require!(Slow);
    rig::run(async {
        let place = tempfile::tempdir().unwrap();
        let Some(disk) = Tmpfs::mount(place.path(), 120) else { return };
        let mut cluster =
            Cluster::prepare(Program::Quorate, 3, direct("redb").with(&["--wal-dir=wal"]));
        cluster.members[B].data = place.path().join("data");
        cluster.heal();
        scenario::fill(&cluster.client(A), 80, 100_000).await;
        fill(&cluster).await;
        restart_with(&mut cluster, B, flip_value).await;
        is_repaired(&mut cluster, B, 1).await;

        // The store grows, so that the room of the set-aside files alone does not hold a copy.
        scenario::fill(&cluster.client(A), 80, 100_000).await;
        all_agree(&cluster).await;
        restart_with(&mut cluster, B, |member| {
            flip_value(member);
            disk.resize(used_mib(place.path()) + 4);
        })
        .await;
        let said = gives_up(&mut cluster, B, "bytes of disk space").await;
        assert!(!said.contains("`rm "), "{said}");
        assert!(!cluster.members[B].log_text().contains(DELETED));

        // From the refusal, because the donor's size metrics may be older than its data.
        let (before, _) = said.split_once(" bytes of disk space").unwrap();
        let needed: u64 = before.rsplit(' ').next().unwrap().parse().unwrap();
        disk.resize(used_mib(place.path()) + (needed >> 20) - 3);
        cluster.run(B);
        is_repaired(&mut cluster, B, 2).await;
        assert!(cluster.members[B].log_text().contains(DELETED));
    });
}
