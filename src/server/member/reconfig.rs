//! Membership changes and leadership transfers.

use std::net::Ipv6Addr;
use std::sync::Arc;

use quorate_config::Url;
use quorate_config::duration::GoDuration;
use quorate_core::apply::ApplyError;
use quorate_core::auth::AuthError;
use quorate_core::cluster::cluster_version::is_older;
use quorate_core::cluster::membership::{
    ChangeContext, MemberRecord, Membership, MembershipError, member_id,
};
use quorate_core::cluster::reconfig::{self, ReconfigError};
use quorate_core::cluster::storage_version::FIRST_NAMED;
use quorate_core::etcd_changes::Rule;
use quorate_core::raft::Role;
use quorate_core::types::MemberId;
use quorate_proto::raftpb::{self, ConfChangeType as Type};
use tokio::sync::oneshot;
use tonic::Status;

use super::{Member, NoAnswer, RETRY};
use crate::actors::raft::{ChangeConf, ConfChangeCheck, TransferLeader};
use crate::actors::request::RequestError;
use crate::state::shared::Shared;
use crate::status;

/// Why a membership change failed.
#[derive(thiserror::Error, Debug)]
pub enum ChangeError {
    #[error(transparent)]
    Request(RequestError),
    #[error(transparent)]
    Reconfig(#[from] ReconfigError),
    #[error("member is not in the cluster")]
    NotFound,
    #[error("member is not a learner")]
    NotLearner,
    #[error("learner is not in sync with the leader")]
    NotReady,
    /// This member is not the leader, and only the leader knows a learner's progress.
    #[error("this member does not lead")]
    NotLeader,
    /// No leader was found within the request timeout.
    #[error("no leader is known")]
    NoLeader,
    #[error(
        "etcd before 3.5.31 and 3.6.12 would list the learner as a voter: remove it, and add it with the new URLs"
    )]
    LearnerBesideEtcd,
    #[error("etcd before 3.5.13 stops at the peer URL {0}: give a unix socket as unix://NAME:PORT")]
    SocketBesideEtcd(String),
}

impl ChangeError {
    /// Returns etcd's text for the error, used as a metric label and in responses to peers.
    pub fn text(&self) -> String {
        let status = match self {
            ChangeError::NotFound => return NOT_FOUND.into(),
            ChangeError::NotLearner => return NOT_LEARNER.into(),
            ChangeError::Request(RequestError::NotApplied) => status::timeout_wait_applied_index(),
            ChangeError::Request(RequestError::Stopped) => status::stopped(),
            ChangeError::Request(error) => return error.to_string(),
            ChangeError::LearnerBesideEtcd | ChangeError::SocketBesideEtcd(_) => {
                return self.to_string();
            }
            ChangeError::Reconfig(error) => status::of(*error),
            ChangeError::NotReady => status::learner_not_ready(),
            ChangeError::NotLeader => status::not_leader(),
            ChangeError::NoLeader => status::no_leader(),
        };
        status.message().into()
    }
}

const NOT_FOUND: &str = "membership: ID not found";
/// The leader's response to a follower that asks it to promote a voter.
pub const NOT_LEARNER: &str = "membership: can only promote a learner member";

impl From<RequestError> for ChangeError {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Apply(ApplyError::Membership(
                MembershipError::NotFound(_) | MembershipError::Removed(_),
            )) => ChangeError::NotFound,
            RequestError::Apply(ApplyError::Membership(MembershipError::NotLearner(_))) => {
                ChangeError::NotLearner
            }
            RequestError::Reconfig(error) => ChangeError::Reconfig(error),
            error => ChangeError::Request(error),
        }
    }
}

impl From<NoAnswer> for ChangeError {
    fn from(error: NoAnswer) -> Self {
        match error {
            NoAnswer::NoLeader => ChangeError::NoLeader,
            NoAnswer::TimedOut => ChangeError::Request(RequestError::TimedOut),
        }
    }
}

impl From<ChangeError> for Status {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::Request(error) => error.into(),
            ChangeError::Reconfig(error) => status::of(error),
            ChangeError::LearnerBesideEtcd | ChangeError::SocketBesideEtcd(_) => {
                Status::failed_precondition(error.to_string())
            }
            ChangeError::NotFound => status::member_not_found(),
            ChangeError::NotLearner => status::member_not_learner(),
            ChangeError::NotReady => status::learner_not_ready(),
            ChangeError::NotLeader => status::not_leader(),
            ChangeError::NoLeader => status::no_leader(),
        }
    }
}

