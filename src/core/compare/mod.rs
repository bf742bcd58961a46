//! The default consistency check: compares the members' digests to find who has diverged.
//!
//! A member is blamed only if a majority of the voters agree with each other against it, twice in a
//! row. Learners are compared, but have no vote: each is a copy of some leader.

mod digest;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub(crate) use self::digest::Hasher;
pub use self::digest::{Slice, State};
use crate::types::MemberId;

/// A part of the replicated state that has a digest of its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Part {
    Keys,
    Revision,
    Leases,
    /// Whether authentication is on, and if so its revision.
    Auth,
    Users,
    Roles,
    Members,
    Alarms,
}

impl Part {
    /// The parts of a [`State`].
    pub const OF_STATE: [Part; 7] = [
        Self::Revision,
        Self::Leases,
        Self::Auth,
        Self::Users,
        Self::Roles,
        Self::Members,
        Self::Alarms,
    ];
}

pub type Parts = BTreeSet<Part>;
pub type Digests = BTreeMap<Part, u32>;
/// Each member's digests from one round of a comparison.
pub type Votes = BTreeMap<MemberId, Digests>;

/// The names of `parts`, for a log line.
pub fn names(parts: &Parts) -> String {
    parts.iter().map(|part| format!("{part:?}").to_lowercase()).collect::<Vec<_>>().join(",")
}

/// Whether `group`, whose members have equal data, outvotes all others. A sole voter needs a second
/// member on its side.
pub fn is_majority(group: &[MemberId], voters: &[MemberId]) -> bool {
    group.len() > 1 && group.iter().filter(|id| voters.contains(id)).count() > voters.len() / 2
}

/// Whether any two members' digests differ, in which case a second round is needed.
pub fn differ(votes: &Votes) -> bool {
    votes.values().zip(votes.values().skip(1)).any(|(one, next)| one != next)
}

/// The findings of one member in one comparison.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    local: MemberId,
    voters: Vec<MemberId>,
    /// The members that differ from the majority.
    pub outvoted: BTreeMap<MemberId, Parts>,
    /// The parts in which members differ, but no member can be blamed.
    pub disputed: Parts,
    /// The parts in which a majority has not confirmed all of this member's data.
    pub unconfirmed: Parts,
    /// The members whose digests were compared with this member's in all parts so far, and whether
    /// they were equal. `None` before the first part.
    compared: Option<BTreeMap<MemberId, bool>>,
}

/// What a member in [doubt](crate::apply::Doubt) does after a comparison with its peers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    Serves,
    /// It takes the data of the majority.
    IsOutvoted,
    Waits,
}

/// The votes on one part.
struct Tally {
    groups: usize,
    majority: Vec<MemberId>,
    /// The members outside the majority; empty if there is no majority.
    minority: Vec<MemberId>,
}

impl Report {
    pub fn new(local: MemberId, voters: Vec<MemberId>) -> Self {
        Report {
            local,
            voters,
            outvoted: BTreeMap::new(),
            disputed: Parts::new(),
            unconfirmed: Parts::new(),
            compared: None,
        }
    }

    fn tally(&self, part: Part, votes: &Votes) -> Tally {
        let mut groups: BTreeMap<u32, Vec<MemberId>> = BTreeMap::new();
        for (id, digests) in votes {
            if let Some(digest) = digests.get(&part) {
                groups.entry(*digest).or_default().push(*id);
            }
        }
        let majority = groups.values().find(|group| is_majority(group, &self.voters));
        let others = groups.values().filter(|group| majority.is_some_and(|most| most != *group));
        Tally {
            groups: groups.len(),
            majority: majority.cloned().unwrap_or_default(),
            minority: others.flatten().copied().collect(),
        }
    }

    /// Tallies the digests of `parts` from the first round and the optional second round. A
    /// difference counts only if it shows in both.
    pub fn count(&mut self, parts: &[Part], first: &Votes, second: Option<&Votes>) {
        for &part in parts {
            let digest = |id: &MemberId| first.get(id)?.get(&part);
            let all = || first.keys().map(|id| (*id, true)).collect();
            self.compared.get_or_insert_with(all).retain(|id, is_equal| {
                *is_equal &= digest(id) == digest(&self.local);
                digest(id).and(digest(&self.local)).is_some()
            });
            let first = self.tally(part, first);
            if !first.majority.contains(&self.local) {
                self.unconfirmed.insert(part);
            }
            let Some(second) = second.map(|votes| self.tally(part, votes)) else { continue };
            let mut blamed = first.minority;
            blamed.retain(|id| second.minority.contains(id));
            if blamed.is_empty() && first.groups > 1 && second.groups > 1 {
                self.disputed.insert(part);
            }
            for id in blamed {
                self.outvoted.entry(id).or_default().insert(part);
            }
        }
    }

    /// Records that some of the keys were compared with nobody.
    pub fn skip_keys(&mut self) {
        self.unconfirmed.insert(Part::Keys);
        self.compared = Some(BTreeMap::new());
    }

    /// Judges this member's guess at the rules of an etcd that has left. `peers` are all other
    /// members that have ever run, and `serving` those of them that have answered without a doubt.
    ///
    /// Clients have seen the data of a member that serves, so members in doubt never outvote it.
    /// Nor is a majority of guesses evidence, since members guess alike. If all are in doubt, they
    /// serve only if all have the same data.
    pub fn standing(&self, peers: &[MemberId], serving: &[MemberId]) -> Standing {
        let is_equal = |id: &MemberId| self.compared.as_ref()?.get(id).copied();
        let outvotes = |id: &MemberId| is_equal(id).is_some() && !self.outvoted.contains_key(id);
        if serving.iter().any(|id| is_equal(id) == Some(true)) {
            Standing::Serves
        } else if self.outvoted.contains_key(&self.local) && serving.iter().any(outvotes) {
            Standing::IsOutvoted
        } else if serving.is_empty() && peers.iter().all(|id| is_equal(id) == Some(true)) {
            Standing::Serves
        } else {
            Standing::Waits
        }
    }

    pub fn has_difference(&self) -> bool {
        !self.outvoted.is_empty() || !self.disputed.is_empty()
    }

    /// Returns the parts in which this member has diverged. The parts in `before` remain diverged
    /// until a majority confirms them.
    pub fn diverged(&self, before: &Parts) -> Parts {
        let now = self.outvoted.get(&self.local).into_iter().flatten();
        now.chain(before.intersection(&self.unconfirmed)).copied().collect()
    }
}
