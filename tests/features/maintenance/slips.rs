//! Judges verdicts by their consequences. It builds clusters of Quorate and of etcd by the slips
//! of operators, asks `doctor` and `ok-to-stop`, and then does what their answers allow.
//!
//! The test tries `SLIP_STATES` states, starting at seed `SLIP_SEED`, and runs `SLIP_AT_ONCE` of
//! them in parallel.

use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use seeded::Random;

use super::{Ctl, try_seeds};
use crate::features::migration::{etcd, must, restore};
use crate::kit::deadlines::{ATTEMPT, TIMEOUT};
use crate::kit::ports::free_address;
use crate::kit::rig::cluster::{Cluster, Initial, Options};
use crate::kit::rig::net::Node;
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};

const ELECTION: Duration = Duration::from_secs(2);
/// The shortest window in which a lost connection shows.
const WINDOW: Duration = Duration::from_secs(6);

#[derive(Clone, Copy, PartialEq, Debug)]
enum Slip {
    None,
    /// No slip either.
    TwoAddresses,
    /// Each host has founded a cluster with the package's settings, before it got the real ones.
    Template,
    /// Each host has restored the snapshot with the default settings.
    RestoredApart,
    /// Two clusters were founded with the same settings, and one endpoint leads to the other.
    TwinCluster,
    /// A copy of a member's disk runs too.
    Clone,
    /// That copy has `--force-new-cluster`.
    ForcedClone,
    Renamed,
    WrongPeerUrl,
    Stalls,
    CutOneWay,
}

const SLIPS: [Slip; 11] = [
    Slip::None,
    Slip::TwoAddresses,
    Slip::Template,
    Slip::RestoredApart,
    Slip::TwinCluster,
    Slip::Clone,
    Slip::ForcedClone,
    Slip::Renamed,
    Slip::WrongPeerUrl,
    Slip::Stalls,
    Slip::CutOneWay,
];

/// Stops a process for longer than an election timeout, again and again, until it is dropped.
pub struct Stalls(Option<(mpsc::Sender<()>, std::thread::JoinHandle<()>)>);

impl Stalls {
    pub fn start(process: u32, length: Duration) -> Self {
        let (sender, ended) = mpsc::channel();
        let (process, mut goes_on) = (Pid::from_raw(process.cast_signed()), true);
        let lasts = move |time| ended.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
        let thread = std::thread::spawn(move || {
            while goes_on {
                kill(process, Signal::SIGSTOP).unwrap();
                lasts(length);
                kill(process, Signal::SIGCONT).unwrap();
                goes_on = lasts(Duration::from_millis(300));
            }
        });
        Stalls(Some((sender, thread)))
    }
}

impl Drop for Stalls {
    fn drop(&mut self) {
        let (sender, thread) = self.0.take().unwrap();
        drop(sender);
        thread.join().unwrap();
    }
}

struct Site {
    /// This comes first, so that it ends before its process does.
    stalls: Option<(Node, Stalls)>,
    cluster: Cluster,
    /// The number of founders. Clones have the places behind them.
    size: usize,
    /// The servers that the operator takes for the members.
    given: Vec<Node>,
    has_two_addresses: bool,
}

impl Site {
    fn endpoints(&self) -> Vec<String> {
        let hosts = &["127.0.0.1", "localhost"][..1 + usize::from(self.has_two_addresses)];
        let ports = self.given.iter().map(|node| self.cluster.members[*node].client_port);
        ports.flat_map(|port| hosts.iter().map(move |host| format!("{host}:{port}"))).collect()
    }

    async fn ctl(&self, args: &[&str]) -> (i32, String) {
        Ctl::at(&format!("--endpoints={}", self.endpoints().join(",")), args).end().await
    }

