//! Tests that a member still starts after being killed while it has applied entries that its WAL
//! has not synced.
//!
//! `CRASH_ROUNDS` is the number of kills.

use std::path::PathBuf;

use crate::features::migration::etcd;
use crate::kit::process::use_debug_build;
use crate::kit::record::{Load, Recorder};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};
use crate::kit::scenario::metric;

const VICTIM: usize = 2;

/// After each kill, the next of `successors` starts on the directory. `None` is this build.
async fn kill_ahead(engine: &str, successors: Vec<Option<PathBuf>>) {
    let rounds = std::env::var("CRASH_ROUNDS").map_or(successors.len(), |it| it.parse().unwrap());
    // Snapshots and engine commits fall due while the WAL hangs.
    let options = Options::default().with(&["--snapshot-count=20", "--backend-batch-limit=50"]);
    let mut cluster = Cluster::prepare(Program::Quorate, 3, options);
    cluster.members[VICTIM].args.push(format!("--engine={engine}"));
    cluster.heal();
    cluster.wait_ready().await;
    // etcd does not know the flag, and the directory tells its engine from now on.
    cluster.members[VICTIM].args.clear();
    let recorder = Recorder::start(&cluster, &[0, 1, 2], Load::default());
    for (round, successor) in successors.iter().cycle().take(rounds).enumerate() {
        cluster.let_lead(0).await;
        recorder.writes_by(VICTIM, 3).await;
        // Before the first point nothing is written, and before the second nothing is synced.
        let point = ["raftBeforeSave", "walBeforeSync"][round / successors.len() % 2];
        cluster.fail(VICTIM, point, "pause").await;
        recorder.writes_by(VICTIM, 15).await;
        wait_for("entries that the WAL lacks", async || {
            let unsynced = metric(&cluster, VICTIM, "quorate_wal_unsynced_entries").await;
            if unsynced > 20.0 { Ok(()) } else { Err(unsynced.to_string()) }
        })
        .await;
        for binary in successor.iter().cloned().map(Some).chain([None]) {
            cluster.kill(VICTIM);
            cluster.members[VICTIM].binary = binary;
            cluster.run(VICTIM);
            cluster.wait_serving(VICTIM).await;
            let repairs = metric(&cluster, VICTIM, "quorate_repairs_total").await;
            assert_eq!(repairs, 0.0, "round {round}");
        }
    }
    recorder.verify(&cluster, &[0, 1, 2]).await;
}

#[test]
fn a_member_that_is_killed_ahead_of_its_wal_starts_without_a_repair() {
    needs::require!(Slow);
    use_debug_build();
    rig::run(kill_ahead("redb", vec![None]));
}

#[test]
fn etcd_starts_on_the_directory_of_a_member_that_was_ahead_of_its_wal() {
    use_debug_build();
    let Some(etcd) = etcd("3.7.5") else { return };
    rig::run(kill_ahead("bbolt", vec![Some(etcd)]));
}
