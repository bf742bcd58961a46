//! What a member knows of the older etcds in its cluster, and whether it may differ from them.
//!
//! The raft log does not name the release of a member. So this comes from the peers' connections,
//! and is stored with the applied index, for the entries that are applied after a restart.

use std::collections::BTreeMap;

use engine_api::{Batch, Table};
use quorate_proto::etcdserverpb::AlarmType;
use serde::{Deserialize, Serialize};

use crate::alarm::Alarms;
use crate::cluster::membership::{Membership, Version};
use crate::etcd_changes::FIRST_WITH_ALL;
use crate::meta::ETCD_MEMBERS;
use crate::types::{Index, MemberId};

/// The peers that have connected, each with its release if it is an etcd.
pub type Peers = BTreeMap<MemberId, Option<Version>>;

/// An entry was applied without knowing what an etcd made of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Doubt {
    /// The entry that a comparison of the keys has to cover.
    pub index: u64,
    /// Whether users or roles may differ. etcd shows its peers neither, so only a later write
    /// through an etcd tells, by the auth revision that its entry carries.
    pub of_users: bool,
}

/// The last change of alarms, which alone counts for an etcd before 3.6 until it restarts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum AlarmSwitch {
    Nospace,
    Corrupt,
    Disarmed,
    Restarted,
}

#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
struct Stored {
    releases: BTreeMap<u64, Version>,
    alarms: Option<AlarmSwitch>,
    doubt: Option<Doubt>,
}

/// The members that run an etcd with other rules than Quorate's.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct EtcdMembers {
    stored: Stored,
    connected: Peers,
    /// Whether [`EtcdMembers::settle`] was called. Until then, a member without a release may be an
    /// etcd.
    is_settled: bool,
}

fn older(release: &Option<Version>) -> Option<Version> {
    release.filter(|release| *release < FIRST_WITH_ALL)
}

impl EtcdMembers {
    /// Reads the row that [`EtcdMembers::store`] has written.
    pub(super) fn restore(row: &[u8]) -> Result<Self, serde_json::Error> {
        Ok(EtcdMembers { stored: serde_json::from_slice(row)?, ..Self::default() })
    }

    pub(super) fn store(&self, batch: &mut Batch) {
        if self.is_empty() {
            batch.delete(Table::Meta, ETCD_MEMBERS);
        } else {
            let row = serde_json::to_vec(&self.stored).expect("numbers are always JSON");
            batch.put(Table::Meta, ETCD_MEMBERS, row);
        }
    }

    /// Whether there is nothing to store.
    pub fn is_empty(&self) -> bool {
        self.stored == Stored::default()
    }

    pub fn doubt(&self) -> Option<Doubt> {
        self.stored.doubt
    }

    pub fn is_settled(&self) -> bool {
        self.is_settled
    }

    /// The older etcds among `members`. One whose release has just changed comes twice, with the
    /// new release first.
    pub fn releases<'a>(
        &'a self,
        members: &'a Membership,
    ) -> impl Iterator<Item = (MemberId, Version)> + 'a {
        let stored = self.stored.releases.iter().map(|(id, release)| (MemberId(*id), *release));
        stored.filter(|(id, _)| members.get(*id).is_some()).flat_map(|(id, release)| {
            let new = self.connected.get(&id).copied().flatten().filter(|new| *new != release);
            new.into_iter().chain([release]).map(move |release| (id, release))
        })
    }

    pub(super) fn has_heard(&self, peers: &Peers) -> bool {
        self.connected == *peers
    }

    /// Adds the etcds that are new. The others keep their releases, because entries from before
    /// their restarts may still be to come.
    pub(super) fn hear(&mut self, peers: &Peers) {
        self.connected.clone_from(peers);
        for (id, release) in peers {
            if let Some(release) = older(release) {
                self.stored.releases.entry(id.0).or_insert(release);
            }
        }
    }

    /// Takes `peers` for the truth. The caller has since applied all that was committed.
    pub fn settle(&mut self, peers: &Peers, members: &Membership) {
        let releases = &mut self.stored.releases;
        releases.retain(|id, _| !peers.contains_key(&MemberId(*id)));
        releases.extend(peers.iter().filter_map(|(id, release)| Some((id.0, older(release)?))));
        releases.retain(|id, _| members.get(MemberId(*id)).is_some());
        if releases.is_empty() {
            self.stored.alarms = None;
        }
        self.is_settled = true;
    }

    pub(super) fn raise_doubt(&mut self, index: Index, of_users: bool) {
        let of_users = of_users || self.doubt().is_some_and(|doubt| doubt.of_users);
        self.stored.doubt = Some(Doubt { index: index.0, of_users });
    }

    /// Notes that an etcd had this member's auth revision for the write at `index`, provided that
    /// it has applied that write.
    pub(super) fn users_agree_at(&mut self, index: Index) {
        self.stored.doubt = Some(Doubt { index: index.0, of_users: false });
    }

    /// Ends `doubt`, after a comparison that began later, unless there is a newer one. An etcd
    /// compares only keys, while Quorate's members also compare users.
    pub fn resolve(&mut self, doubt: Doubt) {
        let is_covered = !doubt.of_users || self.stored.releases.is_empty();
        self.stored.doubt.take_if(|held| *held == doubt && is_covered);
    }

    /// Forgets what belongs to a state that a snapshot has replaced.
    pub(super) fn state_replaced(&mut self) {
        (self.stored.doubt, self.stored.alarms) = (None, None);
    }

    /// The likely last switch of an etcd, which has seldom restarted since an alarm was raised.
    pub(super) fn alarm_switch(&self, alarms: &Alarms) -> AlarmSwitch {
        self.stored.alarms.unwrap_or(if alarms.any(AlarmType::Corrupt) {
            AlarmSwitch::Corrupt
        } else if alarms.any(AlarmType::Nospace) {
            AlarmSwitch::Nospace
        } else {
            AlarmSwitch::Disarmed
        })
    }

    pub(super) fn switch_alarms(&mut self, switch: AlarmSwitch, alarms: &Alarms) {
        let matters = alarms.any(AlarmType::Corrupt) || alarms.any(AlarmType::Nospace);
        self.stored.alarms = (matters && !self.stored.releases.is_empty()).then_some(switch);
    }
}
