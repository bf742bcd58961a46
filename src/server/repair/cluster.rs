//! What a damaged member learns about its cluster: from its files, its flags, and the answers of its peers.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;

use super::wire::PeerState;
use crate::bootstrap::prior_run::find_own;
use crate::config::{Config, Url};
use crate::core::membership::MemberRecord;
use crate::core::repair::Finding;
use crate::core::repair::policy::{self, Health, Need, Obstacle, Offer, Peer};
use crate::core::repair::witness::{Position, Report};
use crate::core::types::{ClusterId, MemberId};
use crate::peer::client::Dialer;
use crate::peer::cluster_info::{self, peer_urls};
use crate::storage::repair::Survey;

pub(super) struct Cluster<'a> {
    config: &'a Config,
    pub(super) id: Option<ClusterId>,
    pub(super) own: Option<MemberId>,
    /// The ID in the WAL. Without it the member goes by its peer URLs, where a lagging peer may list a predecessor.
    recorded: Option<MemberId>,
    pub(super) is_removed: bool,
    /// The best list so far. A member of `--initial-cluster` has the ID 0.
    members: Vec<MemberRecord>,
    /// A peer that lists one of these lags, or still runs the cluster from before a `--force-new-cluster`.
    removed: Vec<MemberId>,
    /// The cluster from before a restore may have the same IDs, and dial this member.
    is_restored: bool,
    /// The last answers.
    pub(super) states: BTreeMap<Url, PeerState>,
}

impl<'a> Cluster<'a> {
    pub(super) fn new(config: &'a Config, survey: Survey) -> Self {
        let Survey {
            cluster_id: id,
            member_id: own,
            mut members,
            removed,
            is_restored,
            has_all_members,
        } = survey;
        // With a part of the list, the member would take itself for alone, or its peers for no majority.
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
            removed,
            is_restored,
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

    /// Asks all known peers and `dialers` at once, and adopts the newest list of members that has this member.
    pub(super) async fn poll(
        &mut self,
        dialer: &Dialer,
        mut dialers: BTreeMap<(u64, u64), MemberRecord>,
    ) {
        dialers.retain(|(cluster_id, _), _| !self.is_restored && self.may_be(Some(*cluster_id)));
        let urls: BTreeSet<Url> =
            self.peers().chain(dialers.values()).flat_map(peer_urls).collect();
        let states = join_all(urls.iter().map(|url| ask(dialer, url))).await;
        self.states = urls
            .into_iter()
            .zip(states)
            .filter(|(_, state)| self.may_be(state.cluster_id))
            .filter(|(_, state)| {
                !state.members.iter().any(|it| self.removed.contains(&MemberId(it.id)))
            })
            .collect();

        let has_removed =
            |state: &PeerState| self.recorded.is_some_and(|own| state.removed.contains(&own.0));
        self.is_removed = self.states.values().any(has_removed);
        let lists =
            self.states.values().filter_map(|state| Some((state, self.own_in(&state.members)?.id)));
        let newest = lists.max_by_key(|(state, _)| match state.health {
            Health::Sound(offer) => offer.applied,
            _ => 0,
        });
        if let Some((state, own)) = newest {
            self.id = state.cluster_id.map(ClusterId).or(self.id);
            self.own = Some(MemberId(own));
            self.members = state.members.clone();
        }
    }

    /// The finding, if a peer has witnessed more of this member than a WAL that ends at `log_end` has.
    pub(super) fn rollback(&self, log_end: Position) -> Option<Finding> {
        let own = self.own?.0;
        self.peers().find_map(|peer| {
            let states = peer_urls(peer).into_iter().filter_map(|url| self.states.get(&url));
            let (_, report) =
                states.flat_map(|state| &state.witnessed).find(|(id, _)| *id == own)?;
            report.parse::<Report>().ok()?.check(MemberId(peer.id), log_end).err()
        })
    }

    /// The peers that can give a copy, the best first.
    pub(super) fn donors(&self, need: Need) -> Result<Vec<(Url, Offer)>, Obstacle> {
        let answer = |member: &MemberRecord| {
            let answers =
                peer_urls(member).into_iter().filter_map(|url| self.states.get_key_value(&url));
            let mut answers = answers.filter(|(_, state)| match state.health {
                Health::Unknown => false,
                // A peer that lags may not know this member yet.
                Health::Sound(_) => self.own_in(&state.members).is_some(),
                _ => true,
            });
            let (url, health) = answers.next().map(|(url, state)| (url, state.health)).unzip();
            (url, Peer { is_voter: !member.is_learner, health: health.unwrap_or(Health::Unknown) })
        };
        let (urls, peers): (Vec<_>, Vec<_>) = self.peers().map(answer).unzip();
        let is_voter = self.own_in(&self.members).is_none_or(|own| !own.is_learner);
        let donors = policy::donors(need, is_voter, &peers)?.into_iter();
        Ok(donors
            .map(|(at, offer)| (urls[at].expect("a donor has answered").clone(), offer))
            .collect())
    }
}

/// The state of the peer at `url`. A peer that gives no copy still names the members, one of which may.
async fn ask(dialer: &Dialer, url: &Url) -> PeerState {
    let mut state = PeerState::of(dialer, url).await;
    if state.health == Health::Unsupported
        && let Ok(cluster) = cluster_info::cluster(dialer, std::slice::from_ref(url), false).await
    {
        (state.cluster_id, state.members) = (Some(cluster.id.0), cluster.members);
    }
    state
}
