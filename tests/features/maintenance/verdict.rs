//! Puts clusters into random states, in which two or three operators run `ok-to-stop --lock` or
//! `member roll` at once, and really restarts a member for every yes.
//!
//! The test tries `VERDICT_STATES` states, starting at seed `VERDICT_SEED`, and runs
//! `VERDICT_AT_ONCE` of them in parallel.

use std::time::{Duration, Instant};

use pki::{Authority, Leaf};
use seeded::Random;

use super::lock::way_out;
use super::starts::RULE;
use super::{Ctl, light_load, long_wait, prepare_peer_tls, wait_proved};
use crate::features::limits::Rules;
use crate::features::migration::{ctl, restore};
use crate::kit::deck::Deck;
use crate::kit::process::use_debug_build;
use crate::kit::record::{Load, Recorder};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::Node;
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, TIMEOUT, failpoints};
use crate::kit::scenario::wait_metric;

/// The shortest window in which a lost connection and a wrong certificate show.
const WINDOW: &str = "--stable-for=6s";

#[derive(Clone, Copy, PartialEq, Debug)]
enum Fault {
    Stopped,
    Paused,
    Wiped,
    RestoredAlone,
    CutOneWay,
    WrongCertificate,
    UnreadableKey,
    MisspeltLimit,
    LeftoverForce,
    StalledDisk,
}

const FAULTS: [Fault; 10] = [
    Fault::Stopped,
    Fault::Paused,
    Fault::Wiped,
    Fault::RestoredAlone,
    Fault::CutOneWay,
    Fault::WrongCertificate,
    Fault::UnreadableKey,
    Fault::MisspeltLimit,
    Fault::LeftoverForce,
    Fault::StalledDisk,
];

/// `healthy` is a member without any fault.
async fn make(
    fault: Fault,
    (node, healthy): (Node, Node),
    cluster: &mut Cluster,
    (deck, rules): (&Deck, &[Rules]),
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
        Fault::CutOneWay if random.percent(50) => cluster.net.cut(&[node], &[healthy]),
        Fault::CutOneWay => cluster.net.cut(&[healthy], &[node]),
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
        Fault::UnreadableKey => {
            let args = &cluster.members[node].args;
            let key = args.iter().find_map(|arg| arg.strip_prefix("--peer-key-file=")).unwrap();
            pki::replace(key.as_ref(), b"no key");
        }
        Fault::MisspeltLimit => {
            rules[node].write(&RULE.replace("max-keys", "max-key"));
            wait_metric(cluster, node, "quorate_limit_file_unusable", 1.0).await;
        }
        // The member has had the flag since its first start.
        Fault::LeftoverForce => {}
        Fault::StalledDisk if failpoints::there_are(cluster.program) => {
            cluster.fail(node, "walBeforeSync", "pause").await;
        }
        Fault::StalledDisk => cluster.pause(node),
    }
}

/// Stops `node`, and has the others take a write.
async fn stop(cluster: &mut Cluster, node: Node, restored: &mut Vec<Node>) {
    if cluster.members[node].runs() {
        cluster.kill(node);
    }
    // A member that was restored alone waits until an operator empties it.
    if restored.extract_if(.., |it| *it == node).count() > 0 {
        std::fs::remove_dir_all(&cluster.members[node].data).unwrap();
    }
    cluster.by_any("a write", |client| async move { client.put("!written", "").await }).await;
}

async fn restart(cluster: &mut Cluster, node: Node, restored: &mut Vec<Node>) {
    stop(cluster, node, restored).await;
    cluster.run(node);
    cluster.wait_serving(node).await;
}

struct Operator {
    ctl: Ctl,
    /// The member that it has asked for, or `None` for a roll.
    asked: Option<Node>,
    /// How many of its yeses have been acted on.
    acted: usize,
}

impl Operator {
    fn start(cluster: &Cluster, asked: Option<Node>, wait: &str) -> Operator {
        let turn = "echo turn of $QUORATE_MEMBER";
        let ctl = match asked {
            Some(node) => {
                Ctl::start(cluster, &["ok-to-stop", &format!("m{node}"), "--lock=1h", WINDOW, wait])
            }
            None => Ctl::start(cluster, &["member", "roll", WINDOW, wait, "--", "sh", "-c", turn]),
        };
        Operator { ctl, asked, acted: 0 }
    }

    /// Returns the member of a yes that has not been acted on.
    fn yes(&mut self) -> Option<Node> {
        if self.asked.is_some() {
            return self.asked.filter(|_| self.acted == 0 && self.code() == Some(0));
        }
        let lines = self.ctl.0.lines();
        lines.iter().filter_map(|line| line.strip_prefix("turn of m")?.parse().ok()).nth(self.acted)
    }

    fn code(&mut self) -> Option<i32> {
        self.ctl.0.ended().map(|status| status.code().unwrap())
    }
}