/// Validates and sorts a member's peer URLs. An empty list is an error.
pub fn peer_urls(urls: &[String]) -> Result<Vec<String>, Status> {
    let urls: Result<Vec<Url>, _> = urls.iter().map(|url| Url::parse(url)).collect();
    let mut urls = urls.map_err(|_| status::member_bad_urls())?;
    if urls.is_empty() || !urls.iter().all(is_dialable) {
        return Err(status::member_bad_urls());
    }
    urls.sort();
    Ok(urls.iter().map(|url| url.as_str().to_string()).collect())
}

/// Whether a peer can connect to `url`. An etcd stops at a stored URL that it cannot parse, so this
/// admits fewer characters than any release does.
pub fn is_dialable(url: &Url) -> bool {
    let is_plain = |text: &str| {
        text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._~:/@?#&=+".contains(&b))
    };
    if url.scheme().is_unix() {
        return is_plain(url.as_str())
            && url.socket_path().is_some_and(|it| it.file_name().is_some());
    }
    let (name, rest) = (url.host_name(), url.as_str().replacen(url.host(), "", 1));
    let is_host = if url.host().starts_with('[') {
        let (address, zone) = name.split_once("%25").unwrap_or((name, "0"));
        address.parse::<Ipv6Addr>().is_ok() && !zone.is_empty() && is_plain(zone)
    } else {
        !name.is_empty() && is_plain(name)
    };
    is_host && url.port() != 0 && is_plain(&rest)
}

fn change(kind: Type, id: MemberId, context: Option<&ChangeContext>) -> raftpb::ConfChange {
    let json = |context| serde_json::to_vec(context).expect("a member is always JSON");
    raftpb::ConfChange {
        id: 0,
        r#type: kind as i32,
        node_id: id.0,
        context: context.map(json).unwrap_or_default().into(),
    }
}

impl Member {
    /// Builds the check for `--strict-reconfig-check`, which rejects a change that would break the
    /// quorum. The check reloads the membership each time it runs.
    fn allowed(
        &self,
        strict: impl Fn(&Membership, &Shared) -> Result<(), ReconfigError> + Send + 'static,
    ) -> ConfChangeCheck {
        let (shared, is_checked) = (self.shared.clone(), self.limits.strict_reconfig);
        Box::new(move || {
            if !is_checked {
                return Ok(());
            }
            strict(&shared.published.load().members, &shared).inspect_err(|error| {
                tracing::warn!(
                    "local-member-id" = %shared.member_id,
                    %error,
                    "rejecting a membership change"
                );
            })
        })
    }

    /// Adds a member, and returns its record. `peer_urls` must be sorted.
    pub async fn add_member(
        &self,
        peer_urls: Vec<String>,
        is_learner: bool,
    ) -> Result<MemberRecord, ChangeError> {
        self.check_sockets(&peer_urls)?;
        if !is_learner {
            self.wait_for_cluster_version().await?;
        }
        let unix_s = self.shared.unix_s();
        let id = member_id(&peer_urls, "", Some(unix_s));
        let allowed = self.allowed(move |now, shared| {
            reconfig::may_add(now, is_learner, |id| shared.contact_with_disk(id))
        });
        let member = MemberRecord { id: id.0, peer_urls, is_learner, ..MemberRecord::default() };
        let kind = if is_learner { Type::AddLearnerNode } else { Type::AddNode };
        let context = ChangeContext { member, is_promote: false };
        self.change_conf(change(kind, id, Some(&context)), allowed).await?;
        Ok(context.member)
    }

    /// Refuses the unix sockets that an etcd of this cluster's version may not parse.
    fn check_sockets(&self, peer_urls: &[String]) -> Result<(), ChangeError> {
        let is_old = is_older(self.published().members.cluster_version, FIRST_NAMED);
        let is_path = |url: &Url| {
            url.scheme().is_unix()
                && !(url.host().contains(':') && url.as_str().ends_with(url.host()))
        };
        match peer_urls.iter().find(|url| is_old && Url::parse(url).is_ok_and(|url| is_path(&url)))
        {
            Some(url) => Err(ChangeError::SocketBesideEtcd(url.clone())),
            None => Ok(()),
        }
    }

