//! Tests members whose next start would fail, or would remove the others.

use super::{BRIEF, Ctl, long_wait};
use crate::features::limits::Rules;
use crate::features::migration::doctor::wait_for_problem;
use crate::features::migration::start;
use crate::kit::manual::forcing_flags;
use crate::kit::rig;
use crate::kit::rig::cluster::Cluster;
use crate::kit::scenario::metric;

pub const RULE: &str = "- name: few\n  prefix: /few/\n  max-keys: 1\n";
const LEFT_OVER: &str = "ignored --force-new-cluster";

#[test]
fn a_limits_file_that_would_stop_a_start_forbids_every_stop() {
    needs::require!(Slow);
    rig::run(async {
        let rules = Rules::new(RULE);
        let cluster = start(None, 3, &[&rules.flag()]).await;
        rules.write(&RULE.replace("max-keys", "max-key"));
        let why = "m1 cannot use its changed limits file";
        assert_eq!(wait_for_problem(&cluster.client_ports(), "", why)["health"]["mayStop"], 0);
        Ctl::start(&cluster, &["ok-to-stop", "m1", BRIEF]).fails(why).await;
        Ctl::start(&cluster, &["member", "roll", BRIEF, "--wait=0s", "--", "true"])
            .fails(why)
            .await;
        rules.write(RULE);
        Ctl::start(&cluster, &["ok-to-stop", "m1", BRIEF, &long_wait()]).succeeds().await;
    });
}

async fn restart_first(cluster: &mut Cluster) -> usize {
    cluster.kill(0);
    cluster.run(0);
    cluster.wait_serving(0).await;
    cluster.client(0).members().await.unwrap().len()
}

#[test]
fn a_flag_that_is_left_over_from_a_recovery_removes_nobody_and_can_be_armed_again() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = start(None, 2, &[]).await;
        cluster.kill(1);
        cluster.members[0].args = forcing_flags();
        assert_eq!(restart_first(&mut cluster).await, 1);

        for removes_file in [false, true] {
            let node = cluster.place_joining(&[0]);
            cluster.client(0).member_add(&cluster.members[node].peer_url, false).await.unwrap();
            cluster.run(node);
            cluster.wait_serving(node).await;
            let port = &cluster.client_ports()[..1];
            wait_for_problem(port, "", "m0 still runs with --force-new-cluster");
            let revision = cluster.client(0).revision().await.unwrap();
            assert_eq!(restart_first(&mut cluster).await, 2);
            assert_eq!(cluster.client(0).revision().await.unwrap(), revision);
            assert_eq!(metric(&cluster, 0, "quorate_started_with_force_new_cluster").await, 1.0);

            // The quorum is lost again, and the operator follows the warning.
            if removes_file {
                let log = cluster.members[0].log_text();
                let warning = log.lines().rfind(|line| line.contains(LEFT_OVER)).unwrap();
                let path = warning.split("`rm ").nth(1).unwrap().split('`').next().unwrap();
                std::fs::remove_file(path).unwrap();
                wait_for_problem(port, "", "m0 would remove all other members");
                assert_eq!(metric(&cluster, 0, "quorate_would_force_new_cluster").await, 1.0);
                cluster.kill(node);
            } else {
                cluster.kill(node);
                cluster.kill(0);
                let flags = std::mem::take(&mut cluster.members[0].args);
                cluster.run_until(0, "serving peer traffic").await;
                cluster.members[0].args = flags;
            }
            assert_eq!(restart_first(&mut cluster).await, 1);
        }
    });
}
