//! Tests that a real Prometheus finds what the alerts need on real members: the alerts in `deploy/`
//! and those that etcd publishes. `deploy.rs` tests the rules' thresholds and times with promtool.

use std::fs;

use super::deploy::{deploy, metrics_in, read};
use crate::kit::page::Prometheus;
use crate::kit::peers;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};

/// etcd's alerts want its name in that of the job.
fn prometheus(cluster: &Cluster) -> Prometheus {
    let rules = [deploy().join("prometheus/quorate.rules.yml")].into_iter().chain(peers::mixin());
    let targets = cluster.client_ports().into_iter().map(|port| format!("127.0.0.1:{port}"));
    let config = serde_json::json!({
        "global": { "scrape_interval": "2s", "evaluation_interval": "1s" },
        "rule_files": Vec::from_iter(rules),
        "scrape_configs": [
            { "job_name": "etcd", "static_configs": [{ "targets": Vec::from_iter(targets) }] },
        ],
    });
    Prometheus::with(&config.to_string())
}

async fn finds(prometheus: &Prometheus, query: &str) {
    wait_for(query, || async {
        let found = prometheus.ask(query).await?;
        if found.is_empty() { Err("no series".to_owned()) } else { Ok(()) }
    })
    .await;
}

/// Waits until the conditions of the alerts hold, and not for their minutes to pass.
async fn raises(prometheus: &Prometheus, alerts: &[&str]) {
    for alert in alerts.iter().filter(|it| it.starts_with("Quorate") || peers::mixin().is_some()) {
        finds(prometheus, &format!("ALERTS{{alertname=\"{alert}\"}}")).await;
    }
}

#[test]
fn a_real_scrape_raises_the_alerts_of_damaged_and_dead_members() {
    needs::require!(Slow, Program("prometheus"));
    rig::run(async {
        let slow_compaction = ["--compaction-batch-limit=1", "--compaction-sleep-interval=1h"];
        let options = Options::default().with(&["--metrics=extensive"]);
        let mut cluster = Cluster::start(Program::Quorate, 3, options).await;
        cluster.let_lead(0).await;
        let prometheus = prometheus(&cluster);
        finds(&prometheus, "count(quorate_voters_reachable == 3) == 3").await;

        cluster.kill(2);
        raises(&prometheus, &["QuorateMemberDown", "QuorateQuorumAtRisk", "etcdMembersDown"]).await;
        let mark = cluster.members[2].data.join("member/damaged.diverged");
        fs::write(&mark, "").unwrap();
        cluster.members[2].args.extend(slow_compaction.map(str::to_owned));
        cluster.run(2);
        raises(&prometheus, &["QuorateMemberRepaired"]).await;

        let mut revision = 0;
        for _ in 0..5 {
            revision = cluster.by_any("a put", |it| async move { it.put("k", "v").await }).await;
        }
        cluster.client(0).compact(revision).await.unwrap();
        finds(&prometheus, "quorate_compaction_pending_since_timestamp_seconds > 0").await;
        let mixin = peers::mixin().map(|path| read(&path)).unwrap_or_default();
        let labels = ["grpc_code", "grpc_method", "grpc_type"];
        for metric in metrics_in(&mixin).into_iter().filter(|it| !labels.contains(it)) {
            finds(&prometheus, &format!("{{__name__=~\"{metric}(_bucket)?\"}}")).await;
        }

        [1, 2].into_iter().for_each(|node| cluster.kill(node));
        raises(&prometheus, &["QuorateNoLeader", "etcdNoLeader", "etcdInsufficientMembers"]).await;
        cluster.kill(0);
        raises(&prometheus, &["QuorateClusterDown"]).await;
        fs::write(&mark, "").unwrap();
        cluster.run(2);
        raises(&prometheus, &["QuorateMemberDamaged"]).await;
    });
}
