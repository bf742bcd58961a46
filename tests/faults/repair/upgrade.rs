//! Tests repairs during and after rolling upgrades from the last release.

use super::faults::{flip_value, wipe};
use super::table::ENGINES;
use super::{A, B, C, DAMAGED, binary, direct, filled, is_repaired, repairs, restart_with};
use crate::kit::record::{Load, Recorder};
use crate::kit::rig;
use crate::kit::rig::cluster::Options;

#[test]
#[ignore = "a long run, with the program of the last release in UPGRADE_FROM"]
fn members_of_both_releases_are_repaired_during_a_rolling_upgrade_under_load() {
    let old = std::env::var_os("UPGRADE_FROM").expect("UPGRADE_FROM names a program");
    for engine in ENGINES {
        rig::run(async {
            let options = Options { binary: Some(old.clone().into()), ..direct(engine) };
            let mut cluster =
                filled(3, options.with(&["--snapshot-count=200", "--scrub-interval=2s"])).await;
            let recorder = Recorder::start(&cluster, &[A, B, C], Load::default());
            recorder.progress(300).await;
            // A is repaired while both of its peers are old, and C while both are new.
            for (node, damaged) in [(A, Some(A)), (B, Some(C)), (C, None)] {
                cluster.members[node].binary = Some(binary());
                restart_with(&mut cluster, node, |_| ()).await;
                recorder.writes_by(node, 30).await;
                let Some(damaged) = damaged else { continue };
                for (before, fault) in [flip_value, wipe].into_iter().enumerate() {
                    restart_with(&mut cluster, damaged, fault).await;
                    is_repaired(&mut cluster, damaged, before + 1).await;
                    recorder.writes_by(damaged, 30).await;
                }
            }
            recorder.verify(&cluster, &[A, B, C]).await;
            assert_eq!([A, B, C].map(|node| repairs(&cluster.members[node])), [2, 0, 2]);
        });
    }
}

#[test]
#[ignore = "a long run, with the program of the last release in UPGRADE_FROM"]
fn a_cluster_goes_to_this_release_and_back_under_load() {
    let old = std::env::var_os("UPGRADE_FROM").expect("UPGRADE_FROM names a program");
    for engine in ENGINES {
        rig::run(async {
            let options = Options { binary: Some(old.clone().into()), ..direct(engine) };
            let flags = ["--snapshot-count=200", "--snapshot-catchup-entries=20"];
            let mut cluster = filled(3, options.with(&flags)).await;
            let recorder = Recorder::start(&cluster, &[A, B, C], Load::default());
            for program in [binary(), old.clone().into()] {
                for node in [B, A, C] {
                    cluster.members[node].binary = Some(program.clone());
                    restart_with(&mut cluster, node, |_| ()).await;
                    recorder.writes_by(node, 30).await;
                    cluster.let_lead(node).await;
                    recorder.progress(300).await;
                }
            }
            recorder.verify(&cluster, &[A, B, C]).await;
            assert!(cluster.members.iter().all(|member| !member.log_text().contains(DAMAGED)));
        });
    }
}