    /// Returns the given servers that answer, with their IDs. A clone may be silent, or gone.
    async fn answering(&self) -> Vec<(Node, u64)> {
        let mut found = Vec::new();
        for &node in &self.given {
            let limit = if node < self.size { TIMEOUT } else { ATTEMPT };
            let status = self.cluster.client_within(node, limit).status().await;
            found.extend(status.map(|status| (node, status.header.unwrap().member_id)));
        }
        found
    }

    async fn restart(&mut self, node: Node) {
        self.stalls.take_if(|(stalled, _)| *stalled == node);
        self.cluster.kill(node);
        self.cluster.run(node);
        self.cluster.wait_serving(node).await;
    }

    /// Makes each member the only founder of a cluster with one peer URL. Then it starts them with
    /// their real settings.
    async fn found_apart(&mut self, snapshot: Option<&Path>) {
        let template = format!("http://{}", free_address());
        for node in self.given.clone() {
            self.cluster.kill(node);
        }
        for node in self.given.clone() {
            let member = &mut self.cluster.members[node];
            let real_url = std::mem::replace(&mut member.peer_url, template.clone());
            let alone = format!("{}={template}", member.name);
            let real_list = std::mem::replace(&mut member.initial_cluster, alone);
            if let Some(snapshot) = snapshot {
                restore(&self.cluster, node, snapshot);
            } else {
                std::fs::remove_dir_all(&member.data).unwrap();
                self.cluster.run(node);
                self.cluster.wait_serving(node).await;
                self.cluster.terminate(node).await;
            }
            let member = &mut self.cluster.members[node];
            (member.peer_url, member.initial_cluster) = (real_url, real_list);
        }
        for node in self.given.clone() {
            self.cluster.run(node);
        }
        self.cluster.wait_ready().await;
    }

    /// Returns a new place with a copy of the data of the stopped member `node`.
    fn copy(&mut self, node: Node) -> Node {
        let copy = self.cluster.place(Initial::New);
        let (from, to) = self.cluster.members.split_at_mut(copy);
        to[0].name.clone_from(&from[node].name);
        to[0].initial_cluster = format!("{}={}", to[0].name, to[0].peer_url);
        let mut command = Command::new("cp");
        command.arg("-a").args([&from[node].data, &to[0].data]);
        assert!(launcher::run(command, "").status.success());
        copy
    }

    async fn update_url(&self, through: Node, id: u64, url: &str) {
        let port = self.cluster.members[through].client_port;
        self.cluster.by_any("a write", |client| async move { client.put("k", "").await }).await;
        must(&[port], &format!("member update {id:x} --peer-urls={url}"));
    }

    /// Moves the members to new addresses, and starts copies from before that at the old ones.
    async fn found_twin(&mut self) -> Vec<Node> {
        let (all, mut ids) = (self.given.clone(), Vec::new());
        for &node in &all {
            ids.push(self.cluster.id(node).await);
        }
        all.iter().for_each(|node| self.cluster.kill(*node));
        let twins = Vec::from_iter(all.iter().map(|node| self.copy(*node)));
        // The twins run at the old peer URLs first, which need the old ports.
        let own_ports = Vec::from_iter(twins.iter().map(|it| self.cluster.members[*it].peer_port));
        for (&twin, &node) in twins.iter().zip(&all) {
            self.cluster.members[twin].peer_port = self.cluster.members[node].peer_port;
            self.cluster.run(twin);
        }
        self.cluster.wait_ready().await;
        for ((&twin, id), port) in twins.iter().zip(ids).zip(own_ports) {
            self.update_url(twin, id, &self.cluster.members[twin].peer_url).await;
            self.cluster.members[twin].peer_port = port;
            self.restart(twin).await;
        }
        all.iter().for_each(|node| self.cluster.run(*node));
        self.cluster.wait_ready().await;
        twins
    }

    /// Gives `other` as an endpoint too, or in place of `node`.
    fn give(&mut self, other: Node, node: Node, random: &mut Random) {
        if self.given.len() > 1 && random.percent(50) {
            self.given.retain(|given| *given != node);
        }
        self.given.insert(random.index(self.given.len() + 1), other);
    }

