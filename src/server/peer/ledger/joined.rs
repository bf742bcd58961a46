//! Determines whether a peer that reports no restore ID has joined since this member's restore.
//!
//! Such a peer is either a former member from before the restore, or a legitimate member that runs
//! etcd or an older release. Raft cannot distinguish them, because both have the same IDs, and a
//! former member's longer log would win an election. Their member lists differ, however, because a
//! restore clears the client URLs that members have published.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use quorate_core::cluster::membership::MemberRecord;
use quorate_core::repair::lineage::RestoreId;
use quorate_core::repair::trust::{has_run, is_after_restore};
use quorate_core::types::MemberId;
use quorate_storage::lineage_file::{LineageFile, SavedLineage};
use tokio::sync::Notify;

use crate::peer::client::Dialer;
use crate::peer::cluster_info::{self, RemoteCluster, RemoteError, peer_urls};
use crate::runtime::spawn::blocking;
use crate::state::shared::Shared;

/// The delay between two rounds of queries. A former member keeps dialling until it is stopped.
const PAUSE: Duration = Duration::from_millis(500);
/// Sender IDs are self-reported, so their number must be bounded.
const SENDERS_MAX: usize = 64;

pub(super) struct Joined {
    shared: Arc<Shared>,
    file: LineageFile,
    /// The peers confirmed to have joined. They are persisted, because the evidence disappears once
    /// both members have published themselves.
    confirmed: Mutex<BTreeSet<MemberId>>,
    unconfirmed: Mutex<BTreeSet<MemberId>>,
    has_work: Notify,
}

impl Joined {
    pub(super) fn open(shared: Arc<Shared>, file: LineageFile) -> Self {
        let saved = file.read().unwrap_or_default();
        *shared.same_restore.lock() = saved.restored.into_iter().map(|id| (id, false)).collect();
        let confirmed = Mutex::new(saved.joined);
        Joined { shared, file, confirmed, unconfirmed: Mutex::default(), has_work: Notify::new() }
    }

    /// Whether `id` is known to have joined. A member without data assumes this of every peer.
    pub(super) fn has(&self, id: MemberId) -> bool {
        let members = &self.shared.published.load().members;
        members.get(id).is_some_and(|member| !member.client_urls.is_empty())
            || members.get(self.shared.member_id).is_none()
            || self.confirmed.lock().contains(&id)
    }

    /// Records whether `id` has reported the same restore ID as this member.
    pub(super) fn note_restore(&self, id: MemberId, restore: Option<RestoreId>) {
        let mut same = self.shared.same_restore.lock();
        if restore.is_some() && restore == self.shared.lineage.restore && self.shared.lists(id) {
            if same.insert(id, true).is_none() {
                self.has_work.notify_one();
            }
        } else if let Some(is_same) = same.get_mut(&id) {
            *is_same = false;
        }
    }

    /// Schedules `id` to be examined in the next round.
    pub(super) fn examine(&self, id: MemberId) {
        let mut unconfirmed = self.unconfirmed.lock();
        if unconfirmed.len() < SENDERS_MAX {
            unconfirmed.insert(id);
        }
        self.has_work.notify_one();
    }

    pub(super) async fn run(&self, dialer: &Dialer) {
        loop {
            self.has_work.notified().await;
            let senders = std::mem::take(&mut *self.unconfirmed.lock());
            if senders.is_empty() {
                self.save(senders).await;
                continue;
            }
            self.save(self.ask_peers(dialer, &senders).await).await;
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Returns the `senders` that have joined, according to their own member list or that of a
    /// trusted member.
    async fn ask_peers(&self, dialer: &Dialer, senders: &BTreeSet<MemberId>) -> BTreeSet<MemberId> {
        let members = self.shared.published.load().members.clone();
        let ask = async |peer: &MemberRecord| {
            (MemberId(peer.id), cluster_info::cluster(dialer, &peer_urls(peer), false).await)
        };
        let peers = members.members().filter(|peer| peer.id != self.shared.member_id.0);
        let mut found = BTreeSet::new();
        for (peer, answer) in join_all(peers.map(ask)).await {
            match answer {
                Ok(list) if list.id == self.shared.cluster_id => {
                    self.note_restore(peer, list.restore());
                    found.extend(senders.iter().filter(|id| self.shows_joined(peer, &list, **id)));
                }
                // A new member's list is empty until it has applied its first entries.
                Err(RemoteError::NoMembers) => found.extend(senders.get(&peer)),
                _ => {}
            }
        }
        found
    }

    /// Whether `list`, the member list from `peer`, shows that `sender` has joined.
    fn shows_joined(&self, peer: MemberId, list: &RemoteCluster, sender: MemberId) -> bool {
        if peer != sender {
            let is_known = self.shared.trusts(peer) || (list.lineage.is_none() && self.has(peer));
            return is_known && has_run(&list.members, sender);
        }
        // A founder that sends a lineage would include its restore ID. Without one, it has founded
        // the cluster without the restored data.
        let is_empty_founder = list.lineage.is_some() && list.founding_revision.is_some();
        list.restore().is_none()
            && !is_empty_founder
            && is_after_restore(&list.members, sender, self.shared.member_id)
    }

    /// Saves `joined` to the lineage file, and then adds it to the confirmed peers.
    async fn save(&self, mut joined: BTreeSet<MemberId>) {
        joined.extend(self.confirmed.lock().iter());
        let restored = self.shared.same_restore.lock().keys().copied().collect();
        let saved = SavedLineage { restored, joined: joined.clone(), ..self.shared.lineage.into() };
        let file = self.file.clone();
        if let Ok(Err(error)) = blocking(move || file.update(|old| *old = saved)).await {
            tracing::warn!(%error, "failed to save which peers have joined since the restore");
        }
        *self.confirmed.lock() = joined;
    }
}
