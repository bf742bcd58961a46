//! The client with which the parity suite observes the cluster. Unlike the usual test client, it
//! can authenticate.

use std::time::Duration;

use quorate_proto::etcdserverpb as pb;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Endpoint;
use tonic::{Response, Status};

use super::markers::Markers;
use crate::kit::deadlines::ATTEMPT;
use crate::kit::login::{Session, password, secure};
use crate::kit::rig::cluster::Cluster;
use crate::kit::rig::net::Node;
use crate::kit::rig::{TIMEOUT, wait_for};
use crate::kit::server::{Api, get, kv, put_of};

/// It has a session with each member.
#[derive(Clone)]
pub struct Observer(Vec<Session>);

async fn answer<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, String> {
    let answered = timeout(ATTEMPT, call).await.map_err(|_| "no answer")?;
    answered.map(Response::into_inner).map_err(|status| status.to_string())
}

impl Observer {
    pub fn new(cluster: &Cluster) -> Observer {
        let connector = cluster.options.secure.as_ref().and_then(|secure| secure.client.clone());
        let session = |node: Node| {
            // The connector decides about TLS, not the URL.
            let url = format!("http://127.0.0.1:{}", cluster.members[node].client_port);
            let endpoint = Endpoint::from_shared(url).unwrap();
            Session::nobody(Api::new(match connector.clone() {
                Some(connector) => endpoint.connect_with_connector_lazy(connector),
                None => endpoint.connect_lazy(),
            }))
        };
        Observer((0..cluster.members.len()).map(session).collect())
    }

    /// Turns authentication on, and goes on as root.
    pub async fn require_login(&mut self) {
        secure(self.0[0].api.clone(), &[]).await;
        self.log_in(0).await;
    }

    /// Goes on with a new token of root, which `node` issues.
    pub async fn log_in(&mut self, node: Node) {
        let request = pb::AuthenticateRequest { name: "root".into(), password: password("root") };
        let auth = &self.0[node].api.auth;
        let log_in = || async { answer(auth.clone().authenticate(request.clone())).await };
        let token = wait_for("a login", log_in).await.token;
        for session in &mut self.0 {
            *session = Session::with_token(session.api.clone(), &token);
        }
    }

    /// Sets the password of `user` anew, which ends its simple tokens.
    pub async fn renew_password(&self, user: &str) {
        self.0[0].change_password(user, &password(user)).await.unwrap();
    }

    async fn status(&self, node: Node) -> Result<pb::StatusResponse, String> {
        let session = &self.0[node];
        answer(session.api.maintenance.clone().status(session.ask(pb::StatusRequest {}))).await
    }

    async fn range(&self, node: Node, key: &str) -> Result<pb::RangeResponse, String> {
        let session = &self.0[node];
        answer(session.api.kv.clone().range(session.ask(get(key)))).await
    }

    /// Waits until one of `nodes` leads, and returns it with its term.
    pub async fn leader_among(&self, nodes: &[Node]) -> (Node, u64) {
        wait_for("a leader", || async {
            for &node in nodes {
                let status = self.status(node).await?;
                if status.header.is_some_and(|header| header.member_id == status.leader) {
                    return Ok((node, status.raft_term));
                }
            }
            Err(format!("none of {nodes:?} leads"))
        })
        .await
    }

    /// Makes `node` the leader, if it is not, and returns its term.
    pub async fn let_lead(&self, node: Node) -> u64 {
        wait_for("the wanted leader", || async {
            let (leader, term) = self.leader_among(&[0, 1, 2]).await;
            if leader == node {
                return Ok(term);
            }
            let target_id = self.status(node).await?.header.expect("a header").member_id;
            let session = &self.0[leader];
            let request = session.ask(pb::MoveLeaderRequest { target_id });
            answer(session.api.maintenance.clone().move_leader(request)).await?;
            Err(format!("member {leader} leads"))
        })
        .await
    }

    pub async fn wait_leaderless(&self, node: Node) {
        wait_for("a member to lose its leader", || async {
            let has_none = self.status(node).await?.leader == 0;
            has_none.then_some(()).ok_or(format!("member {node} has one"))
        })
        .await;
    }

    pub async fn wait_serving(&self, node: Node) {
        wait_for("a member to serve", || self.range(node, "marker")).await;
    }

    pub async fn put_marker(&self, node: Node, value: String) -> Result<(), String> {
        let session = &self.0[node];
        let request = session.ask(pb::PutRequest { value: value.into(), ..put_of("marker") });
        answer(session.api.kv.clone().put(request)).await.map(drop)
    }

    /// Writes markers through `node`, and through the next member after each failure.
    pub fn write_markers(&self, mut node: Node) -> Markers {
        let observer = self.clone();
        Markers::start(async move |number: u64| {
            let is_written = observer.put_marker(node, number.to_string()).await.is_ok();
            if !is_written {
                node = (node + 1) % observer.0.len();
            }
            is_written
        })
    }

    /// The term, and the seconds that the lease of `key` has left. `None` if there is no such key.
    pub async fn time_to_live(&self, key: &str) -> Option<(u64, i64)> {
        wait_for("the time to live", || async {
            let found = self.range(0, key).await?;
            let Some(pair) = found.kvs.first() else { return Ok(None) };
            let session = &self.0[0];
            let request = pb::LeaseTimeToLiveRequest { id: kv(pair).lease, keys: false };
            let mut leases = session.api.lease.clone();
            let lease = answer(leases.lease_time_to_live(session.ask(request))).await?;
            Ok(Some((lease.header.expect("a header").raft_term, lease.ttl)))
        })
        .await
    }

    /// Waits until the lease of `key` is renewed or gone. That the key is still there proves
    /// nothing, because a lease outlives its last renewal.
    pub async fn sees_renewal(&self, key: &str) -> Result<(), String> {
        let deadline = Instant::now() + 2 * TIMEOUT;
        let mut previous = None;
        while let Some((term, left)) = self.time_to_live(key).await {
            // A new leader prolongs every lease by itself.
            if previous.is_some_and(|(old_term, old_left)| term == old_term && left > old_left) {
                return Ok(());
            }
            assert!(Instant::now() < deadline, "the lease of {key} is neither renewed nor ended");
            previous = Some((term, left));
            sleep(Duration::from_millis(500)).await;
        }
        Err("its lease has ended".to_owned())
    }
}