    async fn make(&mut self, slip: Slip, random: &mut Random) {
        let size = self.size;
        let node = random.index(size);
        let other = (node + 1) % size;
        match slip {
            Slip::None => {}
            Slip::TwoAddresses => self.has_two_addresses = true,
            Slip::Template => self.found_apart(None).await,
            Slip::RestoredApart => {
                let (file, ports) =
                    (self.cluster.path().join("saved"), self.cluster.client_ports());
                must(&ports[..1], &format!("snapshot save {}", file.display()));
                self.found_apart(Some(&file)).await;
            }
            Slip::TwinCluster => {
                let twins = self.found_twin().await;
                self.give(twins[node], node, random);
            }
            Slip::Clone | Slip::ForcedClone => {
                self.cluster.kill(node);
                let copy = self.copy(node);
                self.cluster.run(node);
                self.cluster.wait_serving(node).await;
                let force = (slip == Slip::ForcedClone).then(|| "--force-new-cluster".to_owned());
                self.cluster.members[copy].args.extend(force);
                self.cluster.run_until(copy, "serving peer traffic").await;
                if slip == Slip::ForcedClone || size == 1 {
                    self.cluster.wait_serving(copy).await;
                    self.cluster.members[copy].args.clear();
                    self.restart(copy).await;
                }
                self.give(copy, node, random);
            }
            Slip::Renamed => {
                self.cluster.members[node].name = self.cluster.members[other].name.clone();
                self.restart(node).await;
            }
            Slip::WrongPeerUrl => {
                let url = format!("http://{}", free_address());
                self.update_url(node, self.cluster.id(node).await, &url).await;
                tokio::time::sleep(WINDOW).await;
            }
            Slip::Stalls => {
                let stalls =
                    Stalls::start(self.cluster.members[node].process_id(), ELECTION * 7 / 4);
                self.stalls = Some((node, stalls));
            }
            Slip::CutOneWay => {
                self.cluster.net.cut(&[node], &[other]);
                tokio::time::sleep(WINDOW).await;
            }
        }
    }

    /// Writes through each of `nodes`, and reads that through all of them.
    async fn share_writes(&self, nodes: &[Node], round: &str) {
        for &writer in nodes {
            let (key, client) = (format!("{round}/{writer}"), self.cluster.client(writer));
            wait_for("a write", async || client.put(&key, "").await.map_err(|it| it.to_string()))
                .await;
            for &reader in nodes {
                let client = self.cluster.client(reader);
                let read = async || client.get(&key).await.map_err(|it| it.to_string());
                assert!(wait_for("a read", read).await.is_some(), "{reader} lacks {key}");
            }
        }
    }

    /// Stops `node`. Unless it leads, the others have to take writes without a pause.
    async fn act_on_yes(&mut self, node: Node) {
        let answering = self.answering().await.into_iter().map(|(node, _)| node);
        let others = Vec::from_iter(answering.filter(|it| *it != node));
        let before = self.cluster.client(others[0]).status().await.unwrap();
        let leads = before.leader == self.cluster.id(node).await;
        self.stalls.take_if(|(stalled, _)| *stalled == node);
        self.cluster.kill(node);
        assert!(self.stalls.is_none(), "every write now waits for a member that stalls");
        if !leads {
            // An election would begin within these writes.
            for turn in 0..16 {
                let client = self.cluster.client(others[turn % others.len()]);
                client.put("after the yes", "").await.unwrap();
                tokio::time::sleep(ELECTION / 4).await;
            }
            let after = self.cluster.client(others[0]).status().await.unwrap();
            assert_eq!(after.raft_term, before.raft_term);
        }
        self.share_writes(&others, "yes").await;
        self.cluster.run(node);
        self.cluster.wait_serving(node).await;
    }

