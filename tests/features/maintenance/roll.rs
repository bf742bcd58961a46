//! Tests `ctl member roll`. The restart command given to it only prints the member's name, and the
//! test restarts that member.

use std::time::{Duration, Instant};

use pki::Leaf;

use super::lock::way_out;
use super::{BRIEF, Ctl, light_load, with_peer_tls};
use crate::features::migration::{enable_auth, etcd, must, start};
use crate::kit::deck::Deck;
use crate::kit::record::Recorder;
use crate::kit::rig::cluster::Cluster;
use crate::kit::rig::net::Node;
use crate::kit::rig::{self, TIMEOUT};
use crate::kit::scenario::{others, wait_writable};

/// Returns the ended command, and the members in the order of their turns.
async fn roll(
    cluster: &mut Cluster,
    flags: &[&str],
    mut turn: impl AsyncFnMut(&mut Cluster, Node),
) -> (Ctl, Vec<Node>) {
    let command = ["--", "sh", "-c", "echo turn of $QUORATE_MEMBER"];
    let mut ctl = Ctl::start(cluster, &[&["member", "roll"], flags, &command].concat());
    let (mut turns, mut since) = (Vec::new(), Instant::now());
    while ctl.0.ended().is_none() {
        let lines = ctl.0.lines();
        let mut named =
            lines.iter().filter_map(|line| line.strip_prefix("turn of m")?.parse().ok());
        if let Some(node) = named.nth(turns.len()) {
            turn(cluster, node).await;
            turns.push(node);
            since = Instant::now();
        }
        assert!(since.elapsed() < TIMEOUT, "{lines:#?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    (ctl, turns)
}

/// Restarts `node` as Quorate, or as `etcd`.
async fn swap(cluster: &mut Cluster, node: Node, etcd: Option<&std::path::Path>) {
    assert_ne!(cluster.leader().await, node, "the leadership is moved first");
    cluster.terminate(node).await;
    let member = &mut cluster.members[node];
    member.binary = etcd.map(ToOwned::to_owned);
    cluster.run(node);
}

async fn there_and_back(release: &str, size: usize) {
    let Some(etcd) = etcd(release) else { return };
    let mut cluster = start(Some(&etcd), size, &[]).await;
    let all = Vec::from_iter(0..size);
    let recorder = Recorder::start(&cluster, &all, light_load());
    for (program, name) in [(None, "runs Quorate"), (Some(&*etcd), "runs etcd")] {
        let leader = cluster.leader().await;
        let (ctl, turns) =
            roll(&mut cluster, &[BRIEF], async |it, node| swap(it, node, program).await).await;
        let log = ctl.succeeds().await;
        for &node in &all {
            let members = cluster.client(node).members().await.unwrap();
            assert!(members.iter().all(|it| it.client_ur_ls.len() == 1), "{members:?}");
        }
        assert_eq!((log.matches(name).count(), turns.last()), (size, Some(&leader)), "{log}");
        // etcd cannot probe its disks, or tell which process it talks to.
        let is_expected = |line: &str| {
            line.contains("Every disk completes a write") || line.contains("its peers talk to")
        };
        assert!(log.lines().all(|it| !it.contains("warning") || is_expected(it)), "{log}");
    }
    recorder.verify(&cluster, &all).await;
}

#[test]
fn three_members_move_from_etcd_3_5_and_back_under_writes() {
    needs::require!(Slow);
    rig::run(there_and_back("3.5.18", 3));
}

#[test]
#[ignore = "a long run"]
fn five_members_move_from_etcd_3_7_and_back_under_writes() {
    rig::run(there_and_back("3.7.5", 5));
}

#[test]
fn it_stops_at_a_member_that_cannot_be_dialled_while_the_cluster_serves() {
    needs::require!(Slow);
    let Some(etcd) = etcd("3.5.18") else { return };
    rig::run(async {
        let deck = Deck::new();
        let mut cluster = with_peer_tls(&deck, Some(&etcd), 3).await;
        let (ctl, turns) = roll(&mut cluster, &[BRIEF, "--wait=10s"], async |cluster, node| {
            let without_san = Leaf::named("127.0.0.1").with_names(&[], &[]);
            deck.write(&deck.signer.issue(&without_san), &cluster.members[node].name);
            swap(cluster, node, None).await;
        })
        .await;
        let log = ctl.fails(&format!("--from m{}", turns[0])).await;
        assert!(turns.len() == 1 && log.contains("could connect again\" is unknown"), "{log}");
        wait_writable(&cluster, &others(turns[0])).await;
    });
}

#[test]
fn it_stops_at_the_first_failure_and_goes_on_from_there() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = start(None, 3, &[]).await;
        super::wait_proved(&cluster).await;
        cluster.let_lead(0).await;
        let failing = Ctl::start(&cluster, &["member", "roll", BRIEF, "--", "false"]);
        let log = failing.fails("has failed").await;
        assert!(!log.contains("[2/3]"));
        must(&cluster.client_ports(), way_out(&log));

        let script = "echo process $$; while kill -0 $PPID; do sleep 0.1; done; sleep 5";
        let hung = ["member", "roll", BRIEF, "--wait=5s", "--", "sh", "-c", script];
        let log = Ctl::start(&cluster, &hung).fails("still runs after 5s").await;
        let process = log.lines().find_map(|line| line.strip_prefix("process ")).unwrap();
        assert!(!std::path::Path::new("/proc").join(process).exists(), "{log}");
        assert!(log.contains("other maintenance is locked out until m1"), "{log}");

        // Only a roll that says where it goes on takes over the lock.
        let (plain, turns) = roll(&mut cluster, &[BRIEF, "--wait=3s"], async |_, _| {}).await;
        let log = plain.fails("give the --from and --last that it has printed").await;
        assert!(turns.is_empty() && log.contains("lease revoke"), "{log}");
        assert!(!log.contains("--from m1"), "{log}");
        let impatient = [BRIEF, "--wait=5s", "--from=m1", "--last=m0"];
        let (idle, _) = roll(&mut cluster, &impatient, async |_, _| {}).await;
        let log = idle.fails("still runs its old process").await;
        assert!(log.contains("Taking over the lock for m1 from member roll"), "{log}");

        let (lost, turns) = roll(&mut cluster, &impatient, async |it, node| it.kill(node)).await;
        let log = lost.fails(&format!("--from m{} --last m0", turns[0])).await;
        assert!(log.contains(&format!("if m{} is down, start it first", turns[0])), "{log}");
        let other = format!("m{}", 3 - turns[0]);
        Ctl::start(&cluster, &["ok-to-stop", &other]).fails("No, do not stop").await;
        Ctl::start(&cluster, &["ok-to-stop", "m9"]).fails("has no member").await;
        let (refused, turns) = roll(&mut cluster, &impatient, async |_, _| {}).await;
        refused.fails("not all members are healthy").await;
        assert!(turns.is_empty());

        cluster.heal();
        let rest = [BRIEF, "--from=m0", "--last=m0"];
        let (ctl, turns) =
            roll(&mut cluster, &rest, async |it, node| swap(it, node, None).await).await;
        ctl.succeeds().await;
        assert_eq!(turns, [0]);

        let ports = cluster.client_ports();
        must(&ports, "user add app:secret");
        enable_auth(&ports);
        let (ctl, turns) = roll(&mut cluster, &["--user=app:secret"], async |_, _| {}).await;
        ctl.fails("--user or --cert").await;
        assert!(turns.is_empty());
    });
}

#[test]
fn it_names_a_wrong_member_that_has_stopped_and_fails_if_the_members_change() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = start(None, 3, &[]).await;
        super::wait_proved(&cluster).await;
        cluster.let_lead(0).await;
        let (wrong, _) = roll(&mut cluster, &[BRIEF, "--wait=8s"], async |it, _| it.kill(2)).await;
        let log = wrong.fails("m1 still runs its old process, but m2 is down").await;
        assert!(!log.contains("repair m1"), "{log}");

        cluster.heal();
        cluster.wait_ready().await;
        must(&cluster.client_ports(), way_out(&log));
        let (changed, turns) = roll(&mut cluster, &[BRIEF], async |cluster, node| {
            let id = cluster.id(2).await;
            let removal =
                async || cluster.client(0).member_remove(id).await.map_err(|it| it.to_string());
            rig::wait_for("a removal", removal).await;
            swap(cluster, node, None).await;
        })
        .await;
        changed.fails("the member list has changed: m2 was removed").await;
        assert_eq!(turns, [1]);
    });
}
