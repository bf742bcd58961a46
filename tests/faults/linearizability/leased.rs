//! Runs the linearizability tests through leasing proxies, which serve reads from their cache.

use std::path::Path;
use std::time::Duration;

use seeded::env_number;

use crate::faults::linearizability::nemesis::Nemesis;
use crate::features::proxy::Front;
use crate::kit::ports::free_address;
use crate::kit::record::{Load, Recorder};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::{peers, rig};

async fn front(cluster: &Cluster, program: &Path) -> Front {
    let ports = cluster.client_ports();
    let endpoints: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let endpoints = format!("--endpoints={}", endpoints.join(","));
    let address = free_address();
    let listen = format!("--listen-addr={address}");
    let words = ["grpc-proxy", "start", &endpoints, &listen];
    Front::of(program, address, &words, &["--experimental-leasing-prefix=lease/"]).await
}

/// The seed, and the duration, which is `seconds` unless a variable has another.
fn seeded(seconds: u64) -> (u64, u64) {
    let seed = seeded::seed("LIN_SEED");
    let seconds = env_number("LIN_SECONDS", seconds);
    println!("LIN_SECONDS={seconds}");
    (seed, seconds)
}

#[test]
fn proxies_that_own_keys_show_one_store() {
    needs::require!(Slow);
    let (seed, seconds) = seeded(10);
    rig::run(async {
        let options = Options { seed, ..Options::brisk() };
        let mut cluster = Cluster::start(Program::from_env(), 3, options).await;
        let mut fronts = Vec::new();
        for _ in 0..3 {
            fronts.push(front(&cluster, Path::new(Program::Quorate.path())).await);
        }
        let ports = fronts.iter().map(|front| front.address.port()).collect();
        let load = Load { seed, ports, are_leasing: true, ..Load::default() };
        let recorder = Recorder::start(&cluster, &[0, 1, 2], load);
        recorder.progress(50).await;
        let mut nemesis = Nemesis::new(seed);
        nemesis.rage(&mut cluster, Duration::from_secs(seconds)).await;
        recorder.progress(50).await;
        println!("{:?}", nemesis.done);
        recorder.verify(&cluster, &[0, 1, 2]).await;
    });
}

/// Two proxies of Quorate and a proxy of etcd, which share the keys.
#[test]
fn proxies_that_own_keys_show_one_store_beside_a_proxy_of_etcd() {
    needs::require!(Slow);
    let Some(release) = peers::release(peers::FOLLOWED) else { return };
    let (seed, seconds) = seeded(5);
    rig::run(async {
        let options = Options { seed, ..Options::brisk() };
        let cluster = Cluster::start(Program::from_env(), 3, options).await;
        let own = Path::new(Program::Quorate.path());
        let fronts = [
            front(&cluster, own).await,
            front(&cluster, own).await,
            front(&cluster, &release.join("etcd")).await,
        ];
        let ports = fronts.iter().map(|front| front.address.port()).collect();
        let leasing_of_etcd = Some(2);
        let load = Load { seed, ports, are_leasing: true, leasing_of_etcd, ..Load::default() };
        // Watches through a proxy of etcd do not keep the promises of a member.
        let mut recorder = Recorder::start(&cluster, &[0, 1], load);
        recorder.work(&cluster, 2);
        recorder.progress(50).await;
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        recorder.progress(50).await;
        recorder.verify(&cluster, &[0, 1, 2]).await;
    });
}
