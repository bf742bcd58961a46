//! A member whose disk is full: it stops, and the others continue. With space again, it catches up.

use std::process::Command;
use std::time::Instant;

use crate::kit::manual::command;
use crate::kit::record::{Load, Recorder};
use crate::kit::rig::PATIENCE;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::scenario::{fill, with_own_cluster};
use crate::kit::tmpfs::Tmpfs;

#[test]
fn a_full_disk_takes_one_member_out_and_nothing_with_it() {
    needs::require!(Slow);
    with_own_cluster(async {
        let mut cluster = Cluster::prepare(Program::from_env(), 3, Options::default());
        // One segment of the WAL has 64 MB.
        let Some(tmpfs) = Tmpfs::mount(&cluster.members[0].data, 80) else { return };
        for node in 0..3 {
            cluster.run(node);
        }
        cluster.wait_ready().await;
        let recorder = Recorder::start(&cluster, &[0, 1, 2], Load::default());
        recorder.progress(60).await;
        let deadline = Instant::now() + PATIENCE;
        while !cluster.has_ended(0) {
            assert!(Instant::now() < deadline, "80 MB do not get full");
            // Writes through a member that has space.
            fill(&cluster.client(1), 40, 100_000).await;
        }
        let log = cluster.members[0].log_text().to_lowercase();
        assert!(log.contains("no space left on device"), "it does not say why it ended");
        recorder.progress(60).await;
        let (data, copy) = (cluster.members[0].data.clone(), "member/wal/0.wal.broken");
        std::fs::write(data.join(copy), "").unwrap();
        let changes = [("/var/lib/quorate", data.to_str().unwrap())];
        for words in ["df ", "find "] {
            let command = command("Full disk", words, &changes);
            let status = Command::new("sh").args(["-c", &command]).status().unwrap();
            assert!(status.success(), "{command}: {status}");
        }
        assert!(!data.join(copy).exists());
        tmpfs.resize(800);
        cluster.run(0);
        cluster.wait_serving(0).await;
        recorder.progress(60).await;
        recorder.verify(&cluster, &[0, 1, 2]).await;
        drop(cluster);
        drop(tmpfs);
    });
}
