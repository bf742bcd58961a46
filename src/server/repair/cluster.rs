//! What a damaged member learns about its cluster from its files, its flags and the responses of
//! its peers.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use quorate_config::{Config, Url};
use quorate_core::cluster::membership::MemberRecord;
use quorate_core::repair::Finding;
use quorate_core::repair::accepted::DamagedMember;
use quorate_core::repair::lineage::Lineage;
use quorate_core::repair::mounts::{Directory, Mounts};
use quorate_core::repair::policy::{self, Health, Need, Obstacle, Offer, Peer};
use quorate_core::repair::progress::Position;
use quorate_core::repair::trust::{self, Receiver, Situation};
use quorate_core::types::{ClusterId, MemberId, Term};
use quorate_storage::initial_log::FOUNDING_TERM;
use quorate_storage::lineage_file::SavedLineage;
use quorate_storage::repair::Survey;

use super::wire::PeerState;
use crate::bootstrap::prior_run::find_own;
use crate::peer::client::Dialer;
use crate::peer::cluster_info::{self, peer_urls};

pub(super) struct Cluster<'a> {
    config: &'a Config,
    pub(super) id: Option<ClusterId>,
    pub(super) own: Option<MemberId>,
    /// The member ID recorded in the WAL. Without it, the member identifies itself by its peer
    /// URLs, for which a lagging peer may still list a predecessor.
    recorded: Option<MemberId>,
    pub(super) is_removed: bool,
    /// The best member list so far. Members known only from `--initial-cluster` have the ID 0.
    members: Vec<MemberRecord>,
    /// The information read from the member's own files.
    pub(super) survey: Survey,
    saved: SavedLineage,
    reached: Term,
    /// The latest response from each peer URL.
    pub(super) states: BTreeMap<Url, PeerState>,
}

impl<'a> Cluster<'a> {
    pub(super) fn new(
        config: &'a Config,
        finding: &Finding,
        mut survey: Survey,
        saved: SavedLineage,
        reached: Term,
    ) -> Self {
        // Release 0.4.0 marks a lone founder that has its old IDs as rolled back, so that case is
        // treated as an empty directory too.
        let is_always_alone =
            survey.is_sole_voter() && survey.members.len() + survey.removed.len() == 1;
        if finding.is_founded_apart() {
            // The member's directory was empty when the member founded a cluster, so the stored IDs
            // may not belong to the member's real cluster.
            survey = Survey { is_empty: true, ..Survey::default() };
        } else if finding.is_rollback()
            && is_always_alone
            && !survey.is_restored
            && saved == SavedLineage::default()
        {
            survey = Survey { is_empty: true, has_whole_wal: false, ..survey };
        }
        let Survey { cluster_id: id, member_id: own, has_all_members, .. } = survey;
        let mut members = survey.members.clone();
        // An incomplete list is filled up from `--initial-cluster`. Otherwise the member would
        // conclude that it is alone, or that its peers are no majority.
        for (name, urls) in config.cluster.initial.iter().filter(|_| !has_all_members) {
            if find_own(&members, urls).is_none() {
                members.push(MemberRecord {
                    name: name.clone(),
                    peer_urls: urls.iter().map(Url::to_string).collect(),
                    ..MemberRecord::default()
                });
            }
        }
        Cluster {
            config,
            id,
            own,
            recorded: own,
            is_removed: false,
            members,
            survey,
            saved,
            reached: reached.max(finding.reached),
            states: BTreeMap::new(),
        }
    }

