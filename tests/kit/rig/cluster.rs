//! A test cluster: its members, its network, and its client addresses.

use std::future::Future;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use quorate_proto::etcdserverpb as pb;
use tempfile::TempDir;

use super::client::Client;
use super::net::{Net, Node};
use super::program::Program;
use super::secure::Secure;
use super::{TIMEOUT, wait_for};
use crate::kit::Process;
use crate::kit::deadlines::ATTEMPT;
use crate::kit::ports::free_port;
use crate::kit::process::Setup;
use crate::kit::process::is_given;

/// The settings of a cluster.
#[derive(Clone, Debug)]
pub struct Options {
    pub heartbeat_ms: u64,
    pub election_ms: u64,
    /// The arguments of every member.
    pub args: Vec<String>,
    /// Further arguments by member, for example for another engine.
    pub own_args: Vec<Vec<String>>,
    /// The programs by member, if they differ from the cluster's program.
    pub own_programs: Vec<Program>,
    /// The program of members that are placed from now on, for example another release of etcd.
    pub binary: Option<PathBuf>,
    /// The seed of the losses in the network.
    pub seed: u64,
    /// The ports with TLS; `None` without TLS.
    pub secure: Option<Secure>,
    /// Whether members dial each other without proxies. No link can be cut then, but a dial costs
    /// the test no CPU.
    pub is_direct: bool,
    /// Whether the members' files have to be on a real disk.
    pub is_on_disk: bool,
    /// See [`Setup::has_full_segments`].
    pub has_full_segments: bool,
}

/// The election timeout is so long that a busy machine deposes no leader. So a test may expect each
/// call to succeed.
impl Default for Options {
    fn default() -> Self {
        Options {
            heartbeat_ms: 100,
            election_ms: 3000,
            args: Vec::new(),
            own_args: Vec::new(),
            own_programs: Vec::new(),
            binary: None,
            seed: seeded::seed("NET_SEED"),
            secure: None,
            is_direct: false,
            is_on_disk: false,
            has_full_segments: false,
        }
    }
}

impl Options {
    /// Options for tests of elections. Their clients have to retry, because a busy machine adds
    /// elections of its own.
    pub fn brisk() -> Options {
        Options { heartbeat_ms: 50, election_ms: 500, ..Options::default() }
    }

    /// etcd's default timeouts, for tests of what a user sees with them.
    pub fn stock() -> Options {
        Options { election_ms: 1000, ..Options::default() }
    }

    pub fn with(mut self, args: &[&str]) -> Options {
        self.args.extend(args.iter().map(ToString::to_string));
        self
    }

    pub fn election(&self) -> Duration {
        Duration::from_millis(self.election_ms)
    }
}

/// The initial cluster that a member starts with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Initial {
    New,
    Existing,
}

impl Initial {
    fn word(self) -> &'static str {
        match self {
            Initial::New => "new",
            Initial::Existing => "existing",
        }
    }
}

/// A member: its place, and its process while it runs.
pub struct Member {
    pub name: String,
    pub dir: PathBuf,
    pub data: PathBuf,
    pub client_port: u16,
    /// The URL of the member's proxy, where the others find it.
    pub peer_url: String,
    pub peer_port: u16,
    /// The member's program, if it differs from the cluster's.
    pub binary: Option<PathBuf>,
    /// The member's own arguments, after the cluster's arguments.
    pub args: Vec<String>,
    /// The port that sets the member's failpoints, and the failpoints that are set from its start.
    pub failpoint_port: u16,
    pub failpoints: String,
    pub token: String,
    /// The user to run as, if it is not that of the test.
    pub user: Option<u32>,
    /// Further environment variables.
    pub env: Vec<(&'static str, PathBuf)>,
    pub initial: Initial,
    /// The member's `--initial-cluster`: `name=url` for each member.
    pub initial_cluster: String,
    process: Option<Process>,
    paused: bool,
    /// Whether the latest process is etcd. Watchers share this, because they outlive processes.
    pub is_etcd: Arc<AtomicBool>,
}

impl Member {
    fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// The output of all its processes so far.
    pub fn log_text(&self) -> String {
        std::fs::read_to_string(self.log()).unwrap_or_default()
    }