    async fn act_on_healthy(&mut self) {
        let given = self.given.clone();
        self.share_writes(&given, "healthy").await;
        for &node in &given {
            self.restart(node).await;
        }
        // The new member gets the stored names and URLs, as `member add` prints them.
        let (new, client) = (self.cluster.place(Initial::Existing), self.cluster.client(given[0]));
        let member = &mut self.cluster.members[new];
        let listed = client.members().await.unwrap().into_iter();
        let listed = listed.map(|it| format!("{}={},", it.name, it.peer_ur_ls[0]));
        member.initial_cluster =
            format!("{}{}={}", String::from_iter(listed), member.name, member.peer_url);
        let add =
            async || client.member_add(&member.peer_url, false).await.map_err(|it| it.to_string());
        wait_for("a new member", add).await;
        self.cluster.run(new);
        self.cluster.wait_serving(new).await;
        self.share_writes(&[given, vec![new]].concat(), "joined").await;
    }
}

/// Returns a line for the report.
async fn try_state(seed: u64) -> String {
    let mut random = Random::new(seed);
    // Any 22 seeds in a row have each slip with each program.
    let slip = SLIPS[(seed % 11) as usize];
    let release = random.pick(&["3.5.18", "3.6.14", "3.7.5"]);
    let binary = (seed % 2 == 1).then(|| etcd(release)).flatten();
    let needs_peers = matches!(slip, Slip::Renamed | Slip::CutOneWay);
    let size = if needs_peers || random.percent(70) { 3 } else { 1 };
    let is_healthy = matches!(slip, Slip::None | Slip::TwoAddresses);
    let program = if binary.is_some() { release } else { "Quorate" };
    let state = format!("SLIP_SEED={seed}: {size} of {program}, {slip:?}");
    println!("{state}");

    let (election_ms, is_direct) = (ELECTION.as_millis() as u64, slip != Slip::CutOneWay);
    let options = Options { binary, election_ms, is_direct, ..Options::default() };
    let cluster = Cluster::start(Program::Quorate, size, options).await;
    let mut site =
        Site { stalls: None, cluster, size, given: (0..size).collect(), has_two_addresses: false };
    site.share_writes(&[0], "first").await;
    site.make(slip, &mut random).await;

    let (node, id) = random.pick(&site.answering().await);
    let (id, window) = (format!("{id:x}"), WINDOW.as_secs());
    let wait = if is_healthy { super::long_wait() } else { "--wait=4s".to_owned() };
    let (code, said) =
        site.ctl(&["ok-to-stop", &id, &format!("--stable-for={window}s"), &wait]).await;
    assert!(code == 0 || !is_healthy || size == 1, "{state}: {said}");
    let diagnose = async || {
        let (code, report) = site.ctl(&["doctor", "--strict"]).await;
        let is_healthy = report.lines().any(|line| line.starts_with("Healthy"));
        assert_eq!(is_healthy, code == 0, "{state}: {report}");
        // etcd cannot show whom its peers talk to.
        let is_owed = is_healthy && (program == "Quorate" || size == 1);
        if is_owed && !is_healthy { Err(report) } else { Ok((is_healthy, report)) }
    };
    let (is_healthy, report) = wait_for("a healthy cluster", diagnose).await;
    // Retries would hide a stall from the checks below.
    assert!(!is_healthy || slip != Slip::Stalls, "{state}: {report}");
    if code == 0 {
        site.act_on_yes(node).await;
    }
    if is_healthy {
        site.act_on_healthy().await;
    }
    let is_finding = |line: &&str| {
        ["CRITICAL", "WARNING", "UNKNOWN", "Healthy"].iter().any(|it| line.starts_with(it))
    };
    let answer = if code == 0 { "yes" } else { "no" };
    format!("{state}: {answer}; {}", report.lines().find(is_finding).unwrap_or_default())
}

#[test]
fn no_verdict_is_contradicted_by_what_the_cluster_then_does() {
    needs::require!(Slow);
    try_seeds("SLIP", 22, |seed| rig::run(try_state(seed)));
}
