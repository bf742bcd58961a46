//! Tests that Go clients with passwords keep their watches and sessions through a rolling restart.
//! They log in for each stream that they reopen, and they reopen all of them at once.
//!
//! `tests/compatibility/parity/programs/go/burst` runs the clients.

use std::io::{BufRead, BufReader, Lines, Write};
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use super::cluster::session;
use crate::kit::deadlines::LONG_TTL;
use crate::kit::process::usage::cpu_time;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::run;
use crate::kit::{Process, peers};

/// The Go program. It limits its own waits.
struct Clients {
    process: Process,
    output: Lines<BufReader<ChildStdout>>,
}

impl Clients {
    /// Returns `None`, and records a skip, if the program cannot be built.
    fn build(dir: &Path) -> Option<PathBuf> {
        let sources =
            concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compatibility/parity/programs/go");
        let go = || {
            let mut go = Command::new("go");
            go.current_dir(sources);
            go
        };
        if !go().args(["mod", "download"]).status().unwrap().success() {
            needs::missing("Go 1.27 is not in PATH, or the download of its modules has failed");
            return None;
        }
        let (mut build, program) = (go(), dir.join("burst"));
        build.args(["build", "-buildvcs=false", "-gcflags=all=-dwarf=false", "-ldflags=-w", "-o"]);
        assert!(build.arg(&program).arg("./burst").status().unwrap().success());
        Some(program)
    }

    fn start(program: &Path, cluster: &Cluster, flags: &[&str]) -> Clients {
        let urls = Vec::from_iter(cluster.running().into_iter().map(|it| cluster.client_url(it)));
        let mut command = Command::new(program);
        command.arg(format!("-endpoints={}", urls.join(","))).args(flags);
        let mut process = Process::start(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let output = BufReader::new(process.stdout.take().unwrap()).lines();
        Clients { process, output }
    }

    /// Runs a command, and returns its counts.
    fn obey(&mut self, command: &str) -> String {
        writeln!(self.process.stdin.as_mut().unwrap(), "{command}").unwrap();
        loop {
            let line = self.output.next().expect("the clients run").unwrap();
            match line.strip_prefix("done ") {
                Some(counts) => return counts.to_owned(),
                None => println!("{line}"),
            }
        }
    }
}

fn cpu_of(cluster: &Cluster, nodes: &[usize]) -> Duration {
    nodes.iter().map(|node| cpu_time(cluster.members[*node].process_id())).sum()
}

/// Starts the clients, and restarts each member. `steps` come before the restarts. The last check
/// comes after `settle`. Prints the members' CPU time so far after each step, and returns the last
/// counts.
async fn roll(
    program: &Path,
    binary: Option<PathBuf>,
    flags: &[&str],
    steps: &[&str],
    settle: Duration,
) -> String {
    let options = Options { binary, is_direct: true, ..Options::default() };
    let mut cluster = Cluster::start(Program::Quorate, 3, options).await;
    let mut clients = Clients::start(program, &cluster, flags);
    let (began, mut cpu_of_stopped) = (Instant::now(), Duration::ZERO);
    let report = |step: &str, counts: &str, cpu: Duration| {
        println!(
            "{:4} s  CPU {:6.1} s  {step}: {counts}",
            began.elapsed().as_secs(),
            cpu.as_secs_f64()
        );
    };
    for step in steps {
        report(step, &clients.obey(step), cpu_of(&cluster, &[0, 1, 2]));
    }
    for node in 0..3 {
        cpu_of_stopped += cpu_of(&cluster, &[node]);
        cluster.terminate(node).await;
        cluster.run(node);
        session(&cluster, node, "root").await;
        let counts = clients.obey("check");
        report("restart", &counts, cpu_of_stopped + cpu_of(&cluster, &[0, 1, 2]));
    }
    tokio::time::sleep(settle).await;
    let counts = clients.obey("check");
    report("end", &counts, cpu_of_stopped + cpu_of(&cluster, &[0, 1, 2]));
    counts
}

#[test]
fn clients_that_start_together_outlast_new_passwords_and_restarts() {
    needs::require!(Slow, ClientLibraries, Program("go"), OpenFiles(8192));
    let dir = tempfile::tempdir().unwrap();
    let Some(program) = Clients::build(dir.path()) else { return };
    let flags = ["-clients=600", "-users=6", "-together=600", &format!("-ttl={LONG_TTL}")];
    let counts = run(roll(&program, None, &flags, &["start", "passwords"], Duration::ZERO));
    assert_eq!(counts, "watches=600 late=0 sessions=600");
}

/// `BURST_PROGRAM` is another binary of Quorate, or a release of etcd in `target/peers`.
/// `BURST_FLAGS` go to the Go program.
#[test]
#[ignore = "a long run"]
fn two_thousand_clients_of_two_hundred_users() {
    needs::require!(ClientLibraries, Program("go"), OpenFiles(8192));
    let dir = tempfile::tempdir().unwrap();
    let Some(program) = Clients::build(dir.path()) else { return };
    let binary = std::env::var("BURST_PROGRAM").ok().map(|name| match name.contains('/') {
        true => std::fs::canonicalize(name).unwrap(),
        false => peers::release(&name).expect("scripts/peers has built it").join("etcd"),
    });
    let flags = std::env::var("BURST_FLAGS").unwrap_or_default();
    let flags = Vec::from_iter(flags.split_whitespace());
    // A session that the last restart has cut off expires within its TTL of a minute.
    let counts = run(roll(&program, binary, &flags, &["start"], Duration::from_secs(60)));
    assert_eq!(counts, "watches=2000 late=0 sessions=2000");
}