    pub fn runs(&self) -> bool {
        self.process.is_some()
    }

    pub fn process_id(&self) -> u32 {
        self.process.as_ref().expect("it runs").id()
    }
}

/// A running cluster; its processes and its files end with it.
pub struct Cluster {
    pub program: Program,
    pub options: Options,
    pub members: Vec<Member>,
    pub net: Net,
    dir: Arc<TempDir>,
}

const TOKEN: &str = "proof";

fn loopback(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

impl Cluster {
    /// A new cluster of `n` members that all serve.
    pub async fn start(program: Program, n: usize, options: Options) -> Cluster {
        let mut cluster = Cluster::prepare(program, n, options);
        cluster.found().await;
        cluster
    }

    /// The members of a new cluster. No member runs yet.
    pub fn prepare(program: Program, n: usize, options: Options) -> Cluster {
        let parent = if options.is_on_disk { needs::disk() } else { std::env::temp_dir() };
        let dir = Arc::new(tempfile::tempdir_in(parent).unwrap());
        let net = Net::new(options.seed);
        let mut cluster = Cluster { program, options, members: Vec::new(), net, dir };
        for _ in 0..n {
            cluster.place(Initial::New);
        }
        let initial = cluster.initial_cluster(&(0..n).collect::<Vec<_>>());
        for member in &mut cluster.members {
            member.initial_cluster.clone_from(&initial);
        }
        cluster
    }

    /// `name=url` for each of these members, for `--initial-cluster`.
    pub fn initial_cluster(&self, nodes: &[Node]) -> String {
        let word = |&node: &Node| {
            let member = &self.members[node];
            format!("{}={}", member.name, member.peer_url)
        };
        nodes.iter().map(word).collect::<Vec<_>>().join(",")
    }

    /// A place for one more member; it does not run yet.
    pub fn place(&mut self, initial: Initial) -> Node {
        let node = self.members.len();
        let name = format!("m{node}");
        let dir = self.dir.path().join(&name);
        std::fs::create_dir(&dir).unwrap();
        let peer_port = free_port();
        let own = loopback(peer_port);
        let dialled = if self.options.is_direct { own } else { self.net.proxy(node, own) };
        self.members.push(Member {
            data: dir.join("data"),
            name,
            dir,
            client_port: free_port(),
            peer_url: format!("{}://{dialled}", self.scheme(|secure| secure.peers)),
            peer_port,
            binary: self.options.binary.clone(),
            args: self.options.own_args.get(node).cloned().unwrap_or_default(),
            failpoint_port: free_port(),
            failpoints: String::new(),
            token: TOKEN.to_string(),
            user: None,
            env: Vec::new(),
            initial,
            initial_cluster: String::new(),
            process: None,
            paused: false,
            is_etcd: Arc::default(),
        });
        node
    }

    /// A place for a member that joins the members `others`, to which it has been added.
    pub fn place_joining(&mut self, others: &[Node]) -> Node {
        let node = self.place(Initial::Existing);
        let all: Vec<Node> = others.iter().copied().chain([node]).collect();
        self.members[node].initial_cluster = self.initial_cluster(&all);
        node
    }

    fn scheme(&self, secure: impl FnOnce(&Secure) -> bool) -> &'static str {
        if self.options.secure.as_ref().is_some_and(secure) { "https" } else { "http" }
    }

    /// The command that starts member `node`.
    pub fn command(&self, node: Node) -> Command {
        let member = &self.members[node];
        let program = *self.options.own_programs.get(node).unwrap_or(&self.program);
        let mut args = vec![
            format!("--initial-cluster-token={}", member.token),
            format!("--initial-cluster-state={}", member.initial.word()),
            format!("--heartbeat-interval={}", self.options.heartbeat_ms),
            format!("--election-timeout={}", self.options.election_ms),
            "--logger=zap".to_owned(),
            "--log-outputs=stderr".to_owned(),
        ];
        // On a small machine, all members would choose a single thread.
        if program == Program::Quorate && member.binary.is_none() && node != 1 {
            args.push("--transport-threads=2".to_owned());
        }
        let [client, peer] = [member.client_port, member.peer_port].map(loopback);
        let setup = Setup {
            program: member.binary.clone().unwrap_or_else(|| program.path().into()),
            name: member.name.clone(),
            data: member.data.clone(),
            client_scheme: self.scheme(|secure| secure.client.is_some()),
            peer_scheme: self.scheme(|secure| secure.peers),
            advertised_peer: Some(member.peer_url.clone()),
            initial_cluster: Some(member.initial_cluster.clone()),
            args: [&args[..], &self.options.args, &member.args].concat(),
            user: member.user,
            has_full_segments: self.options.has_full_segments,
            ..Setup::at(self.dir.clone(), client, peer)
        };
        let is_ignored = !member.failpoints.is_empty() && is_given();
        assert!(!is_ignored, "a test with failpoints has to call use_debug_build first");
        let mut command = setup.command();
        command
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .env("GOFAIL_HTTP", loopback(member.failpoint_port).to_string())
            .env("GOFAIL_FAILPOINTS", &member.failpoints)
            .envs(member.env.iter().cloned())
            .current_dir(&member.dir);
        command
    }

    /// Starts member `node` without waiting for it.
    pub fn run(&mut self, node: Node) {
        assert!(self.members[node].process.is_none(), "member {node} runs");
        let (command, log) = (self.command(node), self.members[node].log());
        let is_etcd = Path::new(command.get_program()).ends_with("etcd");
        self.members[node].is_etcd.store(is_etcd, Ordering::Relaxed);
        let process = self.net.starts(node, || Process::spawn(command, &log), Process::id);
        self.members[node].process = Some(process);
    }

    /// Starts member `node`, which must not be able to run; returns its exit status and its output.
    pub async fn refused(&mut self, node: Node) -> (ExitStatus, String) {
        let before = self.members[node].log_text().len();
        self.run(node);
        let status = self.wait_end(node).await;
        (status, self.members[node].log_text()[before..].to_string())
    }

    /// Waits until the log of member `node` has `text` behind its first `from` bytes.
    pub async fn wait_logged(&self, node: Node, from: usize, text: &str) {
        wait_for(text, || async {
            let is_there = self.members[node].log_text()[from..].contains(text);
            is_there.then_some(()).ok_or(format!("member {node} has not logged it"))
        })
        .await;
    }

    /// Starts member `node`, and waits until this process logs `text`.
    pub async fn run_until(&mut self, node: Node, text: &str) {
        let from = self.members[node].log_text().len();
        self.run(node);
        self.wait_logged(node, from, text).await;
    }

    /// Waits until member `node` ends by itself.
    pub async fn wait_end(&mut self, node: Node) -> ExitStatus {
        let process = self.members[node].process.as_mut().expect("it runs");
        let status = process.wait().await;
        self.gone(node);
        status
    }

    /// Whether member `node` has ended by itself. It can be started again then.
    pub fn has_ended(&mut self, node: Node) -> bool {
        let Some(process) = &mut self.members[node].process else { return true };
        let ended = process.ended().is_some();
        if ended {
            self.gone(node);
        }
        ended
    }

    fn gone(&mut self, node: Node) {
        self.net.ended(node);
        self.members[node].process = None;
        self.members[node].paused = false;
    }

    /// SIGKILL.
    pub fn kill(&mut self, node: Node) {
        let process = self.members[node].process.as_mut().expect("it runs");
        process.kill();
        self.gone(node);
    }

    /// SIGTERM, and its end.
    pub async fn terminate(&mut self, node: Node) -> ExitStatus {
        self.members[node].process.as_ref().expect("it runs").signal(Signal::SIGTERM);
        self.wait_end(node).await
    }

    /// SIGSTOP: it stands still, its connections stay.
    pub fn pause(&mut self, node: Node) {
        self.members[node].process.as_ref().expect("it runs").pause();
        self.members[node].paused = true;
    }

    pub fn resume(&mut self, node: Node) {
        self.members[node].process.as_ref().expect("it runs").signal(Signal::SIGCONT);
        self.members[node].paused = false;
    }

    /// Lets everything run again: links, paused members, dead members.
    pub fn heal(&mut self) {
        self.net.heal();
        for node in 0..self.members.len() {
            if self.members[node].paused {
                self.resume(node);
            }
            if !self.members[node].log().exists() {
                self.run_founder(node);
            } else if self.members[node].process.is_none() {
                self.run(node);
            }
        }
    }

    /// The members whose processes run and are not paused.
    pub fn running(&self) -> Vec<Node> {
        let runs = |node: &Node| self.members[*node].runs() && !self.members[*node].paused;
        (0..self.members.len()).filter(runs).collect()
    }

    pub fn client(&self, node: Node) -> Client {
        self.client_within(node, TIMEOUT)
    }

    pub fn client_within(&self, node: Node, deadline: Duration) -> Client {
        let connector = self.options.secure.as_ref().and_then(|secure| secure.client.clone());
        Client::new(self.members[node].client_port, deadline, connector)
    }

    pub fn client_url(&self, node: Node) -> String {
        let scheme = self.scheme(|secure| secure.client.is_some());
        format!("{scheme}://127.0.0.1:{}", self.members[node].client_port)
    }

    pub fn client_ports(&self) -> Vec<u16> {
        self.members.iter().map(|member| member.client_port).collect()
    }

    /// Waits until every running member answers a linearizable read.
    ///
    /// # Panics
    /// If one ends meanwhile.
    pub async fn wait_ready(&mut self) {
        for node in self.running() {
            self.wait_serving(node).await;
        }
    }

    /// Waits until member `node` answers a linearizable read.
    ///
    /// # Panics
    /// If it ends meanwhile.
    pub async fn wait_serving(&mut self, node: Node) {
        let deadline = Instant::now() + TIMEOUT;
        let client = self.client_within(node, ATTEMPT);
        loop {
            match client.revision().await {
                Ok(_) => return,
                Err(reason) => self.still_runs(node, deadline, &reason),
            }
            tokio::time::sleep(super::POLL).await;
        }
    }

    fn still_runs(&mut self, node: Node, deadline: Instant, reason: &tonic::Status) {
        let process = self.members[node].process.as_mut().expect("it runs");
        if let Some(status) = process.ended() {
            panic!("member {node} ended ({status}) instead of serving");
        }
        assert!(Instant::now() < deadline, "member {node} does not serve: {reason}");
    }

    /// The leader that a majority of `nodes` names in one term.
    pub async fn leader_among(&self, nodes: &[Node]) -> Node {
        wait_for("a leader", || async {
            let mut named: Vec<(u64, u64)> = Vec::new();
            let mut ids = Vec::new();
            for &node in nodes {
                let client = self.client_within(node, ATTEMPT);
                let Ok(status) = client.status().await else { continue };
                ids.push((status.header.map_or(0, |header| header.member_id), node));
                if status.leader != 0 {
                    named.push((status.raft_term, status.leader));
                }
            }
            let Some(&newest) = named.iter().max() else { return Err("nobody knows".to_string()) };
            let votes = named.iter().filter(|name| **name == newest).count();
            let leader = ids.iter().find(|(id, _)| *id == newest.1);
            match leader {
                Some((_, node)) if votes * 2 > nodes.len() => Ok(*node),
                _ => Err(format!("{votes} of {} name {newest:?}", nodes.len())),
            }
        })
        .await
    }

    /// The leader among the running members.
    pub async fn leader(&self) -> Node {
        self.leader_among(&self.running()).await
    }

    /// Makes `node` the leader. If another member becomes the leader meanwhile, this member is
    /// asked next.
    pub async fn let_lead(&self, node: Node) {
        let id = self.id(node).await;
        wait_for("the wanted leader", || async {
            let leader = self.leader().await;
            if leader == node {
                return Ok(());
            }
            let moved = self.client_within(leader, ATTEMPT).move_leader(id).await;
            Err(format!("{leader} leads, and answered {moved:?}"))
        })
        .await;
    }

    /// A running member that does not lead.
    pub async fn follower(&self) -> Node {
        let leader = self.leader().await;
        self.running().into_iter().find(|node| *node != leader).expect("more than one runs")
    }

    /// The member's id, asked of itself.
    pub async fn id(&self, node: Node) -> u64 {
        let client = self.client(node);
        wait_for("a member's id", || async {
            let status = client.status().await.map_err(|error| error.to_string())?;
            Ok(status.header.expect("a response has a header").member_id)
        })
        .await
    }

    /// Does something with some member that takes it, trying one after the other.
    pub async fn by_any<T, F>(&self, what: &str, mut ask: impl FnMut(Client) -> F) -> T
    where
        F: Future<Output = Result<T, tonic::Status>>,
    {
        let nodes = self.running();
        let mut turn = 0;
        wait_for(what, || {
            let node = nodes[turn % nodes.len()];
            turn += 1;
            // Longer than the member's own limit, because not every call may be repeated.
            let asked = ask(self.client_within(node, 4 * ATTEMPT));
            async move { asked.await.map_err(|error| format!("member {node}: {error}")) }
        })
        .await
    }

    /// Waits until all of `nodes` have applied `revision`, and returns what hash they all have
    /// there.
    ///
    /// # Panics
    /// If two differ.
    pub async fn equal_hashes(&self, nodes: &[Node], revision: i64) -> u32 {
        let mut hashes = Vec::new();
        for &node in nodes {
            let client = self.client(node);
            wait_for("a member to catch up", || async {
                match client.local_revision().await {
                    Ok(local) if local >= revision => Ok(()),
                    Ok(local) => Err(format!("member {node} is at {local}, not at {revision}")),
                    Err(error) => Err(format!("member {node}: {error}")),
                }
            })
            .await;
            let hash: pb::HashKvResponse = wait_for("a hash", || async {
                client.hash_kv(revision).await.map_err(|error| format!("member {node}: {error}"))
            })
            .await;
            hashes.push((node, hash.hash, hash.compact_revision));
        }
        let (_, first, compacted) = hashes[0];
        for (node, hash, at) in &hashes {
            assert_eq!((*hash, *at), (first, compacted), "member {node} at {revision}: {hashes:?}");
        }
        first
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }
}

/// The number of lines of each member's log that a failed test prints.
const LINES_SHOWN: usize = 100;
/// A part of the lines that are not printed. Each slow call makes such a line.
const NOISE: &str = "\"request stats\"";

impl Drop for Cluster {
    fn drop(&mut self) {
        for member in &mut self.members {
            member.process = None;
        }
        if !std::thread::panicking() {
            return;
        }
        for member in &self.members {
            let text = member.log_text();
            let lines: Vec<&str> = text.lines().filter(|line| !line.contains(NOISE)).collect();
            let from = lines.len().saturating_sub(LINES_SHOWN);
            eprintln!("--- {}, the end of {} lines of log:", member.name, lines.len());
            for line in &lines[from..] {
                eprintln!("{line}");
            }
        }
        if std::env::var_os("QUORATE_TEST_KEEP").is_some() {
            std::mem::forget(self.dir.clone());
            eprintln!("--- kept: {}", self.dir.path().display());
        }
    }
}
