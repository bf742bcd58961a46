//! Tests what the verdict says of servers that share an ID or a name, and of a member that stalls.

use std::time::Duration;

use serde_json::json;

use super::slips::Stalls;
use super::{BRIEF, Ctl, wait_proved};
use crate::features::migration::doctor::{doctor, wait_for_problem};
use crate::features::migration::{etcd, must, start};
use crate::kit::ports::free_address;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};

const ALONE: &str = "is a cluster of its own, although";

/// Three hosts found a cluster each with the settings of a package, and then get the real ones.
async fn founded_from_a_template(binary: Option<std::path::PathBuf>) -> Cluster {
    let options = Options { binary, is_direct: true, ..Options::default() };
    let mut cluster = Cluster::prepare(Program::Quorate, 3, options);
    let template = format!("http://{}", free_address());
    for node in 0..3 {
        let member = &mut cluster.members[node];
        let url = std::mem::replace(&mut member.peer_url, template.clone());
        let list = std::mem::replace(&mut member.initial_cluster, format!("m{node}={template}"));
        cluster.run(node);
        cluster.wait_serving(node).await;
        cluster.terminate(node).await;
        let member = &mut cluster.members[node];
        (member.peer_url, member.initial_cluster) = (url, list);
        cluster.run(node);
    }
    cluster.wait_ready().await;
    cluster
}

#[test]
fn three_clusters_with_the_same_ids_are_told_apart_on_etcd() {
    needs::require!(Slow);
    let Some(etcd) = etcd("3.4") else { return };
    rig::run(async {
        let cluster = founded_from_a_template(Some(etcd)).await;
        let report = doctor(&cluster.client_ports(), "--strict --hash");
        let title = report["problems"][0]["title"].to_string();
        assert!(title.contains("Separate servers answer as member"), "{report:#}");
    });
}

#[test]
fn the_advice_for_founders_from_a_template_leads_to_one_healthy_cluster() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = founded_from_a_template(None).await;
        let ports = cluster.client_ports();
        cluster.wait_logged(1, 0, ALONE).await;
        let report = wait_for_problem(&ports, "", "Separate servers answer as member");
        assert!(report["endpoints"][1]["answer"].as_str().unwrap().starts_with("m1 of"));
        Ctl::start(&cluster, &["ok-to-stop", "m2", "--wait=1h"])
            .fails("only 0 would be left")
            .await;

        let report = wait_for_problem(&ports[..1], "", ALONE);
        let update = report["problems"][0]["command"].as_array().unwrap();
        let update = Vec::from_iter(update.iter().map(|word| word.as_str().unwrap()));
        must(&ports[..1], &update.join(" "));
        for node in 1..3 {
            cluster.kill(node);
            std::fs::remove_dir_all(&cluster.members[node].data).unwrap();
            let (client, url) = (cluster.client(0), &cluster.members[node].peer_url);
            wait_for("room", async || {
                client.member_add(url, false).await.map_err(|it| it.to_string())
            })
            .await;
            cluster.members[node].initial = rig::cluster::Initial::Existing;
            cluster.run(node);
            cluster.wait_serving(node).await;
        }
        wait_proved(&cluster).await;
        assert_eq!(doctor(&ports, "")["problems"], json!([]));
    });
}

#[test]
fn a_shared_name_is_a_problem_and_stops_a_roll_before_it_begins() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = start(None, 3, &[]).await;
        cluster.kill(2);
        cluster.members[2].name = "m1".to_owned();
        cluster.run(2);
        wait_for_problem(&cluster.client_ports(), "", "Several members are named m1");
        let roll = Ctl::start(&cluster, &["member", "roll", BRIEF, "--", "true"]);
        assert!(!roll.fails("several members are named \"m1\"").await.contains("Rolling"));
    });
}

#[test]
fn a_member_that_stalls_is_named_with_the_time_and_does_not_count() {
    needs::require!(Slow);
    rig::run(async {
        let cluster = start(None, 3, &[]).await;
        cluster.let_lead(0).await;
        wait_proved(&cluster).await;
        let length = cluster.options.election() + Duration::from_secs(1);
        let _stalls = Stalls::start(cluster.members[2].process_id(), length);
        let ask = |name| Ctl::start(&cluster, &["ok-to-stop", name, "--command-timeout=30s"]);
        let (other, itself) = (ask("m1"), ask("m2"));
        let no = other.fails("s to answer, longer than the election timeout of 3s").await;
        assert!(no.contains("m2 took "), "{no}");
        assert!(itself.succeeds().await.contains("warning: m2 took "));
    });
}
