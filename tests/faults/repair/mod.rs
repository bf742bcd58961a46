//! Tests that damaged member processes never return a wrong response, and either repair themselves
//! or log what to do.
//!
//! ```text
//! let mut cluster = filled(3, options("redb")).await;
//! cluster.terminate(B).await;
//! faults::flip_value(&cluster.members[B]);
//! cluster.run(B);
//! is_repaired(&mut cluster, B, 1).await;
//! ```

mod accepted;
mod added;
mod block_device;
mod copies;
mod faults;
mod matrix;
mod mounts;
mod process;
mod refusals;
mod restored;
mod rollback;
mod scrub;
mod space;
mod spread;
mod table;
mod upgrade;
mod wiped;

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use quorate_proto::etcdserverpb as pb;
use tonic::Status;

use crate::kit::deadlines::{ATTEMPT, ctl_timeouts};
use crate::kit::rig::client::Client;
use crate::kit::rig::cluster::{Cluster, Member, Options};
use crate::kit::rig::net::Node;
use crate::kit::rig::program::Program;
use crate::kit::rig::{TIMEOUT, wait_for};

const A: Node = 0;
const B: Node = 1;
const C: Node = 2;

const DAMAGED: &str = "member is damaged";
const WAITING: &str = "waiting to repair this member";
const REPAIRED: &str = "repaired this member from a peer";

/// The number of keys in a filled cluster.
const KEYS: usize = 300;

fn key(n: usize) -> String {
    format!("key-{n:04}")
}

/// 20 KB for each 100th key, else 100 bytes. It begins with `value-NNNN`, so that it can be found
/// in a file.
fn value(n: usize) -> Vec<u8> {
    let mut value = format!("value-{n:04}").into_bytes();
    value.resize(if n.is_multiple_of(100) { 20_000 } else { 100 }, b'v');
    value
}

fn binary() -> PathBuf {
    Program::Quorate.path().into()
}

fn options(engine: &str) -> Options {
    Options { binary: Some(binary()), ..Options::brisk() }.with(&[&format!("--engine={engine}")])
}

/// With the default timeouts, and without proxies: peers dial a member that is down all the time.
fn direct(engine: &str) -> Options {
    let Options { heartbeat_ms, election_ms, .. } = Options::stock();
    Options { is_direct: true, heartbeat_ms, election_ms, ..options(engine) }
}

/// A cluster whose members have all applied the [`KEYS`].
async fn filled(members: usize, options: Options) -> Cluster {
    let cluster = Cluster::start(Program::Quorate, members, options).await;
    fill(&cluster).await;
    cluster
}

async fn fill(cluster: &Cluster) {
    let put = |n| {
        let put =
            pb::PutRequest { key: key(n).into(), value: value(n).into(), ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
    };
    for first in (0..KEYS).step_by(20) {
        let txn = &pb::TxnRequest {
            success: (first..first + 20).map(put).collect(),
            ..Default::default()
        };
        cluster.by_any("puts", |client| async move { client.txn(txn.clone()).await }).await;
    }
    all_agree(cluster).await;
}

/// Reads the [`KEYS`] from the member's own data. An answer has to be right at its revision.
async fn read_keys(client: &Client) -> Result<usize, Status> {
    let (from, to) = ("key-".into(), "key.".into());
    let all =
        pb::RangeRequest { key: from, range_end: to, serializable: true, ..Default::default() };
    let found = client.range(all).await?.kvs;
    for (n, pair) in found.iter().enumerate() {
        let pair = pair.parse().expect("a key is a message");
        assert!(
            pair.key == key(n) && pair.value == value(n),
            "wrong answer for {}: {:?}",
            key(n),
            pair.key
        );
    }
    Ok(found.len())
}

/// All running members apply a new put, have the [`KEYS`] and equal hashes, and there is no alarm.
async fn all_agree(cluster: &Cluster) {
    let revision =
        cluster.by_any("a put", |client| async move { client.put("probe", "").await }).await;
    cluster.equal_hashes(&cluster.running(), revision).await;
    for node in cluster.running() {
        let client = cluster.client(node);
        let read = || async { read_keys(&client).await.map_err(|error| error.to_string()) };
        assert_eq!(wait_for("the keys", read).await, KEYS, "member {node}");
    }
    assert_eq!(cluster.by_any("alarms", |client| async move { client.alarms().await }).await, []);
}

async fn put(cluster: &Cluster, node: Node, key: &str) {
    let client = cluster.client(node);
    wait_for("a put", || async { client.put(key, "").await.map_err(|e| e.to_string()) }).await;
}

async fn has(cluster: &Cluster, node: Node, key: &str) -> bool {
    let client = cluster.client(node);
    wait_for("a get", || async { client.get(key).await.map_err(|e| e.to_string()) }).await.is_some()
}

/// The number of repairs that all processes of the member have logged.
fn repairs(member: &Member) -> usize {
    member.log_text().matches(REPAIRED).count()
}

/// Reads from the member until it has logged `count` repairs in all. No answer may be wrong, its
/// process may not end, and afterwards [`all_agree`].
async fn is_repaired(cluster: &mut Cluster, node: Node, count: usize) {
    let (client, began) = (cluster.client_within(node, ATTEMPT), Instant::now());
    while repairs(&cluster.members[node]) < count {
        assert!(!cluster.has_ended(node), "member {node} has ended");
        assert!(began.elapsed() < TIMEOUT, "member {node} is not repaired");
        read_keys(&client).await.ok();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    all_agree(cluster).await;
    assert_eq!(repairs(&cluster.members[node]), count);
}

/// The exit code and the output of `quorate utl check` for a stopped member.
fn utl_check(member: &Member) -> (Option<i32>, String) {
    utl(member, &["check"])
}

/// The exit code and the output of `quorate utl ARGS DATA_DIR`.
fn utl(member: &Member, args: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(binary())
        .arg("utl")
        .args(args)
        .arg(&member.data)
        .envs(member.env.clone())
        .output()
        .unwrap();
    (
        output.status.code(),
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
    )
}

/// Runs `quorate ctl` against a member. Returns its output, or its error.
fn ctl(member: &Member, args: &[&str]) -> Result<String, String> {
    let endpoint = format!("--endpoints=127.0.0.1:{}", member.client_port);
    let mut command = Command::new(binary());
    let output = command.args(["ctl", &endpoint]).args(ctl_timeouts()).args(args).output().unwrap();
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// Stops a member, damages it, and starts it.
async fn restart_with(cluster: &mut Cluster, node: Node, fault: impl FnOnce(&Member)) {
    cluster.terminate(node).await;
    fault(&cluster.members[node]);
    cluster.run(node);
}

/// Waits until the member gives up because of `why`, and returns its last words.
async fn gives_up(cluster: &mut Cluster, node: Node, why: &str) -> String {
    assert_eq!(cluster.wait_end(node).await.code(), Some(1));
    let log = cluster.members[node].log_text();
    let fatal = log.lines().rfind(|line| line.contains(r#""level":"fatal""#)).expect("a reason");
    let fatal: serde_json::Value = serde_json::from_str(fatal).unwrap();
    let said = fatal["error"].as_str().expect("an error");
    assert!(said.contains(why), "{why:?} is not in: {said}");
    said.to_owned()
}
