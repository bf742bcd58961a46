//! Checks with the peers whether a member whose own log looks new has in fact run before.
//!
//! The IDs of founding members are derived from their names, URLs and the cluster token. So a
//! member that was wiped, or restored alone from a backup, gets its old ID back, but not the votes
//! and entries that it has acknowledged. Its peers can detect this, because a member publishes its
//! client URLs before it serves, and a restore clears them. This works with etcd peers too.
//!
//! All founders have the same initial log, whether they start empty or from any backup. So they
//! also compare their revisions and restore IDs. Only a peer from the same restore can stop a
//! restored member. Any other peer that disagrees is merely not counted towards the quorum.
//!
//! A founder also waits while a listed peer answers for another cluster. Otherwise the new members
//! of a list that has grown would found a second cluster beside the old ones.
//!
//! A cluster may have grown from a single founder, as with kubeadm. That founder knows no peers to
//! query, but its peers dial it.
//!
//! Until a quorum confirms that a founder is new, it is in quarantine: its raft node drops all
//! messages and does not campaign. Its WAL therefore stays in term 1, and a restart repeats the
//! check without any extra state on disk. At its first start, a single founder waits 0.3 s for a
//! dial from a member that it has forgotten. `lone_founder.rs` handles later dials, and dials with
//! different IDs.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_config::{Url, url};
use quorate_core::cluster::membership::{ChangeContext, MemberRecord};
use quorate_core::raft::confchange;
use quorate_core::repair::founders::{Description, Ignored, Newcomer, Objection};
use quorate_core::repair::lineage::RestoreId;
use quorate_core::repair::trust::{self, Distrust};
use quorate_core::types::{ClusterId, MemberId};
use quorate_proto::raftpb;
use quorate_storage::initial_log::{FOUNDING_TERM, is_of_restore};
use quorate_storage::wal::RecoveredWal;
use quorate_telemetry::logging::rate_limit::Seldom;
use quorate_telemetry::systemd;

use super::BootstrapError;
use crate::peer::client::Dialer;
use crate::peer::cluster_info::{self, RemoteCluster};
use crate::peer::context::{FounderDials, PeerContext};

/// The timeout for querying a peer at startup. The query usually fails, because founders start at
/// the same time.
const START_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay between two rounds of queries.
const RETRY: Duration = Duration::from_millis(50);
/// Members of Quorate and of etcd dial a missing peer this often.
const REDIAL: Duration = Duration::from_millis(100);
const LOG_EVERY: Duration = Duration::from_secs(10);

/// Whether `running` shows that `own` has published its client URLs, so it has run before.
pub fn has_run(running: &RemoteCluster, own: MemberId) -> bool {
    trust::has_run(&running.members, own)
}

/// The member that is registered at one of `own_urls`.
pub fn find_own<'a>(members: &'a [MemberRecord], own_urls: &[Url]) -> Option<&'a MemberRecord> {
    members
        .iter()
        .find(|member| cluster_info::peer_urls(member).iter().any(|url| own_urls.contains(url)))
}

/// Returns the ID of the member at `own_urls`, if it has run. After a member replacement, this
/// differs from the ID that a founder computes.
pub(super) fn has_run_at(running: &RemoteCluster, own_urls: &[Url]) -> Option<MemberId> {
    let id = MemberId(find_own(&running.members, own_urls)?.id);
    has_run(running, id).then_some(id)
}

/// Queries the peers at `urls` in parallel, before a member without a log creates one. Fails if
/// `earlier_run` finds a previous run in a response. Otherwise returns the responses.
pub(super) async fn check(
    dialer: &Dialer,
    urls: &[Url],
    earlier_run: impl Fn(&RemoteCluster) -> Option<MemberId>,
) -> Result<Vec<RemoteCluster>, BootstrapError> {
    let dialer = dialer.within(START_TIMEOUT);
    let answers =
        join_all(urls.chunks(1).map(|url| cluster_info::cluster(&dialer, url, false))).await;
    let answers: Vec<_> = answers.into_iter().flatten().collect();
    match answers.iter().find_map(earlier_run) {
        Some(id) => Err(BootstrapError::AlreadyBootstrapped(id)),
        None => Ok(answers),
    }
}

/// A member of a founded or restored cluster whose log shows no vote and no leader yet.
#[derive(Clone, Debug)]
pub struct InitialMember {
    newcomer: Newcomer,
    dials: FounderDials,
    /// Why a peer was not counted towards the quorum in the last round.
    obstacle: Option<Ignored>,
}