    /// Waits until the cluster version is set, if this member is the only voter. Once a second
    /// voter is added, setting the version needs the new member for a quorum, but no member joins a
    /// cluster that has no version.
    async fn wait_for_cluster_version(&self) -> Result<(), RequestError> {
        let deadline = self.deadline();
        loop {
            let members = self.published().members.clone();
            if members.cluster_version.is_some() || members.voters().len() > 1 {
                return Ok(());
            }
            if tokio::time::Instant::now() >= deadline {
                return Err(RequestError::TimedOut);
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    pub async fn remove_member(&self, id: MemberId) -> Result<(), ChangeError> {
        let allowed = self.allowed(move |now, shared| {
            reconfig::may_remove(now, id, |id| shared.contact_with_disk(id))
        });
        // Even without the strict check: raft cannot go on without a voter.
        let shared = self.shared.clone();
        let allowed: ConfChangeCheck =
            Box::new(move || match shared.published.load().members.voters() == [id] {
                true => Err(ReconfigError::NotEnoughStarted),
                false => allowed(),
            });
        Ok(self.change_conf(change(Type::RemoveNode, id, None), allowed).await?)
    }

    /// Replaces the peer URLs of member `id`.
    pub async fn update_member(
        self: &Arc<Self>,
        id: MemberId,
        peer_urls: Vec<String>,
    ) -> Result<(), ChangeError> {
        self.check_sockets(&peer_urls)?;
        if self.needs_etcd_compat() {
            self.read_index().await?;
            let now = self.published();
            if now.members.get(id).is_some_and(|member| member.is_learner)
                && now.etcds.releases(&now.members).any(|(_, it)| !Rule::LearnersStay.is_in(it))
            {
                return Err(ChangeError::LearnerBesideEtcd);
            }
        }
        let member = MemberRecord { id: id.0, peer_urls, ..MemberRecord::default() };
        let context = ChangeContext { member, is_promote: false };
        let allowed: ConfChangeCheck = Box::new(|| Ok(()));
        Ok(self.change_conf(change(Type::UpdateNode, id, Some(&context)), allowed).await?)
    }

    /// Promotes learner `id`, and returns the new member list. A follower forwards the request with
    /// the client's auth `token`, so this never fails with `NotLeader`.
    pub async fn promote_member(
        self: &Arc<Self>,
        id: MemberId,
        token: Option<&str>,
    ) -> Result<Vec<MemberRecord>, ChangeError> {
        loop {
            match self.promote_here(id).await {
                Ok(()) => {
                    self.metrics.learner_promote_successes.increment(1);
                    return Ok(self.now().members.members().cloned().collect());
                }
                Err(ChangeError::NotLeader) => {
                    // A certificate cannot be passed on to the leader, so this member proposes.
                    if token.is_none() && self.published().auth.enabled() {
                        self.check_quorum_after_promotion()?;
                        let answer = self.leader.has_caught_up(id, self.deadline()).await?;
                        let Some(has_caught_up) = answer else { continue };
                        if has_caught_up? {
                            self.propose_promotion(id).await?;
                            self.metrics.learner_promote_successes.increment(1);
                            return Ok(self.now().members.members().cloned().collect());
                        }
                    }
                    if let Some(answer) = self.leader.promote(id, token, self.deadline()).await? {
                        return answer;
                    }
                }
                Err(error) => {
                    self.metrics.learner_promote_failures.with(&[&error.text()]).increment(1);
                    return Err(error);
                }
            }
        }
    }

    async fn promote_here(&self, id: MemberId) -> Result<(), ChangeError> {
        self.check_caught_up(id).await?;
        self.propose_promotion(id).await
    }

    /// Checks that this member is the leader and would promote `id` now, without promoting it.
    pub async fn check_promotion(&self, id: MemberId) -> Result<(), ChangeError> {
        self.check_caught_up(id).await?;
        Ok(self.check_quorum_after_promotion()?)
    }

    /// Proposes this learner's own promotion. The caller must have checked that the learner has
    /// caught up.
    pub async fn propose_own_promotion(&self) -> Result<(), ChangeError> {
        self.check_quorum_after_promotion()?;
        self.propose_promotion(self.id()).await?;
        self.metrics.learner_promote_successes.increment(1);
        Ok(())
    }

    /// Runs the strict reconfiguration check for a promotion without logging a warning, for callers
    /// that poll.
    fn check_quorum_after_promotion(&self) -> Result<(), ReconfigError> {
        if !self.limits.strict_reconfig {
            return Ok(());
        }
        reconfig::may_promote(&self.published().members)
    }

    async fn check_caught_up(&self, id: MemberId) -> Result<(), ChangeError> {
        self.wait_applied().await?;
        let status = self.raft_status().await?;
        if status.role != Role::Leader {
            return Err(ChangeError::NotLeader);
        }
        let matched =
            |id| status.progress.iter().find(|peer| peer.id == id).map(|peer| peer.matched);
        let learner = matched(id).ok_or(ChangeError::NotFound)?;
        let leader = matched(status.id).ok_or(ChangeError::NotLeader)?;
        if !reconfig::is_ready(learner, leader) {
            return Err(ChangeError::NotReady);
        }
        Ok(())
    }

    async fn propose_promotion(&self, id: MemberId) -> Result<(), ChangeError> {
        let allowed = self.allowed(|now, _| reconfig::may_promote(now));
        let member = MemberRecord { id: id.0, ..MemberRecord::default() };
        let context = ChangeContext { member, is_promote: true };
        Ok(self.change_conf(change(Type::AddNode, id, Some(&context)), allowed).await?)
    }

    /// Proposes a conf change, and waits until the state machine and the raft node have applied it.
    /// It has no timeout of its own.
    pub(super) async fn change_conf(
        &self,
        mut change: raftpb::ConfChange,
        allowed: ConfChangeCheck,
    ) -> Result<(), RequestError> {
        allowed()?;
        self.check_serving()?;
        // The change would wait for a leader, which may have enabled authentication meanwhile.
        if self.leader().is_none() && !self.published().auth.enabled() {
            self.ask_read_index().await?;
            if self.published().auth.enabled() {
                return Err(RequestError::Apply(AuthError::UserEmpty.into()));
            }
        }
        super::refusal::mark_executed();
        change.id = self.shared.next_id();
        let (kind, node) = (change.r#type(), MemberId(change.node_id));
        let (reply, answer) = oneshot::channel();
        let sent = self.actors.raft.send(ChangeConf { change, allowed, reply }).await;
        sent.map_err(|_| RequestError::Stopped)?;
        let answer = answer.await;
        answer.map_err(|_| RequestError::Stopped)??;
        tracing::info!(
            "local-member-id" = %self.shared.member_id,
            "raft-conf-change" = kind.as_str_name(),
            "raft-conf-change-node-id" = %node,
            "applied a configuration change through raft"
        );
        Ok(())
    }

    /// Transfers the leadership to voter `to`, and waits until `to` is the leader. The wait has no
    /// timeout.
    pub async fn transfer_leader(&self, to: MemberId) -> Result<(), RequestError> {
        let started = tokio::time::Instant::now();
        let local = self.shared.member_id;
        tracing::info!(
            "local-member-id" = %local,
            "current-leader-member-id" = %self.shared.leader().unwrap_or_default(),
            "transferee-member-id" = %to,
            "leadership transfer starting"
        );
        self.actors.raft.send(TransferLeader(to)).await.map_err(|_| RequestError::Stopped)?;
        self.shared.leader_that(|leader| leader == to).await;
        tracing::info!(
            "local-member-id" = %local,
            "old-leader-member-id" = %local,
            "new-leader-member-id" = %to,
            took = %GoDuration::from(started.elapsed()),
            "leadership transfer finished"
        );
        Ok(())
    }

    /// If this member is the leader, transfers the leadership to any other voter, as before a
    /// shutdown.
    pub async fn hand_over(&self) {
        let (shared, local) = (&self.shared, self.shared.member_id);
        if !self.is_leading() {
            return tracing::info!(
                "local-member-id" = %local,
                "skipped leadership transfer; local server is not leader"
            );
        }
        let members = self.now().members.clone();
        if members.conf_state().voters == [local.0] {
            return tracing::info!(
                "local-member-id" = %local,
                "skipped leadership transfer for single voting member cluster"
            );
        }
        let deadline = tokio::time::Instant::now() + self.limits.request_timeout;
        let status = tokio::time::timeout_at(deadline, self.raft_status()).await;
        let successors = status.into_iter().flatten().flat_map(|status| status.successors);
        // Raft aborts a transfer after an election timeout, so try the next voter after that time.
        for to in successors.filter(|id| shared.reachable.since(*id).is_some()) {
            let until = deadline.min(tokio::time::Instant::now() + self.limits.election);
            tokio::select! {
                moved = self.transfer_leader(to) => match moved {
                    Ok(()) => return,
                    Err(_) => break,
                },
                // A third member was elected meanwhile.
                _ = shared.leader_that(|leader| leader != local && leader != to) => return,
                () = tokio::time::sleep_until(until) => {}
            }
        }
        tracing::warn!("local-member-id" = %local, "leadership transfer failed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_urls_are_those_that_any_member_can_dial() {
        let is_taken = |url: &str| peer_urls(&[url.to_owned()]).is_ok();
        for url in [
            "http://a_b-1.example.:2380",
            "https://[::1]:1",
            "http://[fe80::1%25eth0]:1",
            "unix://m1:2380",
            "unixs:///run/m1.sock",
            " http://u:p@10.0.0.1:2380",
        ] {
            assert!(is_taken(url), "{url}");
        }
        for url in [
            "",
            "127.0.0.1:2380",
            "http://m1",
            "http://:2380",
            "http://m1:0",
            "http://m1:",
            "http://m1:70000",
            "http://m%zz:1",
            "http://{m1}:1",
            "http://[m1]:1",
            "http://u^@m1:1",
            "http://m1:1#%",
            "unix://",
            "http://a:1,http://b:1",
        ] {
            assert!(!is_taken(url), "{url}");
        }
        assert!(peer_urls(&[]).is_err());
    }
}
