//! Tests `ctl member replace`, killing the command after each of its steps.

use super::{BRIEF, Ctl, light_load};
use crate::features::migration::{ctl, etcd, must, start};
use crate::kit::record::Recorder;
use crate::kit::rig::cluster::Cluster;
use crate::kit::rig::net::Node;
use crate::kit::rig::{self, wait_for};

/// Replaces m0 by m3.
fn replace(cluster: &Cluster, flags: &[&str]) -> Ctl {
    replace_by(cluster, "m0", 3, flags)
}

fn replace_by(cluster: &Cluster, old: &str, new: Node, flags: &[&str]) -> Ctl {
    let (name, url) = (&cluster.members[new].name, &cluster.members[new].peer_url);
    let words = ["member", "replace", old, name, BRIEF, "--peer-urls", url];
    Ctl::start(cluster, &[&words, flags].concat())
}

/// Kills the command once it has printed `step`, and spares the next one the wait for its lease.
async fn kill_after(step: &str, mut command: Ctl, cluster: &Cluster) {
    wait_for(step, || async {
        // On a busy machine, the last kill may have come a step late.
        let log = command.0.log();
        let is_past = log.contains(step) || log.contains("Done:");
        if is_past { Ok(()) } else { Err(log) }
    })
    .await;
    command.0.kill();
    let ports = &cluster.client_ports()[1..3];
    let found = ctl(ports, "get --prefix quorate/maintenance/ -w json", "").stdout;
    let found: serde_json::Value = serde_json::from_slice(&found).unwrap_or_default();
    // The key of the command sorts first.
    if let Some(lease) = found["kvs"][0]["lease"].as_i64() {
        ctl(ports, &format!("lease revoke {lease:x}"), "");
    }
}

/// Starts the last member with the settings that the command has printed.
async fn join(command: &Ctl, cluster: &mut Cluster) {
    let node = cluster.members.len() - 1;
    command.prints(&format!("Waiting until m{node} runs")).await;
    let log = command.0.log();
    cluster.members[node].initial_cluster =
        log.split("ETCD_INITIAL_CLUSTER=\"").nth(1).unwrap().split('"').next().unwrap().to_owned();
    cluster.run(node);
}

async fn assert_replaced(cluster: &Cluster, recorder: Recorder) {
    let members = cluster.client(1).members().await.unwrap();
    let mut voters = Vec::from_iter(members.iter().map(|it| (it.name.as_str(), it.is_learner)));
    voters.sort_unstable();
    assert_eq!(voters, [("m1", false), ("m2", false), ("m3", false)]);
    const LEFT: [Node; 3] = [1, 2, 3];
    recorder.verify(cluster, &LEFT).await;
}

#[test]
fn the_leader_is_replaced_although_the_command_is_killed_after_each_step() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = start(None, 3, &[]).await;
        let recorder = Recorder::start(&cluster, &[1, 2], light_load());
        cluster.let_lead(0).await;
        cluster.place_joining(&[]);
        replace(&cluster, &["--gone"]).fails("m0 answers").await;

        let mut first = replace(&cluster, &[]);
        first.prints("Added m3").await;
        replace(&cluster, &[]).fails("is running, and holds the lock").await;
        first.0.kill();
        // This one has to outwait the lease of the killed one.
        let second = replace(&cluster, &[]);
        join(&second, &mut cluster).await;
        kill_after("Promoted m3", second, &cluster).await;
        for step in ["Moving the leadership", "Removed m0"] {
            kill_after(step, replace(&cluster, &[]), &cluster).await;
        }
        replace(&cluster, &[]).succeeds().await;
        let slip = ["member", "replace", "m1", "m3", "--peer-urls", &cluster.members[3].peer_url];
        Ctl::start(&cluster, &slip).fails("is a voter already").await;
        assert_replaced(&cluster, recorder).await;
    });
}

#[test]
fn a_lost_member_of_etcd_is_removed_first() {
    needs::require!(Slow);
    let Some(etcd) = etcd("3.5.18") else { return };
    rig::run(async {
        let mut cluster = start(Some(&etcd), 3, &[]).await;
        let recorder = Recorder::start(&cluster, &[1, 2], light_load());
        cluster.let_lead(1).await;
        cluster.place_joining(&[]);
        cluster.kill(0);
        crate::features::migration::doctor::wait_for_problem(
            &cluster.client_ports()[1..2],
            "",
            "m0 is down",
        );
        replace(&cluster, &[]).fails("give --gone").await;
        for step in ["Removed m0", "Waiting until m3 runs"] {
            kill_after(step, replace(&cluster, &["--gone"]), &cluster).await;
        }
        let third = replace(&cluster, &["--gone"]);
        join(&third, &mut cluster).await;
        kill_after("Promoted m3", third, &cluster).await;
        replace(&cluster, &["--gone"]).succeeds().await;
        assert_replaced(&cluster, recorder).await;
    });
}

#[test]
fn with_four_voters_it_tells_a_wrong_name_from_an_interruption_and_passes_limits_on() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = start(None, 4, &[]).await;
        cluster.let_lead(1).await;
        must(&cluster.client_ports(), "limit add --name flood --prefix /flood/ --block --for 1h");
        let new = cluster.place_joining(&[]);
        replace_by(&cluster, "typo", new, &["--gone"]).fails("has no member \"typo\"").await;
        assert_eq!(cluster.client(1).members().await.unwrap().len(), 4);

        cluster.kill(0);
        let ports = cluster.client_ports();
        crate::features::migration::doctor::wait_for_problem(&ports[1..2], "", "m0 is down");
        kill_after("Removed m0", replace_by(&cluster, "m0", new, &["--gone"]), &cluster).await;
        let again = replace_by(&cluster, "m0", new, &["--gone"]);
        join(&again, &mut cluster).await;
        assert!(again.succeeds().await.contains("Passed the limit flood on to m4"));
        let refused = cluster.client(new).put("/flood/key", "").await.unwrap_err();
        assert!(refused.message().contains("flood"), "{refused}");
        replace_by(&cluster, "typo", new, &["--gone"]).fails("has no member \"typo\"").await;

        // A rule that only some members have is not passed on, and not concealed.
        cluster.kill(3);
        ctl(&ports[1..2], "limit remove flood", "");
        cluster.run(3);
        let last = replace_by(&cluster, "m0", new, &["--gone"]);
        assert!(last.succeeds().await.contains("warning: The members enforce different limits"));
    });
}
