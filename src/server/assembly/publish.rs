//! Announces a starting member's name and client URLs to the cluster.

use std::sync::Arc;
use std::time::Duration;

use failpoint::failpoint;
use quorate_config::Config;
use quorate_config::duration::GoDuration;
use quorate_core::cluster::cluster_version;
use quorate_core::command::{Command, LoggedCommand};
use quorate_proto::membershippb;
use tokio::time::Instant;

use crate::actors::hash_check::Peers;
use crate::actors::request::RequestError;
use crate::member::Member;

/// The interval at which a joined member checks whether the raft log has reached the entry that
/// added it.
const KNOWN_POLL: Duration = Duration::from_millis(50);
/// The delay before retrying a publish that was refused at once.
const PUBLISH_PAUSE: Duration = Duration::from_millis(100);
/// The retry delay while the tail of the raft log is being replayed. It is short, because the
/// replay usually takes less than 100 ms and clients are waiting.
const APPLIED_POLL: Duration = Duration::from_millis(10);

/// Returns whether a member older than 3.5 will read the entry that this member publishes. A
/// cluster that has agreed on a later version has no such member. In any other cluster, this member
/// first catches up to learn the membership, and then queries each member's version.
async fn log_needs_v2(member: &Arc<Member>, peers: &dyn Peers) -> Result<bool, RequestError> {
    let known = member.published().members.clone();
    let alone = known.members().map(|member| member.id).eq([member.id().0]);
    if alone {
        return Ok(member.is_version_held() && member.needs_etcd_3_4_compat());
    }
    if cluster_version::settled(known.cluster_version) {
        return Ok(false);
    }
    member.read_index().await?;
    let servers = member.server_versions(peers).await;
    Ok(cluster_version::needs_v2(member.published().members.cluster_version, &servers))
}

/// Publishes the member's name and client URLs through the raft log, and returns once the entry is
/// applied. Only then is the member ready. Each attempt is bounded by the request timeout, and
/// retries are unlimited, because a cluster may have no leader for a long time. Returns false if
/// the member is stopping.
pub async fn publish(member: &Arc<Member>, peers: &dyn Peers, config: &Config) -> bool {
    let name = &config.member.name;
    let client_urls: Vec<String> =
        config.cluster.advertise_client_urls.iter().map(|url| url.as_str().to_string()).collect();
    let attributes = format!("{{Name:{name} ClientURLs:[{}]}}", client_urls.join(" "));
    let timeout = GoDuration::from(config.raft.request_timeout());
    let request = Command::ClusterMemberAttrSet(membershippb::ClusterMemberAttrSetRequest {
        member_id: member.id().0,
        member_attributes: Some(membershippb::Attributes { name: name.clone(), client_urls }),
    });
    failpoint!("beforePublishing");
    // A new member first waits for the raft log, because the encoding of its entry depends on the
    // other members.
    let mut tell_at = Instant::now() + config.raft.request_timeout();
    while member.now().members.get(member.id()).is_none() {
        if Instant::now() >= tell_at {
            tell_at = Instant::now() + config.raft.request_timeout();
            tracing::warn!(
                "local-member-id" = %member.id(),
                "local-member-attributes" = attributes,
                "publish-timeout" = %timeout,
                error = "no leader has sent the part of the raft log that adds this member",
                "failed to publish local member to cluster through raft"
            );
        }
        tokio::time::sleep(KNOWN_POLL).await;
    }
    let mut has_logged = false;
    loop {
        let proposed = match log_needs_v2(member, peers).await {
            Err(error) => Err(error),
            Ok(false) => member.propose_own(request.clone()).await,
            Ok(true) => {
                let encode = |c: &LoggedCommand| c.encode_v2().unwrap_or_else(|| c.encode());
                member.propose_own_as(request.clone(), encode).await
            }
        };
        let error = match proposed {
            Ok(_) => break,
            Err(RequestError::Stopped) => {
                tracing::warn!(
                    "local-member-id" = %member.id(),
                    "local-member-attributes" = attributes,
                    "publish-timeout" = %timeout,
                    "stopped publish because server is stopping"
                );
                return false;
            }
            // This is expected after a crash, while the tail of the raft log is being replayed.
            Err(RequestError::TooManyRequests) => {
                if !std::mem::replace(&mut has_logged, true) {
                    tracing::info!("the raft log is applied before the local member is published");
                }
                tokio::time::sleep(APPLIED_POLL).await;
                continue;
            }
            Err(error) => error,
        };
        tracing::warn!(
            "local-member-id" = %member.id(),
            "local-member-attributes" = attributes,
            "publish-timeout" = %timeout,
            %error,
            "failed to publish local member to cluster through raft"
        );
        if !matches!(error, RequestError::TimedOut | RequestError::NoLeader) {
            // The attempt failed immediately, so wait before retrying.
            tokio::time::sleep(PUBLISH_PAUSE).await;
        }
    }
    tracing::info!(
        "local-member-id" = %member.id(),
        "local-member-attributes" = attributes,
        "cluster-id" = %member.cluster_id(),
        "publish-timeout" = %timeout,
        "published local member to cluster through raft"
    );
    true
}
