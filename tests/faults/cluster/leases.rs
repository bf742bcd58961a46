//! Tests that a member's responses about leases are never older than the keys that it serves,
//! nor than what the cluster has acknowledged.

use std::time::Duration;

use quorate_proto::etcdserverpb as pb;

use crate::kit::process::use_debug_build;
use crate::kit::rig::client::Client;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::Rule;
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};
use crate::kit::scenario::others;

/// The applier stalls right after it has published the revoke.
#[test]
fn a_lease_whose_keys_are_gone_is_not_listed() {
    needs::require!(Slow);
    use_debug_build();
    rig::run(async {
        let cluster = Cluster::start(Program::Quorate, 1, Options::default()).await;
        let client = cluster.client(0);
        client.lease.clone().lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 5 }).await.unwrap();
        let put = pb::PutRequest { key: "k".into(), lease: 5, ..Default::default() };
        client.put_request(put).await.unwrap();
        let before = client.local_revision().await.unwrap();
        cluster.fail(0, "afterWritebackBuf", "sleep(500)").await;
        let mut leases = client.lease.clone();
        let revoked = leases.lease_revoke(pb::LeaseRevokeRequest { id: 5 });
        let listed = async {
            wait_for("the key to be gone", || async {
                let now = client.local_revision().await.map_err(|error| error.to_string())?;
                if now > before { Ok(()) } else { Err(format!("the revision is {now}")) }
            })
            .await;
            client.lease.clone().lease_leases(pb::LeaseLeasesRequest {}).await
        };
        let (revoked, listed) = tokio::join!(revoked, listed);
        revoked.unwrap();
        assert_eq!(listed.unwrap().into_inner().leases, []);
    });
}

/// Returns which of a keep-alive, a TTL query and a list call the lease gone. An error does not.
async fn called_gone(client: &Client, id: i64) -> [bool; 3] {
    let [mut first, mut second, mut third] = [(); 3].map(|()| client.lease.clone());
    let renewed = async {
        let request = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
        first.lease_keep_alive(request).await.ok()?.get_mut().message().await.ok()?
    };
    let (renewed, left, all) = tokio::join!(
        renewed,
        second.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: false }),
        third.lease_leases(pb::LeaseLeasesRequest {}),
    );
    [
        renewed.is_some_and(|it| it.ttl <= 0),
        left.is_ok_and(|it| it.get_ref().ttl < 0),
        all.is_ok_and(|it| it.get_ref().leases.iter().all(|lease| lease.id != id)),
    ]
}

/// The fast election ends long before the old leader's last confirmation does.
#[test]
fn a_replaced_leader_does_not_call_its_successors_lease_gone() {
    needs::require!(Slow);
    rig::run(async {
        let cluster = Cluster::start(Program::Quorate, 3, Options::default()).await;
        let old = cluster.leader().await;
        let (client, rest) = (cluster.client(old), others(old));
        assert_eq!(called_gone(&client, 7).await, [true; 3]);
        for peer in rest.iter().copied() {
            cluster.net.set(old, peer, Rule { reset: true, ..Rule::default() });
            cluster.net.set(peer, old, Rule { reset: true, ..Rule::default() });
        }
        let mut successor = cluster.client(cluster.leader_among(&rest).await).lease;
        successor.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 600 }).await.unwrap();
        let heal = async {
            // Only so that the calls need not time out.
            tokio::time::sleep(Duration::from_millis(500)).await;
            cluster.net.heal();
        };
        assert_eq!(tokio::join!(called_gone(&client, 7), heal).0, [false; 3]);
    });
}

/// The first lease ends while its revoke and the second grant wait for the followers' answers.
#[test]
fn an_expiry_spares_the_next_lease_with_its_id() {
    needs::require!(Slow);
    rig::run(async {
        let cluster = Cluster::start(Program::Quorate, 3, Options::default()).await;
        let leader = cluster.leader().await;
        let client = cluster.client(leader);
        let leases = || client.lease.clone();
        let grant = async |ttl| leases().lease_grant(pb::LeaseGrantRequest { id: 7, ttl }).await;
        let left = async || {
            let request = pb::LeaseTimeToLiveRequest { id: 7, keys: false };
            leases().lease_time_to_live(request).await.unwrap().into_inner().ttl
        };
        grant(1).await.unwrap();
        wait_for("the last second", async || {
            let left = left().await;
            (left <= 0).then_some(()).ok_or(format!("{left} s are left"))
        })
        .await;
        for peer in others(leader) {
            cluster.net.set(
                peer,
                leader,
                Rule { delay: Duration::from_secs(2), ..Rule::default() },
            );
        }
        let again = async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            grant(600).await
        };
        let revoke = async { leases().lease_revoke(pb::LeaseRevokeRequest { id: 7 }).await };
        let (_, granted) = tokio::join!(revoke, again);
        cluster.net.heal();
        // On a busy machine, the grant may overtake the revoke.
        if granted.is_err() {
            grant(600).await.unwrap();
        }
        // Any expiry that was proposed precedes this write.
        client.put("barrier", "").await.unwrap();
        assert!(left().await > 0);
    });
}