impl InitialMember {
    /// Returns the founder that `log` belongs to, or `None` for any other member. `log` must have
    /// been read from its beginning.
    pub fn of(log: &RecoveredWal) -> Option<Self> {
        let added = |entry: &raftpb::Entry| {
            let change = confchange::decode(&entry.data).ok()?;
            Some(serde_json::from_slice::<ChangeContext>(&change.context).ok()?.member)
        };
        if log.hard_state.term != FOUNDING_TERM || log.entries.is_empty() {
            return None;
        }
        let newcomer = Newcomer {
            cluster_id: ClusterId(log.metadata.cluster_id()),
            own: MemberId(log.metadata.node_id()),
            members: log.entries.iter().map(added).collect::<Option<_>>()?,
            is_restored: is_of_restore(&log.hard_state),
            restore: None,
            revision: None,
            foreign: BTreeMap::new(),
        };
        Some(InitialMember { newcomer, obstacle: None, dials: FounderDials::default() })
    }

    /// Sets the revision of the founder's store.
    #[must_use]
    pub fn with_revision(mut self, revision: i64) -> Self {
        self.newcomer.revision = Some(revision);
        self
    }

    #[must_use]
    pub fn with_restore(mut self, restore: Option<RestoreId>) -> Self {
        self.newcomer.restore = restore;
        self
    }

    /// Counts `dials` like responses, because raft also works for a member that can only be
    /// dialled.
    #[must_use]
    pub fn with_dials(self, dials: FounderDials) -> Self {
        InitialMember { dials, ..self }
    }

    /// Queries the peers once. They need not respond.
    pub async fn check(&mut self, dialer: &Dialer) -> Result<(), BootstrapError> {
        // A restored member cannot evaluate responses before it knows its restore ID.
        if self.newcomer.is_restored {
            return Ok(());
        }
        self.ask(&dialer.within(START_TIMEOUT)).await.map(drop)
    }

    /// Polls the peers until this member and those that respond form a quorum. No leader can be
    /// elected with fewer, so the wait costs no availability.
    pub async fn wait_for_quorum(mut self, dialer: &Dialer) -> Result<(), BootstrapError> {
        let (log, warning) = (Seldom::every(LOG_EVERY), Seldom::every(LOG_EVERY));
        while !self.ask(dialer).await? {
            self.report_obstacle(&warning);
            if log.is_due() {
                let urls: Vec<Url> = self.peers().flat_map(cluster_info::peer_urls).collect();
                tracing::info!(
                    "peer-urls" = url::join(&urls),
                    "waiting for a quorum of the initial cluster before the first vote"
                );
            }
            tokio::time::sleep(RETRY).await;
        }
        Ok(())
    }

    fn report_obstacle(&self, warning: &Seldom) {
        let reason = match self.obstacle {
            Some(Ignored::OtherCluster(peer, cluster)) => {
                return self.report_other_cluster(peer, cluster, warning);
            }
            Some(Ignored::Objection(objection)) => Some(self.error(objection).to_string()),
            Some(Ignored::OtherRestore(peer)) => {
                Some(format!("member {peer}: {}", Distrust::OtherRestore))
            }
            None => None,
        };
        systemd::show_status(
            "waiting for a quorum of the initial cluster: start the other members",
        );
        if let Some(reason) = reason.filter(|_| warning.is_due()) {
            tracing::warn!(reason, "a peer does not count for the quorum of this restored member");
        }
    }

    fn report_other_cluster(&self, peer: MemberId, cluster: ClusterId, warning: &Seldom) {
        let listed = self.peers().filter(|member| member.id == peer.0);
        let urls = url::join(&listed.flat_map(cluster_info::peer_urls).collect::<Vec<_>>());
        systemd::show_status(&format!("waiting, because {urls} answers for another cluster"));
        if warning.is_due() {
            tracing::warn!(
                "remote-peer-urls" = urls,
                "remote-peer-cluster-id" = %cluster,
                "local-member-cluster-id" = %self.newcomer.cluster_id,
                hint = "to join that cluster, run `etcdctl member add` there, empty this member's \
                        data directory, and start it with --initial-cluster-state=existing. To \
                        found a new one, give all members the same --initial-cluster and token, \
                        and empty the directory of that peer. If that peer is gone, restart this \
                        member",
                "waiting to found a cluster, because a listed peer answers for another one"
            );
        }
    }

