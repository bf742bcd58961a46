//! Tests full disks. If one member's disk fills, that member waits and the others continue. If all
//! disks fill, writes stop instead.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use futures_util::future::join_all;

use crate::features::migration::doctor::wait_for_problem;
use crate::features::migration::{ctl, must};
use crate::kit::manual::command;
use crate::kit::process::use_debug_build;
use crate::kit::record::{Load, Recorder};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, TIMEOUT, failpoints, wait_for};
use crate::kit::scenario::{fill, metric};
use crate::kit::tmpfs::Tmpfs;

/// Waits until the WAL in the data directory `data` has at most `segments_max` segments.
pub(super) async fn wait_for_release(data: &Path, segments_max: usize) {
    wait_for("the release of the WAL", async || {
        let files = std::fs::read_dir(data.join("member/wal")).unwrap().flatten();
        let segments = files.filter(|it| it.path().extension() == Some("wal".as_ref())).count();
        if segments <= segments_max { Ok(()) } else { Err(format!("{segments} segments")) }
    })
    .await;
}

#[test]
fn a_low_disk_releases_old_segments_while_the_newest_is_empty() {
    needs::require!(Slow);
    rig::run(async {
        let options = Options::default().with(&["--max-request-bytes=10000000"]);
        let mut cluster = Cluster::prepare(Program::Quorate, 1, options);
        let Some(disk) = Tmpfs::mount(&cluster.members[0].data, 260) else { return };
        cluster.heal();
        cluster.wait_ready().await;
        // Each put fills a segment, so the member never sees an entry in the newest one.
        for _ in 0..4 {
            cluster.client(0).put("k", vec![b'v'; 8_100_000]).await.unwrap();
        }
        // A segment is needed until two entries follow it.
        wait_for_release(&cluster.members[0].data, 3).await;
        let log = cluster.members[0].log_text();
        assert!(!log.contains("short of disk space"), "a short member releases with no-ops: {log}");
        drop(cluster);
        drop(disk);
    });
}

#[test]
fn a_member_on_a_full_disk_waits_also_after_a_restart_and_the_others_go_on() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = Cluster::prepare(Program::Quorate, 3, Options::default());
        let Some(tmpfs) = Tmpfs::mount(&cluster.members[0].data, 40) else { return };
        for node in 0..3 {
            cluster.run(node);
        }
        cluster.wait_ready().await;
        let recorder = Recorder::start(&cluster, &[1, 2], Load::default());
        recorder.progress(60).await;
        let deadline = Instant::now() + TIMEOUT;
        while metric(&cluster, 0, "quorate_disk_waiting").await == 0.0 {
            assert!(Instant::now() < deadline, "40 MB do not get full");
            // Writes through a member that has space.
            fill(&cluster.client(1), 40, 100_000).await;
        }
        // The first wait may end when the WAL is released, and this much cannot fit.
        fill(&cluster.client(1), 400, 100_000).await;
        assert!(cluster.members[0].log_text().contains("short of disk space"), "it has not warned");
        wait_for_problem(&cluster.client_ports(), "", "The disk of m0 is full, and it waits");
        cluster.kill(0);
        cluster.run_until(0, "waits for space").await;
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
        cluster.wait_serving(0).await;
        recorder.progress(60).await;
        recorder.verify(&cluster, &[0, 1, 2]).await;
        drop(cluster);
        drop(tmpfs);
    });
}

#[test]
fn the_wal_leaves_the_space_that_a_running_commit_counts_on() {
    needs::require!(Slow);
    use_debug_build();
    if !failpoints::there_are(Program::Quorate) {
        return;
    }
    rig::run(async {
        let mut cluster = Cluster::prepare(Program::Quorate, 3, Options::default());
        let Some(tmpfs) = Tmpfs::mount(&cluster.members[0].data, 40) else { return };
        // The leader is one of the members that have space.
        cluster.run(1);
        cluster.run(2);
        cluster.wait_serving(1).await;
        cluster.run(0);
        cluster.wait_ready().await;
        let commits =
            async || metric(&cluster, 0, "etcd_disk_backend_commit_duration_seconds_count").await;
        // The failpoint lies between a commit's look at the disk and its writes. The first commit
        // there may be one of the start, but the second has a value that needs new space.
        cluster.fail(0, "beforeCommit", "1*sleep(500)->pause").await;
        fill(&cluster.client(1), 1, 100_000).await;
        cluster.wait_for_failpoint(0, "beforeCommit", 1).await;
        fill(&cluster.client(1), 1, 100_000).await;
        cluster.wait_for_failpoint(0, "beforeCommit", 2).await;
        let before = commits().await;
        fill(&cluster.client(1), 500, 100_000).await;
        cluster.fail_no_more(0, "beforeCommit").await;
        wait_for("the paused commit", async || {
            if commits().await > before { Ok(()) } else { Err(format!("{before} commits")) }
        })
        .await;
        tmpfs.resize(800);
        cluster.wait_serving(0).await;
        drop(cluster);
        drop(tmpfs);
    });
}

