//! Runs the linearizability tests through a gRPC proxy. Watches through the proxy must give the
//! same guarantees as watches on a member.

use std::time::Duration;

use seeded::env_number;

use crate::faults::linearizability::nemesis::Nemesis;
use crate::features::proxy::Front;
use crate::kit::record::{Load, Recorder};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::{peers, rig};

#[test]
fn through_proxies_clients_see_one_store() {
    needs::require!(Slow);
    judge(Program::from_env(), Options::brisk(), env_number("LIN_SECONDS", 10));
}

#[test]
fn through_proxies_clients_see_one_store_of_etcd() {
    needs::require!(Slow);
    let Some(release) = peers::release(peers::FOLLOWED) else { return };
    let options = Options { binary: Some(release.join("etcd")), ..Options::brisk() };
    judge(Program::Etcd, options, env_number("LIN_SECONDS", 10));
}

fn judge(program: Program, options: Options, seconds: u64) {
    let seed = seeded::seed("LIN_SEED");
    println!("LIN_SECONDS={seconds}");
    rig::run(async {
        let mut cluster = Cluster::start(program, 3, Options { seed, ..options }).await;
        let endpoints: Vec<String> =
            cluster.client_ports().iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let endpoints = format!("--endpoints={}", endpoints.join(","));
        let mut fronts = Vec::new();
        for _ in 0..3 {
            fronts.push(Front::start(&["grpc-proxy", "start", &endpoints]).await);
        }
        let ports = fronts.iter().map(|front| front.address.port()).collect();
        let load = Load { seed, ports, ..Load::default() };
        let recorder = Recorder::start(&cluster, &[0, 1, 2], load);
        recorder.progress(50).await;
        let mut nemesis = Nemesis::new(seed);
        nemesis.rage(&mut cluster, Duration::from_secs(seconds)).await;
        recorder.progress(50).await;
        println!("{:?}", nemesis.done);
        recorder.verify(&cluster, &[0, 1, 2]).await;
    });
}
