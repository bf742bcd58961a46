//! Decides from the answers of its peers whether a damaged member fetches a copy, waits, or gives
//! up.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use super::DamageKind;
use crate::space::copy_size::copy_bytes;
use crate::types::{MemberId, Term};

/// What a healthy peer can offer as a donor.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Offer {
    pub applied: u64,
    pub has_leader: bool,
    pub is_leader: bool,
    pub live_bytes: u64,
    /// What they take in its engine, if that holds compressed values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_bytes: Option<u64>,
}

/// The state of a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    Sound(Offer),
    Damaged(DamageKind),
    /// etcd, a release of Quorate without repair, or a member of another lineage.
    Unsupported,
    /// The peer did not answer, or is about to finish its own repair.
    Unknown,
}

/// Another member of the cluster.
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    pub is_voter: bool,
    pub health: Health,
}

/// What the damaged member needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Need {
    /// A copy that the WAL can continue from: one no older than the snapshot at this index.
    AtLeast(u64),
    /// A copy with an entry that was committed after the loss of the WAL.
    Barrier,
    /// The copy that an operator has accepted, which ends in this term. No quorum exists yet to
    /// commit a barrier.
    Accepted(Term),
}

/// Why no peer can give a copy.
#[derive(thiserror::Error, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Obstacle {
    #[error("no sound peer answers")]
    Unreachable,
    #[error(
        "it may have lost votes and entries, so the other members have to elect a leader first"
    )]
    NoLeader,
    #[error("the sound peers are behind its newest snapshot")]
    Behind,
    #[error("it knows no other member")]
    Alone,
    #[error(
        "its sound peers run etcd or an older Quorate, or lack the identity of its restore, and so give no copy"
    )]
    Unsupported,
    #[error("all members are damaged")]
    AllDamaged,
    #[error("the members with a sound WAL are no majority, so committed entries may be lost")]
    NoMajority,
    #[error(
        "the cluster has gone on since the copy of member {0} was accepted, so the other members have to elect a leader first"
    )]
    GoneOn(MemberId),
    #[error(
        "the copy of member {0} was accepted, but not on this member, so the other members have to elect a leader first"
    )]
    NotNamed(MemberId),
}

impl Obstacle {
    /// Whether only an operator can remove this obstacle.
    pub fn is_final(self) -> bool {
        matches!(self, Self::Alone | Self::Unsupported | Self::AllDamaged | Self::NoMajority)
    }
}

/// Returns the positions in `peers` of the possible donors, the best first. The leader is best,
/// because it can keep the entries that follow its copy.
pub fn donors(need: Need, is_voter: bool, peers: &[Peer]) -> Result<Vec<(usize, Offer)>, Obstacle> {
    let offers = peers.iter().enumerate().filter_map(|(at, peer)| match peer.health {
        Health::Sound(offer) => Some((at, offer)),
        _ => None,
    });
    let is_any_sound = offers.clone().next().is_some();
    let suits = |(_, offer): &(usize, Offer)| match need {
        Need::AtLeast(index) => offer.applied >= index,
        Need::Barrier => offer.has_leader,
        Need::Accepted(_) => true,
    };
    let mut donors: Vec<_> = offers.filter(suits).collect();
    donors.sort_by_key(|(_, offer)| Reverse((offer.is_leader, offer.applied)));

    let voters = peers.iter().filter(|peer| peer.is_voter);
    let with_wal = voters.clone().filter(|peer| peer.health != Health::Damaged(DamageKind::Wal));
    let may_commit = with_wal.count() > (voters.count() + usize::from(is_voter)) / 2;
    let any = |health| peers.iter().any(|peer| peer.health == health);
    match need {
        _ if peers.is_empty() => Err(Obstacle::Alone),
        _ if peers.iter().all(|peer| matches!(peer.health, Health::Damaged(_))) => {
            Err(Obstacle::AllDamaged)
        }
        Need::Barrier if !may_commit => Err(Obstacle::NoMajority),
        _ if !donors.is_empty() => Ok(donors),
        Need::Barrier if is_any_sound => Err(Obstacle::NoLeader),
        Need::AtLeast(_) if is_any_sound => Err(Obstacle::Behind),
        _ if any(Health::Unknown) => Err(Obstacle::Unreachable),
        _ => Err(Obstacle::Unsupported),
    }
}

/// The disk space for a repair: the new engine, and the first segment of a new WAL.
pub fn repair_bytes(need: Need, live_bytes: u64, segment_bytes: u64) -> u64 {
    let wal = if matches!(need, Need::AtLeast(_)) { 0 } else { segment_bytes };
    copy_bytes(live_bytes).saturating_add(wal)
}

#[cfg(test)]
mod tests {
    use super::Health::{Unknown, Unsupported};
    use super::Need::{AtLeast, Barrier};
    use super::*;

    const OFFER: Offer = Offer {
        applied: 10,
        has_leader: true,
        is_leader: false,
        live_bytes: 0,
        stored_bytes: None,
    };
    const FOLLOWER: Health = Health::Sound(OFFER);
    const LEADER: Health = Health::Sound(Offer { is_leader: true, ..OFFER });
    const LEADERLESS: Health = Health::Sound(Offer { has_leader: false, ..OFFER });
    const NO_ENGINE: Health = Health::Damaged(DamageKind::Engine);
    const NO_WAL: Health = Health::Damaged(DamageKind::Wal);

    fn best(need: Need, voters: &[Health]) -> Result<usize, Obstacle> {
        let peers: Vec<_> = voters.iter().map(|&health| Peer { is_voter: true, health }).collect();
        donors(need, true, &peers).map(|donors| donors[0].0)
    }

    #[test]
    fn an_engine_needs_one_sound_peer() {
        assert_eq!(best(AtLeast(10), &[FOLLOWER, LEADER]), Ok(1));
        assert_eq!(best(AtLeast(10), &[NO_WAL, LEADERLESS]), Ok(1));
        assert_eq!(best(AtLeast(11), &[Unknown, LEADERLESS]), Err(Obstacle::Behind));
        assert_eq!(best(AtLeast(0), &[Unknown, Unsupported]), Err(Obstacle::Unreachable));
        assert_eq!(best(AtLeast(0), &[NO_ENGINE, Unsupported]), Err(Obstacle::Unsupported));
        assert_eq!(best(AtLeast(0), &[NO_ENGINE, NO_WAL]), Err(Obstacle::AllDamaged));
        assert_eq!(best(AtLeast(0), &[]), Err(Obstacle::Alone));
    }

    #[test]
    fn a_wal_needs_a_quorum_of_the_others() {
        assert_eq!(best(Barrier, &[Unsupported, FOLLOWER]), Ok(1));
        assert_eq!(best(Barrier, &[NO_WAL, FOLLOWER, FOLLOWER, LEADER]), Ok(3));
        assert_eq!(best(Barrier, &[NO_ENGINE, LEADERLESS]), Err(Obstacle::NoLeader));
        assert_eq!(best(Barrier, &[NO_WAL, LEADER]), Err(Obstacle::NoMajority));
        assert_eq!(best(Barrier, &[LEADER]), Err(Obstacle::NoMajority));
    }

    #[test]
    fn learners_count_for_no_quorum() {
        let leader = Peer { is_voter: true, health: LEADER };
        assert!(donors(Barrier, false, &[leader]).is_ok());
        let learner = Peer { is_voter: false, health: FOLLOWER };
        assert_eq!(donors(Barrier, true, &[leader, learner]), Err(Obstacle::NoMajority));
    }
}
