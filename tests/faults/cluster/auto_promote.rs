//! Tests `--auto-promote`, with which a learner becomes a voter automatically.

use tonic::transport::Endpoint;

use super::compare::peer_status;
use super::corrupt::logged;
use crate::kit::login::secure;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::Node;
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};
use crate::kit::scenario::{fill, metric};
use crate::kit::server::Api;

const READY: &str = "ready to serve client requests";

async fn wait_is_learner(cluster: &Cluster, node: Node, wanted: f64) {
    wait_for("the gauge of learners", async || {
        let is_learner = metric(cluster, node, "etcd_server_is_learner").await;
        (is_learner == wanted).then_some(()).ok_or(format!("it is {is_learner}, not {wanted}"))
    })
    .await;
}

async fn promotes_itself(leader: Program, with_auth: bool) {
    let options = Options { own_programs: vec![leader, Program::Quorate], ..Options::default() };
    let mut cluster = Cluster::start(Program::Quorate, 1, options).await;
    fill(&cluster.client(0), 50, 100).await;
    let learner = cluster.place_joining(&[0]);
    let id =
        cluster.client(0).member_add(&cluster.members[learner].peer_url, true).await.unwrap().id;
    if with_auth {
        let url = format!("http://127.0.0.1:{}", cluster.members[0].client_port);
        secure(Api::new(Endpoint::from_shared(url).unwrap().connect_lazy()), &[]).await;
    }
    if leader == Program::Quorate {
        // Without the flag it stays a learner, whoever asks about it.
        let question = format!("GET /quorate/promotable/{id}");
        assert_eq!(peer_status(&cluster, 0, &question, "").await, 412);
        cluster.run_until(learner, READY).await;
        wait_for("the leader's approval", async || {
            match peer_status(&cluster, 0, &question, "").await {
                204 => Ok(()),
                status => Err(format!("status {status}")),
            }
        })
        .await;
        // The monitor sets the gauge, and starts only after the member is ready.
        wait_is_learner(&cluster, learner, 1.0).await;
        cluster.terminate(learner).await;
    }
    cluster.members[learner].args.push("--auto-promote".to_owned());
    cluster.run_until(learner, "promoted this learner to a voter").await;
    wait_is_learner(&cluster, learner, 0.0).await;

    // The flag means nothing to a voter.
    cluster.terminate(learner).await;
    let lines = logged(&cluster, learner, "this learner");
    cluster.run_until(learner, READY).await;
    cluster.terminate(learner).await;
    assert_eq!(logged(&cluster, learner, "this learner"), lines);
}

#[test]
fn a_learner_promotes_itself() {
    needs::require!(Slow);
    for with_auth in [false, true] {
        rig::run(promotes_itself(Program::Quorate, with_auth));
    }
}

#[test]
fn a_learner_promotes_itself_under_a_leader_of_etcd() {
    needs::require!(Slow, Etcd34);
    for with_auth in [false, true] {
        rig::run(promotes_itself(Program::Etcd, with_auth));
    }
}
