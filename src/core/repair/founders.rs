//! Decides whether a member whose log shows no vote and no leader yet is really new, and may vote.
//! `src/server/bootstrap/prior_run.rs` asks the peers, and explains the check.

use std::collections::{BTreeMap, BTreeSet};

use super::lineage::RestoreId;
use super::trust::{Situation, has_run, may_stop_or_overwrite};
use crate::cluster::membership::MemberRecord;
use crate::types::{ClusterId, MemberId};

/// A member of a founded or restored cluster that is in quarantine.
#[derive(Clone, Debug)]
pub struct Newcomer {
    pub cluster_id: ClusterId,
    pub own: MemberId,
    /// The members according to the raft log, or according to a peer that has seen a leader.
    pub members: Vec<MemberRecord>,
    pub is_restored: bool,
    /// The revision of its store; `None` until the engine is open.
    pub revision: Option<i64>,
    /// The identity of its restore; `None` until the engine is open.
    pub restore: Option<RestoreId>,
    /// The listed peers whose last answer was for another cluster. A peer that falls silent stays
    /// here, because it may only be restarting.
    pub foreign: BTreeMap<MemberId, ClusterId>,
}

/// The cluster as a peer describes it.
#[derive(Clone, Debug)]
pub struct Description {
    pub cluster_id: ClusterId,
    pub members: Vec<MemberRecord>,
    /// The revision at which the peer founded the cluster, if it reports one.
    pub founding_revision: Option<i64>,
    pub restore: Option<RestoreId>,
}

/// What a peer's description holds against a [`Newcomer`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Objection {
    /// This peer knows of an earlier run of the member.
    HasRun(MemberId),
    /// The two start from different revisions.
    OtherBackup { ours: i64, peer: MemberId, theirs: i64 },
    /// This peer was restored, and the member was not.
    NotRestored(MemberId),
}

/// Why a peer does not count for the quorum of a [`Newcomer`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ignored {
    /// The peer objects, but may not stop the member.
    Objection(Objection),
    /// This peer descends from another restore.
    OtherRestore(MemberId),
    /// This peer answers for another cluster, beside which no second one is founded.
    OtherCluster(MemberId, ClusterId),
}

/// The result of a round of queries that has not stopped the member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Tally {
    /// Whether the member and the peers that agree with it form a quorum.
    pub is_quorum: bool,
    pub ignored: Option<Ignored>,
}

impl Newcomer {
    /// Judges a round of `answers`. `dials` has the founding revisions of the peers that have
    /// dialled this member as a new one. `share_url` tells whether two records have a common peer
    /// URL.
    ///
    /// # Errors
    /// The objection of a peer that may stop this member.
    pub fn judge(
        &mut self,
        answers: impl IntoIterator<Item = (MemberId, Description)>,
        dials: &BTreeMap<MemberId, i64>,
        share_url: impl Fn(&MemberRecord, &MemberRecord) -> bool,
    ) -> Result<Tally, Objection> {
        let (mut heard, mut ignored) = (BTreeSet::from([self.own]), None);
        let agrees = |(_, revision): &(&MemberId, &i64)| self.revision == Some(**revision);
        heard.extend(dials.iter().filter(agrees).map(|(peer, _)| *peer));
        for (peer, cluster) in answers {
            if cluster.cluster_id != self.cluster_id {
                self.foreign.insert(peer, cluster.cluster_id);
                continue;
            }
            self.foreign.remove(&peer);
            let listed = Situation::Running { is_listed: true };
            let is_trusted = may_stop_or_overwrite(self.restore, cluster.restore, listed);
            match self.agrees(peer, &cluster, &share_url) {
                Ok(true) if is_trusted || cluster.restore.is_none() => {
                    heard.insert(peer);
                    // The membership may have changed while this member was still absent.
                    if has_run(&cluster.members, peer) {
                        self.members = cluster.members;
                    }
                }
                Ok(true) => ignored = Some(Ignored::OtherRestore(peer)),
                Ok(false) => {}
                Err(objection) if is_trusted => return Err(objection),
                Err(objection) => ignored = Some(Ignored::Objection(objection)),
            }
        }
        // The members of a restore replace a cluster on purpose, and a late founder founds nothing.
        let is_founded = self.members.iter().any(|it| has_run(&self.members, MemberId(it.id)));
        if let Some((peer, cluster)) = self.foreign.first_key_value()
            && !self.is_restored
            && !is_founded
        {
            return Ok(Tally {
                is_quorum: false,
                ignored: Some(Ignored::OtherCluster(*peer, *cluster)),
            });
        }
        let voters = self.members.iter().filter(|member| !member.is_learner);
        let agreeing = voters.clone().filter(|voter| heard.contains(&MemberId(voter.id)));
        Ok(Tally { is_quorum: agreeing.count() > voters.count() / 2, ignored })
    }

    /// Returns whether `peer`, which describes `cluster`, starts from the same state as this
    /// member. Fails if they differ and this member has the wrong state.
    fn agrees(
        &self,
        peer: MemberId,
        cluster: &Description,
        share_url: impl Fn(&MemberRecord, &MemberRecord) -> bool,
    ) -> Result<bool, Objection> {
        let has_run = |id| has_run(&cluster.members, id);
        let own = self.members.iter().find(|member| member.id == self.own.0);
        // After a replacement, the member at this URL has another ID than a founder computes.
        let at_own_url = own.and_then(|own| cluster.members.iter().find(|it| share_url(own, it)));
        if has_run(self.own) || at_own_url.is_some_and(|it| has_run(MemberId(it.id))) {
            return Err(Objection::HasRun(peer));
        }
        match (self.revision, cluster.founding_revision) {
            // If neither member has run yet, the one with the lower revision is wrong.
            (Some(ours), Some(theirs)) if ours > theirs && !has_run(peer) => Ok(false),
            (Some(ours), Some(theirs)) if ours != theirs => {
                Err(Objection::OtherBackup { ours, peer, theirs })
            }
            (Some(_), _) if !self.is_restored && cluster.restore.is_some() => {
                Err(Objection::NotRestored(peer))
            }
            _ => Ok(true),
        }
    }
}
