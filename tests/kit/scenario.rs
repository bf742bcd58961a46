//! The harness for fault tests: runs a cluster with clients on every member, injects a fault, and
//! checks the history at the end.

use std::time::{Duration, Instant};

use quorate_proto::etcdserverpb as pb;

use crate::kit::deadlines::{ATTEMPT, expiring};
use crate::kit::record::{Load, Recorder};
use crate::kit::rig::client::Client;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::Node;
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, TIMEOUT, wait_for};

/// Calls that are answered before and after what happens.
const WARM: usize = 60;

/// Runs a cluster of three under load through `event`. Afterwards it heals the cluster and checks
/// it: all answers must be true, all writes kept, the watches without gaps, and the members equal.
pub fn under_load(options: Options, event: impl AsyncFnOnce(&mut Cluster, &mut Recorder)) {
    under_load_of(Load::default(), options, async |cluster, recorder| {
        event(cluster, recorder).await;
        cluster.heal();
        vec![0, 1, 2]
    });
}

/// Like [`under_load`], but with another kind of load. `event` leaves the cluster whole, and
/// returns the final members.
pub fn under_load_of(
    load: Load,
    options: Options,
    event: impl AsyncFnOnce(&mut Cluster, &mut Recorder) -> Vec<Node>,
) {
    rig::run(async {
        let mut cluster = Cluster::start(Program::from_env(), 3, options).await;
        let mut recorder = Recorder::start(&cluster, &[0, 1, 2], load);
        recorder.progress(WARM).await;
        let members = event(&mut cluster, &mut recorder).await;
        for node in &members {
            cluster.wait_serving(*node).await;
        }
        recorder.progress(WARM).await;
        recorder.verify(&cluster, &members).await;
    });
}

/// Gives members 1 and 2 an election timeout that outlasts any stall. Member 0 keeps that of
/// `options`, so that the cluster forms as soon as usual, but it cannot depose a leader alone.
///
/// So a test can assert the term while member 1 leads, and the cause of a change of leader while
/// member 0 leads.
pub fn with_patient_peers(options: Options) -> Options {
    let patient = vec!["--election-timeout=20000".to_owned()];
    Options { own_args: vec![Vec::new(), patient.clone(), patient], ..options }
}

/// Waits until a write through each of `nodes` is acknowledged.
pub async fn wait_writable(cluster: &Cluster, nodes: &[Node]) {
    for &node in nodes {
        // A write that is forwarded to a lost leader may never be answered.
        let client = cluster.client_within(node, ATTEMPT);
        wait_for("a write", async || {
            client.put("!writable", "").await.map_err(|error| format!("member {node}: {error}"))
        })
        .await;
    }
}

/// Puts `key` with a new lease of `ttl` seconds, and returns the lease. A stall can end so short a
/// lease before it has its key, and then another one is granted.
pub async fn put_expiring(client: &Client, key: &str, ttl: i64) -> i64 {
    wait_for("a key with a lease", async || {
        let granted = client.lease.clone().lease_grant(pb::LeaseGrantRequest { ttl, id: 0 }).await;
        let lease = granted.expect("a lease").into_inner().id;
        let put = pb::PutRequest { key: key.to_owned().into(), lease, ..Default::default() };
        match client.put_request(put).await {
            Err(status) if status.code() == tonic::Code::NotFound => Err(status.to_string()),
            put => Ok(put.map(|_| lease).expect("a put")),
        }
    })
    .await
}

/// Everyone but `node`, of three.
pub fn others(node: Node) -> Vec<Node> {
    (0..3).filter(|other| *other != node).collect()
}

/// Checks that writes through this member are not acknowledged, and that it answers only reads of
/// old state.
pub async fn cannot_serve(cluster: &Cluster, node: Node) {
    let client = cluster.client_within(node, expiring(Duration::from_secs(2)));
    let (written, read) = tokio::join!(client.put("!cut off", ""), client.get("!cut off"));
    assert!(written.is_err(), "member {node} acknowledged a write without a quorum");
    assert!(read.is_err(), "member {node} answered a linearizable read without a quorum");
}

/// Puts `count` keys of `bytes` bytes, many at a time. A put is repeated if the leader changes
/// meanwhile.
pub async fn fill(client: &Client, count: usize, bytes: usize) {
    const AT_A_TIME: usize = 64;
    let mut puts = tokio::task::JoinSet::new();
    for n in 0..count {
        if puts.len() == AT_A_TIME {
            puts.join_next().await.expect("some are under way").expect("no panic");
        }
        let client = client.clone();
        puts.spawn(async move {
            let key = format!("!fill/{:04}", n % 1000);
            let deadline = Instant::now() + TIMEOUT;
            while let Err(status) = client.put(&key, vec![b'f'; bytes]).await {
                assert!(Instant::now() < deadline, "{key} is not taken: {status}");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
    }
    while let Some(put) = puts.join_next().await {
        put.expect("no panic");
    }
}

/// The answer of a member to a GET on its client port: the status and the body.
pub async fn page(cluster: &Cluster, node: Node, path: &str) -> (u16, String) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let port = cluster.members[node].client_port;
    let asked = async {
        let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await?;
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        Ok::<_, std::io::Error>(answer)
    };
    let answer = asked.await.unwrap_or_else(|error| panic!("{path} of member {node}: {error}"));
    let (head, body) = answer.split_once("\r\n\r\n").expect("an answer has a head");
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    (status.expect("an answer has a status"), body.to_string())
}

/// The sum of a metric over its labels, as a member shows it; 0 if it does not show it.
pub async fn metric(cluster: &Cluster, node: Node, name: &str) -> f64 {
    let (_, page) = page(cluster, node, "/metrics").await;
    let value = |line: &str| {
        let (series, value) = line.rsplit_once(' ')?;
        let series = series.split('{').next()?;
        (series == name).then(|| value.parse::<f64>().expect("a metric is a number"))
    };
    page.lines().filter_map(value).sum()
}

/// Waits until [`metric`] is `wanted`.
pub async fn wait_metric(cluster: &Cluster, node: Node, name: &str, wanted: f64) {
    wait_for(name, async || {
        let value = metric(cluster, node, name).await;
        if value == wanted { Ok(()) } else { Err(value.to_string()) }
    })
    .await;
}
