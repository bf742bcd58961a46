//! Checks that a cluster's responses are linearizable while its members and links fail.
//!
//! `LIN_SECONDS` is how long faults are injected (default 15), and `LIN_SEED` chooses them.
//! `QUORATE_TEST_PROGRAM=etcd` runs the same tests against etcd, which validates the checkers.

use crate::kit::deadlines::BRIEFLY;
use crate::kit::{check, record, rig};

mod leased;
mod nemesis;
mod proxied;

use std::time::Duration;

use check::Violation;
use record::{Load, Recorder};
use rig::cluster::{Cluster, Options};
use rig::program::Program;
use seeded::env_number;

use nemesis::Nemesis;

#[test]
fn under_faults_clients_see_one_store() {
    needs::require!(Slow);
    let seed = seeded::seed("LIN_SEED");
    let seconds = env_number("LIN_SECONDS", 15);
    println!("LIN_SECONDS={seconds}");
    rig::run(async {
        let options = Options { seed, ..Options::brisk() };
        let mut cluster = Cluster::start(Program::from_env(), 3, options).await;
        let recorder = Recorder::start(&cluster, &[0, 1, 2], Load { seed, ..Load::default() });
        recorder.progress(50).await;
        let mut nemesis = Nemesis::new(seed);
        // The leader stands still for longer than its clients wait, so some calls are never
        // answered.
        nemesis.strike("pause the leader", &mut cluster).await;
        nemesis.rage(&mut cluster, Duration::from_secs(seconds)).await;
        recorder.progress(50).await;
        println!("{:?}", nemesis.done);
        let summary = recorder.verify(&cluster, &[0, 1, 2]).await;
        assert!(summary.unknown > 0, "the faults have hit nobody: {summary:?}");
    });
}

/// The judges find the old answers of a member that is cut off, if these are taken for current
/// ones.
#[test]
fn old_reads_of_a_real_cluster_are_found() {
    needs::require!(Slow);
    rig::run(async {
        let cluster = Cluster::start(Program::from_env(), 3, Options::brisk()).await;
        // The writes through the member that is cut off must not hold up its reads.
        let load = Load { trust_serializable: true, deadline: BRIEFLY, ..Load::default() };
        let recorder = Recorder::start(&cluster, &[0, 1, 2], load);
        let follower = cluster.follower().await;
        let others: Vec<_> = (0..3).filter(|node| *node != follower).collect();
        cluster.net.part(&[follower], &others);
        // Enough to change every key, so that most of the follower's answers are old.
        recorder.writes_by(others[0], 40).await;
        recorder.reads_by(follower, 10).await;
        cluster.net.heal();
        let violations = recorder.judge(&cluster, &[0, 1, 2]).await.unwrap_err();
        let stale = |found: &&Violation| matches!(found, Violation::Stale { .. });
        assert!(violations.iter().filter(stale).count() > 1, "{violations:?}");
        assert!(violations.iter().all(|found| stale(&found)), "{violations:?}");
    });
}
