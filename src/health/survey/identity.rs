//! The calls that show whom a survey has asked, where the IDs in the responses cannot.

use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use super::{prove, scrape_at, status};
use crate::access::Access;
use crate::connections::Server;
use crate::process::{Process, Sameness, Sighting};
use crate::{Cluster, GivenEndpoint, Id, Member, Progress};

/// A peer port is often closed to the user, and that must not slow down each survey.
const PEER_PATIENCE: Duration = Duration::from_secs(1);

pub(super) async fn examine(access: &Access, cluster: &mut Cluster) {
    let given = cluster.endpoints.iter().zip(&access.servers);
    let found = join_all(given.map(|(at, server)| compare(access, cluster, at, server))).await;
    for (endpoint, sameness) in cluster.endpoints.iter_mut().zip(found) {
        endpoint.sameness = sameness;
    }
    let committed = cluster.inside().map(|(_, status)| status.raft_index).max().unwrap_or(0);
    if cluster.inside().any(|(member, _)| member.process().id.is_none()) {
        join_all(cluster.members.iter_mut().map(|it| follow_log(access, it, committed))).await;
    }
    if let [only] = &mut cluster.members[..] {
        only.is_at_peer_url = is_at_peer_url(access, only, cluster.id).await;
    }
}

/// Compares an endpoint with the address at which its member was examined, if that is another.
async fn compare(
    access: &Access,
    cluster: &Cluster,
    endpoint: &GivenEndpoint,
    server: &Server,
) -> Option<Sameness> {
    endpoint.answer.as_ref().ok().filter(|view| cluster.agrees_with(view))?;
    let member = cluster.member(endpoint.member?)?;
    let examined = member.server.as_ref()?;
    if examined.client.endpoints().eq(server.client.endpoints()) {
        return None;
    }
    let compared = async {
        let before = sight(access, examined, member.id).await?;
        let other = sight(access, server, member.id).await?;
        Some(Sameness::of(before, other, sight(access, examined, member.id).await?))
    };
    Some(compared.await.unwrap_or(Sameness::Unknown("one of them has stopped answering")))
}

async fn sight(access: &Access, server: &Server, id: Id) -> Option<Sighting> {
    let raft_index = status(access, server, id).await.ok()?.raft_index;
    let metrics = scrape_at(access, server, id).await.ok();
    let sent_bytes = metrics.as_ref().and_then(|it| it.counters.get("sentBytes").copied());
    Some(Sighting { process: Process::of(metrics.as_ref()), raft_index, sent_bytes })
}

/// After a linearizable call, a voter has all that its cluster had committed before. One that
/// still lacks `committed` has another log than the member that reported it.
async fn follow_log(access: &Access, member: &mut Member, committed: u64) {
    let (Some(server), Some(own)) = (&member.server, &mut member.status) else { return };
    if own.raft_index >= committed || member.learner || !matches!(own.progress, Progress::CaughtUp)
    {
        return;
    }
    let index = async {
        let earlier = status(access, server, member.id).await.ok()?;
        let (progress, _) = prove(access, server, member.id, &earlier).await.ok()?;
        let later = status(access, server, member.id).await.ok()?;
        let index = later.raft_index.max(later.raft_applied_index);
        matches!(progress, Progress::CaughtUp).then_some(index)
    };
    own.stays_at = index.await.filter(|index| *index < committed);
}

fn is_loopback(url: &str) -> bool {
    let uri = url.parse::<http::Uri>().ok();
    let host = uri.as_ref().and_then(http::Uri::host).unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Dials the peer URLs of a member that has no peers, and does not report its settings.
async fn is_at_peer_url(access: &Access, member: &Member, cluster: Id) -> bool {
    let (Ok(peers), Some(_)) = (&access.peers, &member.status) else { return false };
    if member.configured_peer_urls().is_some() {
        return false;
    }
    // A restore stores `localhost` by default. That answers on the member's own host, but would not
    // for a member that joins from elsewhere.
    let is_local_only = member.client_urls.iter().all(|url| is_loopback(url));
    let urls = member.peer_urls.iter().filter(|url| url.starts_with("http"));
    let urls = urls.filter(|url| is_local_only || !is_loopback(url));
    let dials = urls.filter_map(|url| url.parse().ok()).map(|url| async move {
        timeout(PEER_PATIENCE, peers.connections.cluster_at_peer_url(url)).await
    });
    join_all(dials).await.contains(&Ok(Some(cluster)))
}
