//! Shortens the waits of a new cluster. Nothing here has to succeed: the members also form their
//! cluster without it, about two seconds later.

use std::time::{Duration, Instant};

use prost::Message as _;
use quorate_core::cluster::membership::{cluster_id, member_id};
use quorate_core::raft::MSG_TIMEOUT_NOW;
use quorate_proto::raftpb;
use quorate_storage::initial_log::FOUNDING_TERM;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::POLL;
use super::cluster::{Cluster, Member};
use super::net::Node;

/// The longest wait for a log line that may never come. A longer one would save no time.
const WORTH_WAITING: Duration = Duration::from_secs(1);

fn wait_a_while(is_done: impl Fn() -> bool) {
    let began = Instant::now();
    while !is_done() && began.elapsed() < WORTH_WAITING {
        std::thread::sleep(Duration::from_millis(5));
    }
}

impl Cluster {
    /// Starts all members for the first time, and waits until they serve.
    pub(super) async fn found(&mut self) {
        self.heal();
        let Some(request) = self.campaign_request() else { return self.wait_ready().await };
        // Tests expect connected members. One logs this when it has reached two others.
        let is_connected = |member: &Member| {
            let log = member.log_text();
            log.contains("initialized peer connections") || log.contains("ready to serve")
        };
        wait_a_while(|| self.members.len() < 3 || self.members.iter().all(is_connected));
        let port = self.members[0].peer_port;
        // A founder drops all messages until a quorum has confirmed that it is new.
        let urge = async {
            loop {
                send(port, &request).await.ok();
                tokio::time::sleep(POLL).await;
            }
        };
        tokio::select! {
            () = self.wait_ready() => {}
            () = urge => {}
        }
    }

    /// Starts member `node` for the first time, and lets it open its peer port. A founder asks its
    /// peers whether it has run before, and waits a second for one that is just starting too.
    pub(super) fn run_founder(&mut self, node: Node) {
        self.run(node);
        if node + 1 < self.members.len() {
            wait_a_while(|| self.members[node].log_text().contains("serving peer traffic"));
        }
    }

    /// The request with which member 1 would hand the leadership to member 0, which then campaigns
    /// without waiting for its election timeout. Raft ignores it after the founding term. `None` if
    /// there is no member 1, or the peer ports use TLS.
    fn campaign_request(&self) -> Option<Vec<u8>> {
        if self.members.len() < 2 || self.members[0].peer_url.starts_with("https") {
            return None;
        }
        let id = |member: &Member| {
            member_id(std::slice::from_ref(&member.peer_url), &member.token, None)
        };
        let message = raftpb::Message {
            r#type: MSG_TIMEOUT_NOW,
            to: id(&self.members[0]).0,
            from: id(&self.members[1]).0,
            term: FOUNDING_TERM,
            ..Default::default()
        };
        let body = message.encode_to_vec();
        let head = format!(
            "POST /raft HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
             X-Etcd-Cluster-ID: {}\r\nX-Server-Version: 3.7.0\r\nContent-Length: {}\r\n\r\n",
            cluster_id(self.members.iter().map(id)),
            body.len()
        );
        Some([head.into_bytes(), body].concat())
    }
}

async fn send(port: u16, request: &[u8]) -> std::io::Result<usize> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    stream.write_all(request).await?;
    stream.read_to_end(&mut Vec::new()).await
}
