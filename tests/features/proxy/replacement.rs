//! Tests that proxies track the cluster's membership while every member is replaced under client
//! load.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::JoinHandle;
use tonic::Status;

use super::{Front, forward};
use crate::kit::rig::client::Client;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::Node;
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};

/// Members of the cluster, at the beginning and at the end.
const MEMBERS: usize = 3;
const CLIENTS: usize = 3;
/// Between two calls of a client.
const PAUSE: Duration = Duration::from_millis(3);

/// What the clients have seen.
#[derive(Default)]
struct Seen {
    /// Calls of each client that were answered.
    answered: Vec<Cell<usize>>,
    failed: RefCell<Vec<String>>,
    is_over: Cell<bool>,
}

/// Clients of a proxy at work.
struct Work {
    proxy: &'static str,
    seen: Rc<Seen>,
    clients: Vec<JoinHandle<()>>,
}

/// A write and a read of it, again and again.
async fn work(proxy: &str, number: usize, client: Client, seen: Rc<Seen>) {
    let key = format!("{proxy} {number}");
    let mut written = 0_u64;
    while !seen.is_over.get() {
        written += 1;
        let put = client.put(&key, written.to_string()).await.map(drop);
        let note = |call: &str, outcome: Result<(), Status>| match outcome {
            Ok(()) => seen.answered[number].set(seen.answered[number].get() + 1),
            Err(status) => seen.failed.borrow_mut().push(format!("{call}: {status:?}")),
        };
        let is_put = put.is_ok();
        note("put", put);
        let read = client.get(&key).await;
        if let (Ok(found), true) = (&read, is_put) {
            let found = found.as_ref().map(|kv| kv.value.clone());
            assert_eq!(found.as_deref(), Some(written.to_string().as_bytes()));
        }
        note("get", read.map(drop));
        tokio::time::sleep(PAUSE).await;
    }
}

impl Work {
    async fn start(proxy: &'static str, front: &Front) -> Work {
        let client = || Client::new(front.address.port(), rig::TIMEOUT, None);
        wait_for("a proxy that has found the members", || async {
            client().revision().await.map_err(|status| status.to_string())
        })
        .await;
        let answered = vec![Cell::new(0); CLIENTS];
        let seen = Rc::new(Seen { answered, ..Seen::default() });
        let clients = (0..CLIENTS)
            .map(|number| tokio::task::spawn_local(work(proxy, number, client(), seen.clone())));
        Work { proxy, clients: clients.collect(), seen: seen.clone() }
    }

    /// Waits until every client has had further answers.
    async fn progress(&self) {
        let before: Vec<usize> = self.seen.answered.iter().map(Cell::get).collect();
        wait_for("answers for all clients", || async {
            let now: Vec<usize> = self.seen.answered.iter().map(Cell::get).collect();
            let all = now.iter().zip(&before).all(|(now, before)| *now >= before + 50);
            let Work { proxy, seen, .. } = self;
            if all {
                Ok(())
            } else {
                Err(format!("{proxy}: {before:?} {now:?}: {:?}", seen.failed))
            }
        })
        .await;
    }

    /// The calls that have failed.
    async fn end(self) -> Vec<String> {
        self.seen.is_over.set(true);
        for client in self.clients {
            client.await.unwrap();
        }
        self.seen.failed.take()
    }
}

async fn progress(works: &[Work]) {
    join_all(works.iter().map(Work::progress)).await;
}

/// Adds a member, and removes the oldest, as an operator does it.
async fn replace(cluster: &mut Cluster, old: Node, works: &[Work]) {
    let members: Vec<Node> = (old..old + MEMBERS).collect();
    let new = cluster.place_joining(&members);
    let url = cluster.members[new].peer_url.clone();
    wait_for("a member to be added", || async {
        let added = cluster.client(old).member_add(&url, false).await;
        added.map_err(|error| error.to_string())
    })
    .await;
    cluster.run(new);
    cluster.wait_serving(new).await;
    progress(works).await;
    let id = cluster.id(old).await;
    wait_for("the old member to be removed", || async {
        let removed = cluster.client(new).member_remove(id).await;
        removed.map_err(|error| error.to_string())
    })
    .await;
    cluster.wait_end(old).await;
    progress(works).await;
}

/// `grpc-proxy`, which finds the members by their own list.
async fn grpc(cluster: &Cluster) -> Front {
    let ports = cluster.client_ports();
    let endpoints: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let endpoints = format!("--endpoints={}", endpoints.join(","));
    let follow = "--endpoints-auto-sync-interval=100ms";
    Front::start(&["grpc-proxy", "start", &endpoints, follow]).await
}

/// `--proxy on`, which asks the peer URLs of the members.
async fn forwarding(cluster: &Cluster) -> Front {
    let members: Vec<Node> = (0..MEMBERS).collect();
    let flags = ["--proxy=on", "--proxy-refresh-interval=100"];
    let initial = cluster.initial_cluster(&members);
    let front = forward::proxy(Path::new("data"), &initial, &flags).await;
    cluster.net.admit(front.process.id());
    front
}

/// The term of the leader. Each election begins a new one.
async fn term(cluster: &Cluster) -> u64 {
    wait_for("the leader's term", || async {
        let leader = cluster.client(cluster.leader().await);
        let status = leader.status().await.map_err(|error| error.to_string())?;
        Ok(status.raft_term)
    })
    .await
}

#[test]
fn proxies_follow_their_cluster_through_the_replacement_of_every_member() {
    needs::require!(Slow);
    rig::run(async {
        // With this check, a cluster waits for five seconds before it takes the next member.
        let options = Options::default().with(&["--strict-reconfig-check=false"]);
        let mut cluster = Cluster::start(Program::Quorate, MEMBERS, options).await;
        let before = term(&cluster).await;
        let (grpc, forwarding) = (grpc(&cluster).await, forwarding(&cluster).await);
        let works =
            [Work::start("grpc-proxy", &grpc).await, Work::start("--proxy", &forwarding).await];
        progress(&works).await;
        for old in 0..MEMBERS {
            replace(&mut cluster, old, &works).await;
        }
        for work in works {
            let proxy = work.proxy;
            let mut failed = work.end().await;
            // A write that may have been executed is not sent again. Its member has left, or the
            // leader has changed.
            let elections = (term(&cluster).await - before) as usize;
            let is_open = |call: &String| {
                let ends = ["possibly due to previous leader failure", "server stopped"];
                call.starts_with("put") && ends.iter().any(|end| call.contains(end))
            };
            let open = failed.iter().filter(|call| is_open(call)).count();
            assert!(open <= CLIENTS * (MEMBERS + elections), "{open} in {elections} elections");
            failed.retain(|call| !is_open(call));
            let (count, calls) = (failed.len(), failed.join("\n"));
            assert!(failed.is_empty(), "{proxy}: {count} calls failed:\n{calls}");
        }
    });
}