    fn own_in<'m>(&self, members: &'m [MemberRecord]) -> Option<&'m MemberRecord> {
        match self.recorded {
            Some(own) if members.iter().all(|member| member.id != 0) => {
                members.iter().find(|member| member.id == own.0)
            }
            _ => find_own(members, &self.config.cluster.advertise_peer_urls)
                .or_else(|| members.iter().find(|member| member.name == self.config.member.name)),
        }
    }

    fn peers(&self) -> impl Iterator<Item = &MemberRecord> {
        let own = self.own_in(&self.members);
        self.members.iter().filter(move |member| Some(*member) != own)
    }

    fn may_be(&self, cluster_id: Option<u64>) -> bool {
        self.id.zip(cluster_id).is_none_or(|(ours, theirs)| ours.0 == theirs)
    }

    /// Queries all known peers and `dialers` in parallel, and adopts the newest member list that
    /// contains this member.
    pub(super) async fn poll(
        &mut self,
        dialer: &Dialer,
        mut dialers: BTreeMap<(u64, u64), MemberRecord>,
    ) {
        // Diallers are used only if the WAL is lost, because former members dial too, with the same
        // IDs.
        dialers.retain(|(cluster_id, _), _| {
            !self.survey.has_whole_wal && self.may_be(Some(*cluster_id))
        });
        let urls: BTreeSet<Url> =
            self.peers().chain(dialers.values()).flat_map(peer_urls).collect();
        let states = join_all(urls.iter().map(|url| ask(dialer, url))).await;
        self.states = urls
            .into_iter()
            .zip(states)
            .filter(|(_, state)| self.may_be(state.cluster_id))
            // A peer that still lists a removed member is lagging, or still runs the cluster from
            // before a `--force-new-cluster`.
            .filter(|(_, state)| {
                !state.members.iter().any(|it| self.survey.removed.contains(&MemberId(it.id)))
            })
            .map(|(url, state)| {
                let is_foreign = !state.members.is_empty() && !self.trusts(&state);
                (url, if is_foreign { PeerState::only(Health::Unsupported) } else { state })
            })
            .collect();
        let shown = self.states.values().map(|state| state.answer().reached());
        self.reached = shown.fold(self.reached, Term::max);

        let has_removed =
            |state: &PeerState| self.recorded.is_some_and(|own| state.removed.contains(&own.0));
        self.is_removed = self.states.values().any(has_removed);
        let lists =
            self.states.values().filter_map(|state| Some((state, self.own_in(&state.members)?.id)));
        // A restored cluster that serves is newer than its former members, whose logs may be
        // longer.
        let newest = lists.max_by_key(|(state, _)| match state.health {
            Health::Sound(offer) => {
                let Lineage { restore, rollback } = state.claim.lineage;
                (offer.has_leader && restore.is_some(), rollback, offer.applied)
            }
            _ => (false, None, 0),
        });
        if let Some((state, own)) = newest {
            self.id = state.cluster_id.map(ClusterId).or(self.id);
            self.own = Some(MemberId(own));
            self.members = state.members.clone();
        }
    }

    /// Whether the peer that sent `state` may stop or overwrite this member.
    fn trusts(&self, state: &PeerState) -> bool {
        let has_run = self.recorded.is_some_and(|own| trust::has_run(&state.members, own));
        let situation = if !self.survey.has_whole_wal {
            Situation::WalLost
        } else if self.survey.is_restored && self.survey.last_term.0 == FOUNDING_TERM {
            Situation::JustRestored { has_run }
        } else {
            Situation::WalWhole { has_run }
        };
        let theirs = state.claim.lineage.restore;
        trust::may_stop_or_overwrite(self.saved.lineage.restore, theirs, situation)
    }

    /// Returns a rollback finding if a peer knows that a WAL ending at `log_end` is outdated.
    pub(super) fn rollback(&self, log_end: Position) -> Option<Finding> {
        let own = self.own?.0;
        let receiver = Receiver { lineage: self.saved.lineage, log_end, is_sole_voter: false };
        self.peers().find_map(|peer| {
            let mut states = peer_urls(peer).into_iter().filter_map(|url| self.states.get(&url));
            states.find_map(|state| {
                if receiver.lineage.restore.is_none() && state.restored.contains(&MemberId(own)) {
                    return Some(Finding::rollback(
                        "it lacks the identity of a restore that this member has had",
                    ));
                }
                let report = state.reports.iter().find(|(id, _)| *id == own);
                let report = report.and_then(|(_, report)| report.parse().ok());
                receiver.rollback(MemberId(peer.id), state.claim, report)
            })
        })
    }

    /// Returns a directory that was on a mount according to a peer's records, but is not on it in
    /// `now`.
    pub(super) fn missing_mount(&self, now: Mounts) -> Option<Directory> {
        let known = self.states.values().flat_map(|state| &state.mounts);
        known.filter(|(id, _)| Some(*id) == self.own).find_map(|(_, before)| now.missing(*before))
    }

    /// Returns the member ID at this member's URLs, if all peers that list one agree on it and on
    /// its never having run.
    pub(super) fn new_id(&self) -> Option<MemberId> {
        let urls = &self.config.cluster.advertise_peer_urls;
        let listed: Vec<_> =
            self.states.values().filter_map(|state| find_own(&state.members, urls)).collect();
        let id = listed.first()?.id;
        listed.iter().all(|it| it.id == id && it.client_urls.is_empty()).then_some(MemberId(id))
    }

    /// The member whose copy the operator has named.
    pub(super) fn awaits(&self) -> Option<MemberId> {
        self.saved.awaits
    }

    /// The highest term that this member's files, or any answer so far, have shown.
    pub(super) fn reached(&self) -> Term {
        self.reached
    }

    /// Returns the kind of copy to request in order to meet `need`, and the peers that can provide
    /// it, best first.
    pub(super) fn donors(
        &self,
        finding: &Finding,
        need: Need,
    ) -> Result<(Need, Vec<(Url, Offer)>), Obstacle> {
        let own = DamagedMember {
            lineage: self.saved.lineage,
            awaits: self.awaits(),
            last_term: self.survey.last_term,
            reached: self.reached,
        };
        let answers: Vec<_> = self.states.values().map(PeerState::answer).collect();
        let accepted = own.accepted_copy(&answers).filter(|_| need == Need::Barrier);
        let need = accepted.map_or(need, |accepted| Need::Accepted(accepted.term));
        let has_copy = |claim| own.can_use(need, accepted, claim);
        let answer = |member: &MemberRecord| {
            let answers =
                peer_urls(member).into_iter().filter_map(|url| self.states.get_key_value(&url));
            let mut answers = answers.filter(|(_, state)| match state.health {
                Health::Unknown => false,
                // A peer that lags may not know this member yet.
                Health::Sound(_) => self.own_in(&state.members).is_some() && has_copy(state.claim),
                _ => true,
            });
            let (url, health) = answers.next().map(|(url, state)| (url, state.health)).unzip();
            (url, Peer { is_voter: !member.is_learner, health: health.unwrap_or(Health::Unknown) })
        };
        let (urls, peers): (Vec<_>, Vec<_>) = self.peers().map(answer).unzip();
        let is_voter = self.own_in(&self.members).is_none_or(|own| !own.is_learner);
        let donors = policy::donors(need, is_voter, &peers).map_err(|obstacle| {
            // The member with the accepted copy may start last.
            let may_come = (finding.is_rollback() || self.awaits().is_some())
                && peers.iter().any(|peer| peer.health == Health::Unknown);
            match (obstacle, own.obstacle(&answers)) {
                (Obstacle::NoLeader | Obstacle::NoMajority, Some(reason)) => reason,
                (Obstacle::NoMajority, None) if may_come => Obstacle::Unreachable,
                _ => obstacle,
            }
        })?;
        let with_url =
            |(at, offer): (usize, Offer)| (urls[at].expect("a donor has answered").clone(), offer);
        Ok((need, donors.into_iter().map(with_url).collect()))
    }
}

/// Fetches the state of the peer at `url`. For a peer that cannot provide a copy, it still fetches
/// the member list, which may contain a possible donor.
async fn ask(dialer: &Dialer, url: &Url) -> PeerState {
    let mut state = PeerState::of(dialer, url).await;
    if state.health == Health::Unsupported
        && let Ok(cluster) = cluster_info::cluster(dialer, std::slice::from_ref(url), false).await
    {
        (state.cluster_id, state.members) = (Some(cluster.id.0), cluster.members);
    }
    state
}