    /// Whether the raft log names no other member.
    pub fn is_alone(&self) -> bool {
        self.peers().next().is_none()
    }

    /// Waits for dials from members that a single founder has forgotten, and fails if one arrives.
    /// The wait is three dial attempts, or three heartbeats on a slow network.
    pub async fn wait_for_dials(
        self,
        net: &PeerContext,
        heartbeat: Duration,
    ) -> Result<(), BootstrapError> {
        // After a restore, the operator has left the other members out on purpose.
        if self.newcomer.is_restored {
            return Ok(());
        }
        tokio::time::sleep(3 * heartbeat.max(REDIAL)).await;
        net.unknown_peer.get().map_or(Ok(()), |peer| Err(self.known_to(*peer)))
    }

    /// Returns the error for the case that `peer` knows of an earlier run of this member.
    fn known_to(&self, peer: MemberId) -> BootstrapError {
        match self.newcomer.is_restored {
            true => BootstrapError::RestoredAlone { own: self.newcomer.own, peer },
            false => BootstrapError::AlreadyBootstrapped(self.newcomer.own),
        }
    }

    fn peers(&self) -> impl Iterator<Item = &MemberRecord> {
        self.newcomer.members.iter().filter(|member| member.id != self.newcomer.own.0)
    }

    /// Queries all peers in parallel. Returns whether a quorum confirms this member.
    async fn ask(&mut self, dialer: &Dialer) -> Result<bool, BootstrapError> {
        let ask = async |peer: &MemberRecord| {
            Some((
                peer.id,
                cluster_info::cluster(dialer, &cluster_info::peer_urls(peer), false).await.ok()?,
            ))
        };
        let answers = join_all(self.peers().map(ask)).await;
        self.judge(answers.into_iter().flatten())
    }

    /// Returns whether this member and the peers that have responded form a quorum.
    fn judge(
        &mut self,
        answers: impl IntoIterator<Item = (u64, RemoteCluster)>,
    ) -> Result<bool, BootstrapError> {
        let describe = |(peer, cluster): (u64, RemoteCluster)| {
            let restore = cluster.restore();
            let RemoteCluster { id: cluster_id, members, founding_revision, .. } = cluster;
            (MemberId(peer), Description { cluster_id, members, founding_revision, restore })
        };
        let share_url = |own: &MemberRecord, other: &MemberRecord| {
            find_own(std::slice::from_ref(other), &cluster_info::peer_urls(own)).is_some()
        };
        let answers = answers.into_iter().map(describe);
        let tally = self.newcomer.judge(answers, &self.dials.lock(), share_url);
        let tally = tally.map_err(|objection| self.error(objection))?;
        self.obstacle = tally.ignored;
        Ok(tally.is_quorum)
    }

