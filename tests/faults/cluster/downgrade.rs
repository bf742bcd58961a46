//! Tests rolling downgrades to the previous etcd release under client load.

use quorate_proto::etcdserverpb::downgrade_request::DowngradeAction::{Cancel, Enable, Validate};

use super::members::{add, remove};
use super::takeover::exchange;
use crate::kit::peers::release;
use crate::kit::record::Load;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::Node;
use crate::kit::rig::program::Program;
use crate::kit::rig::wait_for;
use crate::kit::scenario::under_load_of;

/// Waits until all of `nodes` have this storage version and this target of a downgrade, if there is
/// one.
async fn all_have(cluster: &Cluster, nodes: &[Node], storage: &str, target: &str) {
    for &node in nodes {
        let client = cluster.client(node);
        wait_for("the versions", || async {
            let status = client.status().await.map_err(|error| error.to_string())?;
            let info = status.downgrade_info.clone().unwrap_or_default();
            let found = (&*status.storage_version, &*info.target_version);
            if found == (storage, target) && info.enabled != target.is_empty() {
                Ok(())
            } else {
                Err(format!("member {node} has {status:?}"))
            }
        })
        .await;
    }
}

/// Members with `engines` where they are Quorate's.
fn with_engines(engines: [&str; 3]) -> Options {
    let own_args = engines.map(|engine| match engine {
        "" => Vec::new(),
        engine => vec![format!("--engine={engine}")],
    });
    Options { own_args: own_args.into(), ..Options::default() }
}

#[test]
fn to_etcd_3_6_and_each_member_in_its_own_way() {
    needs::require!(Slow);
    let Some(old) = release("3.6.14") else { return };
    if Program::from_env() == Program::Etcd {
        needs::missing("the members change their program");
        return;
    }
    let options = with_engines(["bbolt", "redb", "bbolt"]).with(&["--downgrade-check-time=1s"]);
    under_load_of(Load::default(), options, async |cluster, recorder| {
        let all = [0, 1, 2];
        all_have(cluster, &all, "3.7.0", "").await;
        let client = cluster.client(0);
        assert_eq!(client.downgrade(Validate, "3.6").await.expect("it is possible"), "3.7");
        let refused = client.downgrade(Enable, "3.5").await.expect_err("two releases at once");
        assert_eq!(refused.message(), "etcdserver: invalid downgrade target version");
        client.downgrade(Enable, "3.6.0").await.expect("it is possible");
        let refused = client.downgrade(Validate, "3.6").await.expect_err("it is under way");
        let reasons = [
            "etcdserver: cluster has a downgrade job in progress",
            // The version is lowered already.
            "etcdserver: invalid downgrade target version",
        ];
        assert!(reasons.contains(&refused.message()), "{refused}");
        all_have(cluster, &all, "3.6.0", "3.6.0").await;

        // A member whose engine only Quorate reads is replaced.
        remove(cluster, 1).await;
        cluster.wait_end(1).await;
        cluster.options.binary = Some(old.join("etcd"));
        let new = add(cluster, recorder, &[0, 2], false).await;
        recorder.progress(30).await;
        // The others are taken over where they are, the second one after it was killed.
        for node in [0, 2] {
            cluster.members[node].args.clear();
            if node == 2 {
                cluster.kill(node);
                cluster.members[node].binary = Some(old.join("etcd"));
                cluster.run(node);
                cluster.wait_serving(node).await;
                recorder.progress(30).await;
            } else {
                exchange(cluster, recorder, node, Some(&old.join("etcd"))).await;
            }
        }
        // Now all run the target, so the downgrade ends.
        let members = vec![0, 2, new];
        all_have(cluster, &members, "3.6.0", "").await;
        members
    });
}

#[test]
fn beside_etcd_3_7_and_cancelled_midway() {
    needs::require!(Slow);
    let (Some(old), Some(same)) = (release("3.6.14"), release("3.7.5")) else { return };
    if Program::from_env() == Program::Etcd {
        needs::missing("the members change their program");
        return;
    }
    let options = with_engines(["bbolt", "redb", "bbolt"]);
    under_load_of(Load::default(), options, async |cluster, recorder| {
        let all = [0, 1, 2];
        all_have(cluster, &all, "3.7.0", "").await;
        cluster.members[2].args.clear();
        exchange(cluster, recorder, 2, Some(&same.join("etcd"))).await;
        for leader in [2, 1] {
            cluster.let_lead(leader).await;
            cluster.client(0).downgrade(Enable, "3.6").await.expect("it is possible");
            all_have(cluster, &all, "3.6.0", "3.6.0").await;
            cluster.let_lead(leader).await;
            if leader == 2 {
                cluster.client(2).downgrade(Cancel, "").await.expect("it is under way");
                all_have(cluster, &all, "3.7.0", "").await;
            }
        }
        let args = std::mem::take(&mut cluster.members[0].args);
        exchange(cluster, recorder, 0, Some(&old.join("etcd"))).await;
        // The version stays as long as there is an older member.
        cluster.client(1).downgrade(Cancel, "").await.expect("it is under way");
        all_have(cluster, &all, "3.6.0", "").await;
        // On the directory of etcd 3.6, this member would hold the version.
        cluster.members[0].args = [args, vec!["--hold-cluster-version=false".to_owned()]].concat();
        exchange(cluster, recorder, 0, None).await;
        all_have(cluster, &all, "3.7.0", "").await;
        // There is nothing to cancel any more, which is fine.
        cluster.client(0).downgrade(Cancel, "").await.expect("as in etcd");
        all.to_vec()
    });
}
