//! Puts clusters into random states, and really stops a member whenever `ok-to-stop` allows it.
//!
//! The test tries `VERDICT_STATES` states, starting at seed `VERDICT_SEED`, and runs
//! `VERDICT_AT_ONCE` of them in parallel.

use std::sync::atomic::{AtomicU64, Ordering};

use pki::{Authority, Leaf};
use seeded::Random;

use super::{Ctl, light_load, prepare_peer_tls, wait_proved};
use crate::features::migration::restore;
use crate::kit::deck::Deck;
use crate::kit::record::Recorder;
use crate::kit::rig;
use crate::kit::rig::cluster::Cluster;
use crate::kit::rig::net::Node;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Fault {
    Stopped,
    Paused,
    Wiped,
    RestoredAlone,
    CutOneWay,
    WrongCertificate,
}

const FAULTS: [Fault; 6] = [
    Fault::Stopped,
    Fault::Paused,
    Fault::Wiped,
    Fault::RestoredAlone,
    Fault::CutOneWay,
    Fault::WrongCertificate,
];

/// `sound` is a member without any fault.
async fn make(
    fault: Fault,
    (node, sound): (Node, Node),
    cluster: &mut Cluster,
    deck: &Deck,
    random: &mut Random,
) {
    match fault {
        Fault::Stopped => cluster.kill(node),
        Fault::Paused => cluster.pause(node),
        Fault::Wiped => {
            cluster.kill(node);
            std::fs::remove_dir_all(&cluster.members[node].data).unwrap();
            if random.percent(70) {
                cluster.run(node);
            }
        }
        Fault::RestoredAlone => {
            cluster.kill(node);
            if random.percent(50) {
                cluster.members[node].initial_cluster = cluster.initial_cluster(&[node]);
            }
            restore(cluster, node, &cluster.path().join("snapshot"));
            cluster.run_until(node, "serving peer traffic").await;
        }
        Fault::CutOneWay if random.percent(50) => cluster.net.cut(&[node], &[sound]),
        Fault::CutOneWay => cluster.net.cut(&[sound], &[node]),
        Fault::WrongCertificate => {
            let name = &cluster.members[node].name;
            let issued = match random.below(4) {
                0 => Authority::new("another root").issue(&Leaf::named(name)),
                1 => deck.signer.issue(&Leaf::named(name).expired()),
                2 => deck.signer.issue(&Leaf::named("127.0.0.1").with_names(&[], &[])),
                _ => deck.signer.issue(&Leaf::client(name).with_names(&[], &["127.0.0.1"])),
            };
            deck.write(&issued, name);
        }
    }
}

/// Stops `node`, has the others take a write, and waits for its return.
async fn restart(cluster: &mut Cluster, node: Node, restored: &mut Vec<Node>) {
    if cluster.members[node].runs() {
        cluster.kill(node);
    }
    // A member that was restored alone waits until an operator empties it.
    if restored.extract_if(.., |it| *it == node).count() > 0 {
        std::fs::remove_dir_all(&cluster.members[node].data).unwrap();
    }
    cluster.by_any("a write", |client| async move { client.put("!written", "").await }).await;
    cluster.run(node);
    cluster.wait_serving(node).await;
}