/// Restarts a member for each yes, until all commands have ended. Returns those members.
async fn act(
    cluster: &mut Cluster,
    operators: &mut [Operator],
    restored: &mut Vec<Node>,
    random: &mut Random,
) -> Vec<Node> {
    let (mut stopped, mut since) = (Vec::new(), Instant::now());
    let logs = |operators: &[Operator]| Vec::from_iter(operators.iter().map(|it| it.ctl.0.lines()));
    loop {
        let have_ended = operators.iter_mut().all(|operator| operator.code().is_some());
        let mut yeses =
            operators.iter_mut().enumerate().filter_map(|(at, it)| Some((at, it.yes()?)));
        let Some((at, node)) = yeses.next() else {
            if have_ended {
                return stopped;
            }
            assert!(since.elapsed() < 2 * TIMEOUT, "{:#?}", logs(operators));
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        operators[at].acted += 1;
        // A stop takes a while to begin, and the member is as healthy as before until then.
        tokio::time::sleep(Duration::from_millis(random.below(2500))).await;
        stop(cluster, node, restored).await;
        let is_only = operators.iter_mut().all(|operator| operator.yes().is_none());
        assert!(is_only, "a second yes beside that for m{node}: {:#?}", logs(operators));
        cluster.run(node);
        cluster.wait_serving(node).await;
        let said = operators[at].ctl.0.log();
        if said.contains("The lock ends only after") {
            // If this fails, the others only get a no.
            ctl(&cluster.client_ports()[node..=node], way_out(&said), "");
        }
        stopped.push(node);
        since = Instant::now();
    }
}

/// Returns a line for the report.
async fn try_state(seed: u64) -> String {
    let (mut random, deck) = (Random::new(seed), Deck::new());
    let size = random.pick(&[3, 3, 5]);
    // Any eleven seeds in a row have each fault, and a healthy cluster.
    let mut faults = Vec::from_iter(FAULTS.get((seed % 11) as usize).copied());
    if !faults.is_empty() && random.percent(30) {
        faults.push(random.pick(&FAULTS));
    }
    let (all, first) = (Vec::from_iter(0..size), random.index(size));
    let faults = Vec::from_iter(faults.into_iter().zip((first..).map(|node| node % size)));
    let healthy = Vec::from_iter((first + faults.len()..first + size).map(|node| node % size));
    let state = format!("VERDICT_SEED={seed}: {size} members, {faults:?}");
    let with = |wanted| {
        Vec::from_iter(faults.iter().filter(|(fault, _)| *fault == wanted).map(|(_, node)| *node))
    };

    // The members' test handshakes would take most of the CPU time, so only these faults get TLS.
    let has_tls =
        !(with(Fault::WrongCertificate).is_empty() && with(Fault::UnreadableKey).is_empty());
    let is_direct = with(Fault::CutOneWay).is_empty();
    let mut cluster = match has_tls {
        true => prepare_peer_tls(&deck, None, size, is_direct),
        false => {
            Cluster::prepare(Program::Quorate, size, Options { is_direct, ..Options::default() })
        }
    };
    let rules = Vec::from_iter(all.iter().map(|_| Rules::new(RULE)));
    for (member, rules) in cluster.members.iter_mut().zip(&rules) {
        member.args.push(rules.flag());
    }
    for node in with(Fault::LeftoverForce) {
        cluster.members[node].args.push("--force-new-cluster".to_owned());
    }
    cluster.heal();
    cluster.wait_ready().await;
    let load = Load { pause_max: Duration::from_millis(300), ..light_load() };
    let recorder = Recorder::start(&cluster, &healthy, load);
    recorder.progress(10).await;
    if with(Fault::LeftoverForce).is_empty() {
        wait_proved(&cluster).await;
    } else {
        // `--strict` refuses this flag.
        Ctl::start(&cluster, &["ok-to-stop", "m0", WINDOW, &long_wait()]).succeeds().await;
    }
    let (at, file) = (cluster.client_url(0), cluster.path().join("snapshot"));
    let mut save = std::process::Command::new(crate::kit::process::binary());
    save.args(["ctl", "--endpoints", &at, "snapshot", "save"]).arg(file);
    assert!(launcher::run(save, "").status.success());
    recorder.progress(10).await;
    for &(fault, node) in &faults {
        make(fault, (node, healthy[0]), &mut cluster, (&deck, &rules), &mut random).await;
    }

    // With some patience, the answer outlasts an election, a repair or another operator's turn.
    let is_healthy = faults.len() == with(Fault::LeftoverForce).len();
    let wait =
        if is_healthy { long_wait() } else { random.pick(&["--wait=8s", "--wait=25s"]).into() };
    let asked = Vec::from_iter((0..random.pick(&[2, 3])).map(|nth| match nth {
        _ if random.percent(25) => None,
        0 if random.percent(60) => Some(first),
        _ => Some(random.index(size)),
    }));
    let mut operators =
        Vec::from_iter(asked.iter().map(|it| Operator::start(&cluster, *it, &wait)));
    let mut restored = with(Fault::RestoredAlone);
    let stopped = act(&mut cluster, &mut operators, &mut restored, &mut random).await;
    for operator in &mut operators {
        let (code, log) = (operator.code(), operator.ctl.0.log());
        let may_refuse = !is_healthy || !stopped.is_empty();
        assert!(code == Some(0) || code == Some(1) && may_refuse, "{state}: {log}");
    }
    if let Some(last) = stopped.last() {
        let others = Vec::from_iter(cluster.running().into_iter().filter(|it| it != last));
        restart(&mut cluster, random.pick(&others), &mut restored).await;
        for node in with(Fault::StalledDisk) {
            cluster.fail_no_more(node, "walBeforeSync").await;
        }
        cluster.heal();
        while let Some(&node) = restored.first() {
            restart(&mut cluster, node, &mut restored).await;
        }
        cluster.wait_ready().await;
        assert_eq!(cluster.client(0).members().await.unwrap().len(), size, "{state}");
        recorder.verify(&cluster, &all).await;
        cluster.equal_hashes(&all, cluster.client(0).revision().await.unwrap()).await;
    }
    format!("{state}: asked for {asked:?}, restarted {stopped:?}")
}

#[test]
fn a_yes_never_costs_the_quorum_a_member_or_data_and_a_healthy_cluster_gets_one() {
    needs::require!(Slow);
    super::try_seeds("VERDICT", 11, |seed| rig::run(try_state(seed)));
}

#[test]
#[cfg(any(debug_assertions, feature = "failpoints"))]
fn a_member_with_a_slow_disk_serves_but_does_not_count_for_the_quorum() {
    needs::require!(Slow);
    use_debug_build();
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
