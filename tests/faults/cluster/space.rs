//! Tests a cluster that runs out of space and then reclaims it.

use std::collections::BTreeSet;

use quorate_proto::etcdserverpb as pb;
use tonic::Code;

use crate::kit::process::use_debug_build;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::{run, wait_for};

const DISARMED: &str = "space is back, disarming alarm";

/// Puts through every member in turn until each has been refused.
async fn fill(cluster: &Cluster, prefix: &str) {
    let mut refused = BTreeSet::new();
    for n in 0..600 {
        let node = n % 3;
        let put = cluster.client(node).put(&format!("{prefix}{n:03}"), vec![b'v'; 200_000]).await;
        if let Err(status) = put {
            assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
            assert_eq!(status.message(), "etcdserver: mvcc: database space exceeded");
            refused.insert(node);
        }
        if refused.len() == 3 {
            return;
        }
    }
    panic!("refused only by {refused:?}");
}

async fn empty(cluster: &Cluster) {
    let client = cluster.client(cluster.leader().await);
    let everything =
        pb::DeleteRangeRequest { key: vec![0].into(), range_end: vec![0].into(), prev_kv: false };
    let deleted = client.delete_range(everything).await.unwrap();
    client.compact(deleted.header.unwrap().revision).await.unwrap();
}

async fn no_alarms_at(cluster: &Cluster, nodes: &[usize]) {
    for &node in nodes {
        wait_for("the end of all alarms", async || {
            let alarms = cluster.client(node).alarms().await.map_err(|error| error.to_string())?;
            if alarms.is_empty() { Ok(()) } else { Err(format!("{alarms:?}")) }
        })
        .await;
    }
}

#[test]
fn each_member_disarms_its_own_alarm() {
    needs::require!(Slow);
    if Program::from_env() == Program::Etcd {
        needs::missing("etcd disarms no alarm");
        return;
    }
    run(async {
        let options = Options::default().with(&["--quota-backend-bytes=16777216"]);
        let cluster = Cluster::start(Program::from_env(), 3, options).await;
        for round in 0..2 {
            fill(&cluster, &format!("round{round}-")).await;
            let raised: BTreeSet<u64> = {
                let alarms = cluster.client(0).alarms().await.unwrap();
                alarms.iter().map(|alarm| alarm.member_id).collect()
            };
            assert!(!raised.is_empty());
            let before: Vec<usize> = (0..3).map(|node| disarmed(&cluster, node)).collect();
            empty(&cluster).await;
            no_alarms_at(&cluster, &[0, 1, 2]).await;
            for (node, before) in before.into_iter().enumerate() {
                let own = raised.contains(&cluster.id(node).await);
                // Another thread writes the line, perhaps after the alarm is gone.
                wait_for("a line exactly where an alarm was raised", async || {
                    let has_logged = disarmed(&cluster, node) > before;
                    (has_logged == own).then_some(()).ok_or(format!("member {node} of {raised:?}"))
                })
                .await;
            }
            for node in 0..3 {
                cluster.client(node).put("small", "again").await.unwrap();
            }
        }
    });
}

fn disarmed(cluster: &Cluster, node: usize) -> usize {
    cluster.members[node].log_text().matches(DISARMED).count()
}

#[test]
fn the_leader_disarms_the_alarm_of_a_removed_member() {
    needs::require!(Slow);
    if Program::from_env() == Program::Etcd {
        needs::missing("etcd disarms no alarm");
        return;
    }
    run(async {
        let own_args = vec![vec![], vec![], vec!["--quota-backend-bytes=1000000".to_owned()]];
        let cluster =
            Cluster::start(Program::from_env(), 3, Options { own_args, ..Options::default() })
                .await;
        cluster.let_lead(0).await;
        let (client, id) = (cluster.client(0), cluster.id(2).await);
        client.put("long", vec![b'v'; 1_200_000]).await.unwrap();
        wait_for("an alarm", async || match cluster.client(2).put("k", "v").await {
            Err(status) if status.code() == Code::ResourceExhausted => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
        assert_eq!(client.put("k", "v").await.unwrap_err().code(), Code::ResourceExhausted);
        wait_for("the removal", async || {
            client.member_remove(id).await.map_err(|error| error.to_string())
        })
        .await;
        no_alarms_at(&cluster, &[0, 1]).await;
        client.put("k", "v").await.unwrap();
    });
}

/// Nothing shows that a member has let its turn pass. So the simulator checks that the others keep
/// waiting, in `defragment::members_defragment_one_at_a_time`.
#[test]
#[cfg(any(debug_assertions, feature = "failpoints"))]
fn files_near_their_quota_shrink_by_themselves_one_at_a_time() {
    needs::require!(Slow);
    use_debug_build();
    run(async {
        let options = Options::default().with(&["--quota-physical-bytes=16000000"]);
        let cluster = Cluster::start(Program::Quorate, 3, options).await;
        for node in 0..3 {
            cluster.fail(node, "defragBeforeCopy", "pause").await;
        }
        fill(&cluster, "a").await;
        empty(&cluster).await;
        let has_begun =
            |node: &usize| cluster.members[*node].log_text().contains("(--auto-defrag)");
        let first =
            wait_for("a defragmentation", async || (0..3).find(has_begun).ok_or_else(String::new))
                .await;
        assert_eq!(Vec::from_iter((0..3).filter(has_begun)), [first]);
        for node in 0..3 {
            cluster.fail_no_more(node, "defragBeforeCopy").await;
        }
        no_alarms_at(&cluster, &[first]).await;
        assert!(cluster.client(first).status().await.unwrap().db_size < 4_000_000);
    });
}