/// Returns a line for the report.
async fn try_state(seed: u64) -> String {
    let (mut random, deck) = (Random::new(seed), Deck::new());
    let size = random.pick(&[3, 3, 5]);
    // Any seven seeds in a row have each fault, and a sound cluster.
    let mut faults = Vec::from_iter(FAULTS.get((seed % 7) as usize).copied());
    if !faults.is_empty() && random.percent(30) {
        faults.push(random.pick(&FAULTS));
    }
    let (all, first) = (Vec::from_iter(0..size), random.index(size));
    let faults = Vec::from_iter(faults.into_iter().zip((first..).map(|node| node % size)));
    let sound = Vec::from_iter((first + faults.len()..first + size).map(|node| node % size));
    let state = format!("VERDICT_SEED={seed}: {size} members, {faults:?}");

    let is_direct = faults.iter().all(|(fault, _)| *fault != Fault::CutOneWay);
    let mut cluster = prepare_peer_tls(&deck, None, size, is_direct);
    cluster.heal();
    cluster.wait_ready().await;
    let recorder = Recorder::start(&cluster, &sound, light_load());
    recorder.progress(10).await;
    wait_proved(&cluster).await;
    let (at, file) = (cluster.client_url(0), cluster.path().join("snapshot"));
    let mut save = std::process::Command::new(crate::kit::process::BINARY);
    save.args(["ctl", "--endpoints", &at, "snapshot", "save"]).arg(file);
    assert!(launcher::run(save, "").status.success());
    recorder.progress(10).await;
    for &(fault, node) in &faults {
        make(fault, (node, sound[0]), &mut cluster, &deck, &mut random).await;
    }

    // With some patience, the answer outlasts an election or a repair, and is yes more often.
    let wait =
        if faults.is_empty() { "--wait=0s" } else { random.pick(&["--wait=0s", "--wait=8s"]) };
    let ask = |node| Ctl::start(&cluster, &["ok-to-stop", &format!("m{node}"), wait]);
    let mut allowed = Vec::new();
    for (node, asked) in Vec::from_iter((0..size).map(ask)).into_iter().enumerate() {
        let (code, log) = asked.end().await;
        assert!(code == 0 || code == 1 && !faults.is_empty(), "{state}, m{node}: {log}");
        allowed.extend((code == 0).then_some(node));
    }
    if !allowed.is_empty() {
        let stopped = random.pick(&allowed);
        eprintln!("{state}: stopping {stopped}");
        let restored = faults.iter().filter(|(fault, _)| *fault == Fault::RestoredAlone);
        let mut restored = Vec::from_iter(restored.map(|(_, node)| *node));
        restart(&mut cluster, stopped, &mut restored).await;
        let others = Vec::from_iter(cluster.running().into_iter().filter(|it| *it != stopped));
        restart(&mut cluster, random.pick(&others), &mut restored).await;
        cluster.heal();
        while let Some(&node) = restored.first() {
            restart(&mut cluster, node, &mut restored).await;
        }
        cluster.wait_ready().await;
        recorder.verify(&cluster, &all).await;
        cluster.equal_hashes(&all, cluster.client(0).revision().await.unwrap()).await;
    }
    format!("{state}: yes for {allowed:?}")
}

#[test]
fn a_yes_never_costs_the_quorum_or_data_and_a_sound_cluster_gets_one() {
    needs::require!(Slow);
    let first = seeded::seed("VERDICT_SEED") % (1 << 32);
    let (next, end) = (AtomicU64::new(first), first + seeded::env_number("VERDICT_STATES", 7));
    let work = || {
        let seeds = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        for seed in seeds.take_while(|seed| *seed < end) {
            let named = std::thread::Builder::new().name(format!("VERDICT_SEED={seed}"));
            let state = named.spawn(move || rig::run(try_state(seed))).unwrap();
            println!("{}", state.join().unwrap());
        }
    };
    std::thread::scope(|scope| {
        (0..seeded::env_number("VERDICT_AT_ONCE", 2)).for_each(|_| drop(scope.spawn(work)));
    });
}

#[test]
#[cfg(any(debug_assertions, feature = "failpoints"))]
fn a_member_with_a_slow_disk_serves_but_does_not_count_for_the_quorum() {
    needs::require!(Slow);
    rig::run(async {
        let cluster = crate::features::migration::start(None, 3, &[]).await;
        cluster.let_lead(0).await;
        let recorder = Recorder::start(&cluster, &[0, 1, 2], light_load());
        cluster.fail(2, "walBeforeSync", "sleep(400)").await;
        crate::kit::rig::wait_for("the lag", async || {
            let lag = crate::kit::scenario::metric(&cluster, 2, "quorate_wal_lag_seconds").await;
            if lag > 0.3 { Ok(()) } else { Err(lag.to_string()) }
        })
        .await;
        Ctl::start(&cluster, &["doctor"]).fails("ms behind the quorum").await;
        Ctl::start(&cluster, &["ok-to-stop", "m1", super::BRIEF]).fails("The WAL disk of m2").await;
        let args = ["ok-to-stop", "m2", super::BRIEF, &super::long_wait()];
        Ctl::start(&cluster, &args).succeeds().await;
        recorder.verify(&cluster, &[0, 1, 2]).await;
    });
}
