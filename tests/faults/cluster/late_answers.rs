//! Tests a lease at a leader that gets its peers' answers late, and is then cut off. The answers on
//! their way still arrive, so it hears from a quorum while that quorum elects another leader.
//!
//! `scripts/schedules` runs these tests, and shows the lines that they print.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use quorate_proto::etcdserverpb as pb;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::kit::peers;
use crate::kit::rig::client::Client;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::{Node, Rule};
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};
use crate::kit::scenario::others;

const TTL: Duration = Duration::from_secs(5);
/// Three election timeouts, which is more than a new leader adds to a lease.
const DELAY: Duration = Duration::from_secs(3);
/// The time between two keep-alives, and by which the delay grows at once.
const STEP: Duration = Duration::from_millis(100);

/// Sends a keep-alive at each step, whether or not earlier ones have an answer. `renewed` is the
/// latest time at which an acknowledged one was sent.
async fn keep_alive(client: Client, id: i64, renewed: Rc<Cell<Instant>>) {
    let mut calls = JoinSet::new();
    loop {
        let (mut leases, renewed) = (client.lease.clone(), renewed.clone());
        calls.spawn_local(async move {
            let sent = Instant::now();
            let request = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
            let Ok(mut replies) = leases.lease_keep_alive(request).await else { return };
            if replies.get_mut().message().await.is_ok_and(|it| it.is_some_and(|it| it.ttl > 0)) {
                renewed.set(renewed.get().max(sent));
            }
        });
        sleep(STEP).await;
    }
}

/// Raises the delay so slowly that the leader misses no answer for an election timeout.
async fn delay_answers(cluster: &Cluster, leader: Node) {
    let mut delay = Duration::ZERO;
    while delay < DELAY {
        delay += STEP;
        for peer in others(leader) {
            cluster.net.set(peer, leader, Rule { delay, ..Rule::default() });
        }
        sleep(STEP).await;
    }
}

/// Waits until `client`'s member has applied the put of `key` at `revision`, and its deletion.
async fn wait_deleted(client: &Client, key: &str, revision: i64) {
    wait_for("the end of the lease", async || {
        let key = key.to_owned().into();
        let request = pb::RangeRequest { key, serializable: true, ..Default::default() };
        let found = client.range(request).await.map_err(|error| error.to_string())?;
        let is_deleted = found.count == 0 && rig::client::revision(&found.header) > revision;
        is_deleted.then_some(()).ok_or("its key is there".to_owned())
    })
    .await;
}

/// Runs the schedule, and returns the time from the sending of the last acknowledged keep-alive
/// until the key was seen to be deleted. A stall can only make this time longer, also one that
/// deposes the leader before the cut.
///
/// It fails if a stall keeps the key from being written.
async fn attempt(cluster: &Cluster) -> Result<Duration, String> {
    let leader = cluster.leader().await;
    let (client, rest) = (cluster.client(leader), others(leader));
    let renewed = Rc::new(Cell::new(Instant::now()));
    let granted = pb::LeaseGrantRequest { ttl: TTL.as_secs().cast_signed(), id: 0 };
    let granted = client.lease.clone().lease_grant(granted).await;
    let lease = granted.map_err(|error| error.to_string())?.into_inner().id;
    let mut renewals = JoinSet::new();
    renewals.spawn_local(keep_alive(client.clone(), lease, renewed.clone()));
    let key = lease.to_string();
    let put = pb::PutRequest { key: key.clone().into(), lease, ..Default::default() };
    let put = client.put_request(put).await.map_err(|error| error.to_string())?;

    delay_answers(cluster, leader).await;
    // The cut comes once the leader has acknowledged a keep-alive under the full delay, if it does.
    let delayed = Instant::now();
    while renewed.get() < delayed && delayed.elapsed() < 3 * DELAY {
        sleep(STEP).await;
    }
    cluster.net.part(&[leader], &rest);
    wait_deleted(&cluster.client(rest[0]), &key, rig::client::revision(&put.header)).await;
    Ok(renewed.get().elapsed())
}

/// Returns how long the lease has outlived its last renewal. `None` is Quorate.
fn run(title: &str, release: Option<&Path>) -> Duration {
    let life = rig::run(async {
        let binary = release.map(|release| release.join("etcd"));
        let options = Options { binary, ..Options::stock() };
        let cluster = Cluster::start(Program::Quorate, 3, options).await;
        wait_for("a key with a lease", || attempt(&cluster)).await
    });
    println!(
        "outcome: {title}: a lease of {TTL:?} ends {life:.1?} after the sending of its last \
         acknowledged renewal"
    );
    life
}

#[test]
fn a_lease_lasts_its_ttl_from_its_last_renewal() {
    needs::require!(Slow);
    assert!(run("Quorate", None) >= TTL);
}

#[test]
#[ignore = "a control for scripts/schedules, which a busy machine can fail"]
fn on_etcd_a_lease_ends_early() {
    let Some(etcd) = peers::followed() else { return };
    assert!(run(&format!("etcd {}", peers::FOLLOWED), Some(etcd)) < TTL);
}
