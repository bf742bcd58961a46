//! A three-member cluster for a client library's test suite, with the names that the suites expect.

use std::path::PathBuf;

use tempfile::TempDir;

use crate::kit::login::CHEAP;
use crate::kit::process::{Daemon, Setup, binary};
use crate::kit::rig::program::Program;

/// A running cluster; it ends with this value.
pub struct Cluster {
    pub program: Program,
    /// The client port of each member.
    pub ports: Vec<u16>,
    members: Vec<Daemon>,
    dir: TempDir,
}

const MEMBERS: usize = 3;

impl Cluster {
    /// A new cluster whose members all serve.
    pub fn start(program: Program) -> Cluster {
        // The suites log in again and again, within the seconds that their libraries give.
        let flags = [&["--logger=zap"][..], &CHEAP].concat();
        let path = if program == Program::Etcd { needs::path("etcd") } else { binary().into() };
        let setups: [Setup; MEMBERS] = std::array::from_fn(|n| Setup {
            name: format!("pifpaf{n}"),
            ..Setup::of(&path, &flags)
        });
        let initial = setups.each_ref().map(|setup| format!("{}={}", setup.name, setup.peer_url()));
        let spawn = |setup| Setup { initial_cluster: Some(initial.join(",")), ..setup }.spawn();
        let mut members = Vec::from(setups.map(spawn));
        members.iter_mut().for_each(Daemon::wait_ready);
        let ports = members.iter().map(|member| member.client.port()).collect();
        Cluster { program, ports, members, dir: tempfile::tempdir().unwrap() }
    }

    /// `host:port` of every member.
    pub fn endpoints(&self) -> Vec<String> {
        self.ports.iter().map(|port| format!("127.0.0.1:{port}")).collect()
    }

    /// The processes of all members but the first.
    pub fn others(&self) -> Vec<u32> {
        self.members[1..].iter().map(Daemon::pid).collect()
    }

    /// A directory for the files of a run. It ends with the cluster.
    pub fn scratch(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The ends of the members' logs.
    pub fn logs(&self) -> String {
        let log = |n: usize| format!("-- member {n}:\n{}", tail(&self.members[n].log_text(), 20));
        (0..MEMBERS).map(log).collect::<Vec<_>>().join("\n")
    }
}

/// The last `n` lines of `text`.
pub fn tail(text: &str, n: usize) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(n)..].join("\n")
}
