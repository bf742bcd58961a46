//! Detects a lost quorum without credentials. A login goes through raft, but `/metrics` is public.

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

use crate::access::Access;
use crate::connections::Server;
use crate::error::{Code, Error};
use crate::exposition::Page;

/// Whether at least one of the user's servers responds, and no responding server has a leader.
pub async fn is_leaderless(access: &Access) -> bool {
    let mut answers: FuturesUnordered<_> =
        access.servers.iter().map(|server| has_leader(access, server)).collect();
    let mut has_answer = false;
    while let Some(answer) = answers.next().await {
        if answer == Some(true) {
            return false;
        }
        has_answer |= answer.is_some();
    }
    has_answer
}

async fn has_leader(access: &Access, server: &Server) -> Option<bool> {
    let text = timeout(access.patience, server.metrics.read()).await.ok()?.ok()?;
    Some(Page::parse(&text).sum("etcd_server_has_leader")? > 0.0)
}

/// Returns the address of each of the user's servers that is a voter, and the last committed
/// index in its WAL.
pub(super) async fn commit_indexes(access: &Access) -> Vec<(String, u64)> {
    let ask = async |server: &Server| {
        let text = timeout(access.patience, server.metrics.read()).await.ok()?.ok()?;
        let page = Page::parse(&text);
        let unsynced = page.sum("quorate_wal_unsynced_entries").unwrap_or(0.0);
        let index = (page.sum("etcd_server_proposals_committed_total")? - unsynced) as u64;
        let address = server.client.endpoints().next()?.to_string();
        (page.sum("etcd_server_is_learner") != Some(1.0)).then_some((address, index))
    };
    join_all(access.servers.iter().map(ask)).await.into_iter().flatten().collect()
}

/// Returns the addresses of the user's servers that are learners.
pub(super) async fn learners(access: &Access) -> Vec<String> {
    let ask = async |server: &Server| {
        let text = timeout(access.patience, server.metrics.read()).await.ok()?.ok()?;
        let address = server.client.endpoints().next()?.to_string();
        (Page::parse(&text).sum("etcd_server_is_learner") == Some(1.0)).then_some(address)
    };
    join_all(access.servers.iter().map(ask)).await.into_iter().flatten().collect()
}

/// Replaces an `Unavailable` error with a more specific one if the cause is a lost quorum.
pub async fn explain(access: &Access, error: Error) -> Error {
    if error.code != Code::Unavailable || !is_leaderless(access).await {
        return error;
    }
    Error::new(Code::Unavailable, "the cluster has no leader").hint(
        "Logins, writes and current reads need a quorum. Start members until a majority runs and \
         can reach each other. If they are lost for good, see docs/operations/recovery.md.",
    )
}
