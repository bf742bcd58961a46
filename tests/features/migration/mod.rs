//! Tests migration from etcd and back: `ctl doctor`, `quorate rehearse` and the hold of the
//! cluster version.

pub mod doctor;
mod gauge;
mod hold;
mod refusals;
mod rehearse;
mod remedies;

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value;

use crate::kit::deadlines::ctl_timeouts;
use crate::kit::peers::release;
use crate::kit::process::binary;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;

const ROOT: &str = "--user=root:secret";

/// Returns the server of a release, or records a skip.
pub fn etcd(version: &str) -> Option<PathBuf> {
    match version {
        "3.4" => needs::Need::Etcd34.is_met().then(crate::kit::tools::etcd),
        _ => release(version).map(|folder| folder.join("etcd")),
    }
}

/// Starts members of `etcd`, or else of Quorate, and waits until they have their cluster version.
pub async fn start(etcd: Option<&Path>, members: usize, flags: &[&str]) -> Cluster {
    let options =
        Options { binary: etcd.map(Path::to_owned), is_direct: true, ..Options::default() };
    let options = options.with(&["--bcrypt-cost=4"]).with(flags);
    let cluster = Cluster::start(Program::Quorate, members, options).await;
    for node in 0..members {
        wait_for_version(&cluster, node, |version| ("3.4".."3.8").contains(&version)).await;
    }
    cluster
}

async fn wait_for_version(cluster: &Cluster, node: usize, is_wanted: impl Fn(&str) -> bool) {
    crate::kit::rig::wait_for("the cluster version", || async {
        let (_, page) = crate::kit::scenario::page(cluster, node, "/version").await;
        let version = page.split("\"etcdcluster\":\"").nth(1).and_then(|rest| rest.get(..3));
        if version.is_some_and(&is_wanted) { Ok(()) } else { Err(page) }
    })
    .await;
}

pub fn endpoints(ports: &[u16]) -> String {
    let addresses = Vec::from_iter(ports.iter().map(|port| format!("127.0.0.1:{port}")));
    format!("--endpoints={}", addresses.join(","))
}

/// Runs `quorate ctl` with the words of `line`.
pub fn ctl(ports: &[u16], line: &str, input: &str) -> Output {
    let mut command = Command::new(binary());
    command.env_clear().args(["ctl", &endpoints(ports)]).args(ctl_timeouts());
    command.args(line.split_whitespace());
    launcher::run(command, input)
}

pub fn must(ports: &[u16], line: &str) -> String {
    let output = ctl(ports, line, "");
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Restores `snapshot` in place of the directory of the stopped member `node`.
pub fn restore(cluster: &Cluster, node: usize, snapshot: &Path) {
    let member = &cluster.members[node];
    std::fs::remove_dir_all(&member.data).unwrap();
    let mut command = Command::new(binary());
    command.args(["utl", "snapshot", "restore", "--data-dir"]).arg(&member.data).arg(snapshot);
    command.args(["--name", &member.name, "--initial-cluster", &member.initial_cluster]);
    command.args(["--initial-advertise-peer-urls", &member.peer_url]);
    command.args(["--initial-cluster-token", &member.token]);
    let output = launcher::run(command, "");
    assert!(output.status.success(), "{output:?}");
}

/// The standard output, without the line breaks that depend on the width.
fn flowed(output: &Output) -> String {
    Vec::from_iter(String::from_utf8_lossy(&output.stdout).split_whitespace()).join(" ")
}

pub fn enable_auth(ports: &[u16]) {
    for line in
        ["user add root:secret", "role add root", "user grant-role root root", "auth enable"]
    {
        must(ports, line);
    }
}

fn json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
}
