//! Tests the background scrub, which finds damage in data that nobody reads, and repairs the WAL
//! and snapshots locally.

use std::fs;

use super::*;
use crate::kit::process::{self, Daemon, Setup, runtime};
use crate::kit::rig;

pub(super) const FOUND: &str = "scrub found damage";
const FINISHED: &str = "finished scrub";
const OFTEN: &str = "--scrub-interval=100ms";

fn metric(daemon: &Daemon, name: &str) -> f64 {
    let page = daemon.http("/metrics").body;
    page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect(name)
}

/// Waits until a whole scrub that began after this call has left all files sound.
pub(super) fn scrubbed(daemon: &Daemon) {
    let count = || daemon.log_text().matches(FINISHED).count();
    let before = count();
    process::wait_for("a scrub", || {
        (count() > before + 1).then_some(()).ok_or_else(|| daemon.log_text())
    });
}

fn put(daemon: &Daemon, n: usize) {
    runtime().block_on(async { daemon.client().put(&key(n), value(n)).await.unwrap() });
}

fn count(daemon: &Daemon) -> i64 {
    runtime().block_on(async { daemon.client().count().await.unwrap() })
}

fn tail(setup: &Setup) -> PathBuf {
    faults::named(&setup.wal_dir(), "wal").pop().unwrap()
}

fn snapshot(setup: &Setup) -> PathBuf {
    process::snapshot_files(&setup.member_dir().join("snap")).pop().unwrap()
}

/// Damages an idle member in each way, and kills it after each repair. Returns the number of its
/// keys.
fn survive_each_fault(setup: &Setup) -> usize {
    let all: [fn(&Setup); 6] = [
        |setup| faults::flip(&tail(setup), 40),
        |setup| faults::zero(&tail(setup), 0),
        |setup| faults::cut(&tail(setup), 16),
        // In this order, the segment goes last.
        |setup| {
            let tail = tail(setup);
            let others =
                faults::files_in(&setup.wal_dir()).into_iter().filter(|path| *path != tail);
            others.chain([tail.clone()]).for_each(|path| fs::remove_file(path).unwrap());
        },
        |setup| faults::flip(&snapshot(setup), 40),
        |setup| fs::remove_file(snapshot(setup)).unwrap(),
    ];
    let mut daemon = setup.start();
    for (n, fault) in all.iter().enumerate() {
        put(&daemon, 2 * n);
        scrubbed(&daemon);
        assert_eq!(daemon.logged(FOUND), None);
        // The write of the commit index would undo damage in the last block.
        process::wait_for("an idle WAL", || {
            use quorate_storage::disk::OsDisk;
            use quorate_storage::wal;
            let log = wal::read(&OsDisk, &setup.wal_dir(), wal::newest)
                .map_err(|error| error.to_string())?;
            (log.hard_state.commit == log.last_index).then_some(()).ok_or_else(String::new)
        });
        fault(setup);
        daemon.wait_logged("repaired damaged files locally");
        scrubbed(&daemon);
        assert_eq!(daemon.log_text().matches(FOUND).count(), 1, "{}", daemon.log_text());
        assert_eq!(metric(&daemon, "quorate_scrub_unrepaired"), 0.0);
        put(&daemon, 2 * n + 1);
        daemon.kill();
        let check =
            Command::new(binary()).args(["utl", "check"]).arg(&setup.data).output().unwrap();
        assert!(check.status.success(), "fault {n}: {check:?}");
        daemon = setup.start();
        assert_eq!(count(&daemon), 2 * n as i64 + 2);
    }
    daemon.stop();
    2 * all.len()
}

#[test]
fn a_single_member_repairs_its_wal_and_its_snapshot() {
    needs::require!(Slow);
    let mut setup = Setup::new(&[OFTEN]);
    survive_each_fault(&setup);
    setup.args.clear();
    assert!(metric(&setup.start(), "quorate_scrub_last_success_timestamp_seconds") > 0.0);
}

#[test]
fn etcd_starts_on_a_locally_repaired_directory() {
    needs::require!(Slow);
    let Some(release) = crate::kit::peers::release(crate::kit::peers::FOLLOWED) else { return };
    let setup = Setup::new(&[OFTEN, "--engine=bbolt"]);
    let keys = survive_each_fault(&setup);
    let etcd = Setup { program: release.join("etcd"), args: Vec::new(), ..setup }.start();
    assert_eq!(count(&etcd), keys as i64);
}

#[test]
fn a_single_member_that_cannot_repair_its_wal_goes_on_and_says_so() {
    needs::require!(Slow);
    for flag in ["--engine=memory", "--auto-repair=false"] {
        let setup = Setup::new(&[OFTEN, flag]);
        let mut daemon = setup.start();
        put(&daemon, 0);
        faults::flip(&tail(&setup), 40);
        daemon.wait_logged("damaged files are not repaired; this member may not start again");
        assert_eq!(metric(&daemon, "quorate_scrub_unrepaired"), 1.0);
        assert!(metric(&daemon, "quorate_scrub_findings_total{part=\"wal\"}") > 0.0);
        assert!(metric(&daemon, "quorate_scrub_read_bytes_total{part=\"engine\"}") > 0.0);
        put(&daemon, 1);
        assert_eq!(count(&daemon), 2);
    }
}

#[test]
fn a_follower_repairs_its_wal_locally_or_with_the_engine_memory_from_a_peer() {
    needs::require!(Slow);
    rig::run(async {
        for (engine, line, copies) in
            [("redb", "repaired damaged files locally", 0), ("memory", REPAIRED, 1)]
        {
            let mut cluster = filled(3, options(engine).with(&[OFTEN])).await;
            let node = (cluster.leader().await + 1) % 3;
            cluster.wait_synced(node).await;
            let member = &cluster.members[node];
            faults::flip_entry(member);
            wait_for(line, || async {
                member.log_text().contains(line).then_some(()).ok_or_else(String::new)
            })
            .await;
            all_agree(&cluster).await;
            cluster.terminate(node).await;
            assert_eq!(utl_check(&cluster.members[node]).0, Some(0));
            cluster.run(node);
            is_repaired(&mut cluster, node, copies).await;
        }
    });
}

#[test]
fn snapshots_purges_and_replaced_engines_are_no_damage() {
    needs::require!(Slow);
    let flags = [
        "--scrub-interval=5ms",
        "--snapshot-count=5",
        "--snapshot-catchup-entries=2",
        "--max-snapshots=1",
    ];
    rig::run(async {
        for engine in engine_built_in::ALL {
            let mut cluster = filled(3, options(engine.name()).with(&flags)).await;
            cluster.terminate(B).await;
            fill(&cluster).await;
            cluster.run(B);
            fill(&cluster).await;
            cluster.client(A).maintenance.defragment(pb::DefragmentRequest {}).await.unwrap();
            for member in &cluster.members {
                let scrubs = || member.log_text().matches(FINISHED).count();
                let before = scrubs();
                wait_for("a scrub", || async {
                    (scrubs() > before).then_some(()).ok_or_else(String::new)
                })
                .await;
                let log = member.log_text();
                assert!(!log.contains(FOUND) && !log.contains("scrub failed"), "{log}");
            }
        }
    });
}