    fn error(&self, objection: Objection) -> BootstrapError {
        match objection {
            Objection::HasRun(peer) => self.known_to(peer),
            Objection::OtherBackup { ours, peer, theirs } => {
                BootstrapError::OtherBackup { ours, peer, theirs }
            }
            Objection::NotRestored(peer) => BootstrapError::NotRestored(peer),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::repair::lineage::Lineage;

    use super::*;

    fn cluster(members: &[u64], have_run: &[u64]) -> RemoteCluster {
        let member = |id: &u64| MemberRecord {
            id: *id,
            client_urls: have_run
                .contains(id)
                .then(|| "http://a:1".to_owned())
                .into_iter()
                .collect(),
            ..MemberRecord::default()
        };
        RemoteCluster {
            id: ClusterId(9),
            members: members.iter().map(member).collect(),
            founding_revision: None,
            lineage: None,
        }
    }

    const FIVE: &[u64] = &[1, 2, 3, 4, 5];

    fn initial_member() -> InitialMember {
        let RemoteCluster { id, members, .. } = cluster(FIVE, &[]);
        let newcomer = Newcomer {
            cluster_id: id,
            own: MemberId(1),
            members,
            is_restored: false,
            revision: Some(50),
            restore: None,
            foreign: BTreeMap::new(),
        };
        InitialMember { newcomer, obstacle: None, dials: FounderDials::default() }
    }

    #[test]
    fn a_dial_counts_as_an_answer_if_the_revisions_agree() {
        let mut member = initial_member().with_revision(7);
        member.dials.lock().extend([(MemberId(2), 7), (MemberId(3), 8)]);
        assert!(!member.judge([]).unwrap());
        member.dials.lock().insert(MemberId(4), 7);
        assert!(member.judge([]).unwrap());
    }

    #[test]
    fn only_a_quorum_of_the_own_cluster_lets_a_founder_in() {
        let new = || cluster(FIVE, &[]);
        let foreign = RemoteCluster { id: ClusterId(8), ..cluster(FIVE, FIVE) };
        assert!(!initial_member().judge([]).unwrap());
        assert!(!initial_member().judge([(2, new()), (3, foreign)]).unwrap());
        assert!(initial_member().judge([(2, new()), (3, new())]).unwrap());
    }

    #[test]
    fn a_peer_of_another_cluster_holds_the_founders_back_until_it_answers_for_theirs() {
        let new = |peer| (peer, cluster(FIVE, &[]));
        let foreign = || (4, RemoteCluster { id: ClusterId(8), ..cluster(&[4], &[4]) });
        let mut founder = initial_member();
        assert!(!founder.judge([new(2), new(3), foreign()]).unwrap());
        assert_eq!(founder.obstacle, Some(Ignored::OtherCluster(MemberId(4), ClusterId(8))));
        assert!(!founder.judge([new(2), new(3)]).unwrap());
        assert!(founder.judge([new(2), new(4)]).unwrap());

        let has_served = (2, cluster(FIVE, &[2, 3]));
        assert!(initial_member().judge([has_served, new(3), foreign()]).unwrap());
        let mut restored = initial_member();
        restored.newcomer.is_restored = true;
        assert!(restored.judge([new(2), new(3), foreign()]).unwrap());
    }

    #[test]
    fn a_single_peer_that_knows_the_member_outweighs_a_quorum() {
        let answers = [(2, cluster(FIVE, &[])), (3, cluster(FIVE, &[])), (4, cluster(FIVE, &[1]))];
        let wiped = initial_member().judge(answers);
        assert!(matches!(wiped, Err(BootstrapError::AlreadyBootstrapped(MemberId(1)))));
    }

    fn restored(id: u64, have_run: &[u64]) -> RemoteCluster {
        let lineage = Some(Lineage { restore: Some(RestoreId(id)), rollback: None });
        RemoteCluster { lineage, ..cluster(FIVE, have_run) }
    }

    #[test]
    fn only_a_peer_of_the_same_restore_stops_a_restored_member() {
        let judge = |third| {
            let mut own = initial_member();
            own.newcomer.is_restored = true;
            own.with_restore(Some(RestoreId(7))).judge([(2, restored(7, &[])), (3, third)])
        };
        assert!(judge(restored(7, &[])).unwrap() && judge(cluster(FIVE, &[])).unwrap());
        let newer = RemoteCluster { founding_revision: Some(51), ..cluster(FIVE, &[]) };
        for other in [cluster(FIVE, FIVE), restored(8, FIVE), restored(8, &[]), newer] {
            assert!(!judge(other).unwrap());
        }
        assert!(matches!(judge(restored(7, &[1])), Err(BootstrapError::RestoredAlone { .. })));
    }

    #[test]
    fn an_empty_founder_stops_beside_a_restored_member_that_has_restarted() {
        let judged = initial_member().judge([(2, restored(7, &[2, 3]))]);
        assert!(matches!(judged, Err(BootstrapError::NotRestored(MemberId(2)))));
    }

    #[test]
    fn founders_with_different_backups_make_no_quorum() {
        let judge = |revision, have_run| {
            let peer =
                RemoteCluster { founding_revision: Some(revision), ..cluster(FIVE, have_run) };
            initial_member().judge([(2, peer), (3, cluster(FIVE, &[]))])
        };
        assert!(judge(50, &[]).unwrap());
        assert!(!judge(1, &[]).unwrap());
        for refused in [judge(51, &[]), judge(1, &[2])] {
            assert!(matches!(refused, Err(BootstrapError::OtherBackup { ours: 50, .. })));
        }
    }

    #[test]
    fn a_late_founder_follows_changes_of_the_members() {
        assert!(initial_member().judge([(2, cluster(&[1, 2, 6], &[2, 6]))]).unwrap());
        // A peer that has not applied all founding entries yet.
        assert!(!initial_member().judge([(2, cluster(&[1, 2], &[]))]).unwrap());
    }

    #[test]
    fn only_a_member_with_client_urls_has_run() {
        assert!(!has_run(&cluster(&[7], &[]), MemberId(7)));
        assert!(has_run(&cluster(&[7], &[7]), MemberId(7)));
        assert!(!has_run(&cluster(&[1], &[1]), MemberId(7)));
    }
}
