//! Tests repairs during and after rolling upgrades from earlier releases.

use super::faults::{flip_entry, flip_value, wipe};
use super::table::ENGINES;
use super::{
    A, B, C, DAMAGED, binary, direct, filled, gives_up, is_repaired, repairs, restart_with,
};
use crate::kit::record::{Load, Recorder};
use crate::kit::rig::cluster::Options;
use crate::kit::rig::{self, wait_for};
use crate::kit::scenario::metric;

#[test]
#[ignore = "a long run, with the program of release 0.2.0 in UPGRADE_FROM"]
fn a_rolling_upgrade_under_load_ends_with_members_that_repair_themselves() {
    let old = std::env::var_os("UPGRADE_FROM").expect("UPGRADE_FROM names a program");
    for engine in ENGINES {
        rig::run(async {
            let options = Options { binary: Some(old.clone().into()), ..direct(engine) };
            let mut cluster =
                filled(3, options.with(&["--snapshot-count=200", "--snapshot-catchup-entries=20"]))
                    .await;
            let recorder = Recorder::start(&cluster, &[A, B, C], Load::default());
            recorder.progress(300).await;
            for node in [B, A, C] {
                cluster.members[node].binary = Some(binary());
                cluster.members[node].args =
                    ["--scrub-interval=2s", "--compare-interval=2s"].map(str::to_owned).into();
                restart_with(&mut cluster, node, |_| ()).await;
                recorder.writes_by(node, 30).await;
                assert!(!cluster.members[node].log_text().contains(DAMAGED));
                cluster.let_lead(node).await;
                recorder.progress(300).await;
                if node == B {
                    restart_with(&mut cluster, B, flip_entry).await;
                    let said = gives_up(&mut cluster, B, "run etcd or an older Quorate").await;
                    super::refusals::replace_as_told(&mut cluster, B, &said).await;
                }
            }
            for node in [A, C] {
                wait_for("the checksums", || async {
                    let has_all =
                        metric(&cluster, node, "quorate_engine_has_checksums").await == 1.0;
                    has_all.then_some(()).ok_or_else(String::new)
                })
                .await;
                assert!(!cluster.members[node].log_text().contains(DAMAGED));
                restart_with(&mut cluster, node, flip_value).await;
                is_repaired(&mut cluster, node, 1).await;
                recorder.writes_by(node, 30).await;
            }
            recorder.verify(&cluster, &[A, B, C]).await;
        });
    }
}

#[test]
#[ignore = "a long run, with the program of release 0.3.0 or later in UPGRADE_FROM"]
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