#[test]
fn disks_that_all_fill_stop_writes_until_a_compaction() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = Cluster::prepare(Program::Quorate, 3, Options::default());
        let mount = |node: usize| Tmpfs::mount(&cluster.members[node].data, 260);
        let Some(disks) = (0..3).map(mount).collect::<Option<Vec<_>>>() else { return };
        cluster.heal();
        cluster.wait_ready().await;
        // A member may have to wait if its disk fills long before the others, as it does when a
        // busy machine delays only its snapshots. So each round of puts waits until all WALs are
        // released.
        let overwrite_until_refused = async || loop {
            let put = async |n: usize| cluster.client(n % 3).put("k", vec![b'v'; 1_000_000]).await;
            let mut errors = join_all((0..6).map(put)).await.into_iter().filter_map(Result::err);
            if errors.any(|status| status.message().ends_with("database space exceeded")) {
                return;
            }
            for member in &cluster.members {
                wait_for_release(&member.data, 2).await;
            }
        };
        let ports = cluster.client_ports();
        // The alarm may end once more by itself, when the WAL's last segments have been released.
        let filling = async {
            loop {
                overwrite_until_refused().await;
                let report = String::from_utf8(ctl(&ports, "doctor", "").stdout).unwrap();
                let live = metric(&cluster, 0, "quorate_db_live_bytes").await;
                // Two short members raise the alarm, and the third may keep a little room.
                let short = join_all((0..3).map(|it| metric(&cluster, it, "quorate_disk_short")));
                let is_short = short.await.iter().sum::<f64>() >= 2.0;
                let advises = report.contains("has no space") && report.contains("compaction");
                if live > 100e6 && is_short && advises {
                    return report;
                }
            }
        };
        let report = tokio::time::timeout(4 * TIMEOUT, filling).await;
        let report = report.expect("NOSPACE, and not before the store has 100 MB");
        for text in ["Its disk of 260 MiB", "smaller than its quotas"] {
            assert!(report.contains(text), "{text}: {report}");
        }
        let missing = join_all((0..3).map(|it| metric(&cluster, it, "quorate_disk_missing_bytes")));
        assert!(missing.await.iter().any(|bytes| *bytes > 0.0));
        let revision = cluster.client(0).revision().await.unwrap();
        must(&ports, &format!("compaction {revision}"));
        wait_for("a write", async || {
            cluster.client(0).put("k", "").await.map_err(|it| it.to_string())
        })
        .await;
        assert!((0..3).all(|node| !cluster.has_ended(node)));
        drop(cluster);
        drop(disks);
    });
}

#[test]
fn doctor_sends_no_command_to_a_member_that_waits() {
    needs::require!(Slow);
    rig::run(async {
        let options = Options::default().with(&["--quota-backend-bytes=60000000"]);
        let mut cluster = Cluster::prepare(Program::Quorate, 3, options);
        let Some(disk) = Tmpfs::mount(&cluster.members[0].data, 40) else { return };
        cluster.heal();
        cluster.wait_ready().await;
        cluster.let_lead(1).await;
        let put = async || cluster.client(1).put("k", vec![1; 200_000]).await;
        while !put().await.is_err_and(|it| it.message().ends_with("database space exceeded")) {}
        let ports = cluster.client_ports();
        let commands = wait_for("the advice", async || {
            let report = String::from_utf8(ctl(&ports, "doctor", "").stdout).unwrap();
            let is_complete =
                report.contains("it waits for space") && report.contains("compaction");
            let commands = report.lines().filter(|line| line.starts_with("  $ "));
            if is_complete { Ok(String::from_iter(commands)) } else { Err(report) }
        })
        .await;
        let named = Vec::from_iter(ports.iter().map(|port| commands.contains(&format!(":{port}"))));
        assert_eq!(named, [false, true, true], "{commands}");
        drop(cluster);
        drop(disk);
    });
}
