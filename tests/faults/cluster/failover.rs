//! Tests real members that lose their leader or their peers. `tests/faults/sim` has the cases that
//! need exact timing.

use futures_util::future::join_all;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::health::HealthCheckRequest;
use quorate_proto::health::health_check_response::ServingStatus;
use quorate_proto::health::health_client::HealthClient;
use tonic::Code;
use tonic::transport::Endpoint;

use crate::kit::deadlines::expiring;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};
use crate::kit::scenario::{metric, others, wait_metric, with_patient_peers};

#[test]
fn writes_that_die_with_the_leader_take_effect_once() {
    needs::require!(Slow);
    rig::run(async {
        let options = with_patient_peers(Options { is_direct: true, ..Options::stock() });
        let mut cluster = Cluster::start(Program::Quorate, 3, options).await;
        let (leader, rest) = (0, others(0));
        // Fast elections need the announcements of all voters.
        for node in &rest {
            wait_metric(&cluster, *node, "etcd_network_active_peers", 2.0).await;
        }
        cluster.let_lead(leader).await;
        cluster.pause(leader);
        let clients: Vec<_> = rest.iter().map(|node| cluster.client(*node)).collect();
        let puts = clients.iter().zip(["a", "b"]).map(async |(client, key)| {
            client.put(key, "").await.expect("a put");
            assert_eq!(client.get(key).await.unwrap().unwrap().version, 1);
        });
        let kill = async {
            for node in &rest {
                wait_metric(&cluster, *node, "etcd_server_proposals_pending", 1.0).await;
            }
            cluster.kill(leader);
        };
        tokio::join!(join_all(puts), kill);
        let new = cluster.leader().await;
        cluster.wait_logged(new, 0, r#""cause":"link_down""#).await;
        assert!(metric(&cluster, new, "quorate_proposals_retried_total").await >= 1.0);
        assert_eq!(metric(&cluster, new, "quorate_leader_moves_total").await, 1.0);
    });
}

async fn health(cluster: &Cluster, node: usize) -> ServingStatus {
    let url = format!("http://127.0.0.1:{}", cluster.members[node].client_port);
    let mut client = HealthClient::new(Endpoint::from_shared(url).unwrap().connect_lazy());
    client.check(HealthCheckRequest::default()).await.unwrap().into_inner().status()
}

#[test]
fn a_member_that_is_cut_off_refuses_only_marked_calls_unless_that_is_switched_off() {
    needs::require!(Slow);
    rig::run(async {
        let own_args = vec![vec![], vec!["--fast-failover=false".to_owned()], vec![]];
        let options = Options { own_args, ..Options::brisk() };
        let mut cluster = Cluster::start(Program::Quorate, 3, options).await;
        (0..2).for_each(|node| cluster.net.part(&[node], &others(node)));
        wait_metric(&cluster, 0, "quorate_isolated", 1.0).await;
        let client = cluster.client(0).moving_on();
        let put = client.put("refused", "").await.unwrap_err();
        assert_eq!(
            (put.code(), put.message()),
            (Code::Unavailable, "there is no connection available")
        );
        assert_eq!(client.get("refused").await.unwrap_err().message(), put.message());
        client.local_revision().await.expect("a serializable read");

        let limit = expiring(3 * cluster.options.election());
        let unmarked = cluster.client_within(0, limit);
        let switched_off = cluster.client_within(1, limit).moving_on();
        for client in [unmarked, switched_off] {
            let (put, get) = tokio::join!(client.put("held", ""), client.get("held"));
            assert_eq!(
                [put.unwrap_err().code(), get.unwrap_err().code()],
                [Code::DeadlineExceeded; 2]
            );
        }
        wait_for("the health check to fail", async || match health(&cluster, 0).await {
            ServingStatus::NotServing => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
        assert_eq!(health(&cluster, 1).await, ServingStatus::Serving);

        cluster.net.heal();
        cluster.wait_ready().await;
        assert_eq!(health(&cluster, 0).await, ServingStatus::Serving);
        assert!(
            cluster.by_any("a get", async |client| client.get("refused").await).await.is_none()
        );
    });
}

#[test]
fn ctl_renews_a_lease_beside_a_member_that_is_cut_off() {
    needs::require!(Slow);
    rig::run(async {
        let cluster = Cluster::start(Program::Quorate, 3, Options::default()).await;
        let request = pb::LeaseGrantRequest { ttl: 600, id: 0 };
        let id = cluster.client(1).lease.lease_grant(request).await.unwrap().into_inner().id;
        cluster.let_lead(1).await;
        cluster.net.part(&[0], &others(0));
        wait_metric(&cluster, 0, "quorate_isolated", 1.0).await;
        let endpoints = cluster.client_ports().into_iter().map(|port| format!("127.0.0.1:{port}"));
        let mut renew = std::process::Command::new(Program::Quorate.path());
        renew.args(["ctl", "--endpoints", &Vec::from_iter(endpoints).join(",")]);
        renew.args(["lease", "keep-alive", "--once", &format!("{id:x}")]);
        let output = tokio::task::spawn_blocking(move || renew.output()).await.unwrap().unwrap();
        assert!(output.status.success(), "{output:?}");
    });
}

#[test]
fn a_tie_breaker_hands_the_leadership_over() {
    needs::require!(Slow);
    rig::run(async {
        let own_args = vec![vec![], vec![], vec!["--leader-priority=-1".to_owned()]];
        let cluster =
            Cluster::start(Program::Quorate, 3, Options { own_args, ..Options::default() }).await;
        cluster.let_lead(2).await;
        cluster.wait_logged(2, 0, r#""cause":"priority""#).await;
        wait_metric(&cluster, 2, "etcd_server_is_leader", 0.0).await;
    });
}
