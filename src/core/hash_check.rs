//! Decides from hashes whether the members hold the same data: docs/internals/etcd/api.md,
//! "Corruption checks".
//!
//! Two hashes can be compared only if they were taken at the same revision, under the same compact
//! revision. A hash that cannot be compared proves nothing: a member that is behind, or does not
//! answer, is not suspect.
//!
//! A difference does not show which side is damaged. So a majority of the voters decides, and the
//! member that compares counts like any other.

use std::collections::BTreeMap;

use super::compare::is_majority;
use super::mvcc::hash::KvHash;
use super::types::MemberId;

/// A hash, and the state of the member that computed it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemberHash {
    pub hash: KvHash,
    /// The newest revision of the member.
    pub newest: i64,
}

/// Why a member has no hash at a revision.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum NoHash {
    /// The peer has compacted the revision, so the requesting member is behind.
    #[error("required revision has been compacted")]
    Compacted,
    /// The peer has not reached the revision, so the peer is behind.
    #[error("required revision is a future revision")]
    Future,
    #[error("{0}")]
    Unreachable(String),
}

/// The answer of another member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerAnswer {
    pub id: MemberId,
    pub answer: Result<MemberHash, NoHash>,
}

/// The result of the startup comparison with a peer whose hash is missing or different.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InitialCheckResult {
    /// The peer has other data under the same compact revision.
    Different,
    /// The peer has other data under another compact revision, which proves nothing.
    OtherCompaction,
    /// The peer has not reached the revision.
    PeerBehind,
    /// The peer has compacted the revision away.
    LocalBehind,
    /// The peer did not answer.
    Silent,
}

/// Compares a member's own hash at its newest revision with a peer's, before the member starts
/// serving. Returns `None` if they are equal.
pub fn at_start(own: &MemberHash, peer: &PeerAnswer) -> Option<InitialCheckResult> {
    match &peer.answer {
        Ok(theirs) if theirs.hash.hash == own.hash.hash => None,
        Ok(theirs) if theirs.hash.compact_revision == own.hash.compact_revision => {
            Some(InitialCheckResult::Different)
        }
        Ok(_) => Some(InitialCheckResult::OtherCompaction),
        Err(NoHash::Future) => Some(InitialCheckResult::PeerBehind),
        Err(NoHash::Compacted) => Some(InitialCheckResult::LocalBehind),
        Err(NoHash::Unreachable(_)) => Some(InitialCheckResult::Silent),
    }
}

/// Whether a member may start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StartVerdict {
    /// No comparable hash differs.
    Agreed,
    /// Some peers differ, but the majority has this member's hash.
    InMajority,
    /// The majority has another hash.
    Outvoted,
    /// Hashes differ, and none has a majority.
    Undecided,
}

/// Tallies the comparable hashes, including the hash of member `local`. Only a majority of all
/// `voters` outvotes this member. To start, it needs only a majority of the voters that were
/// compared, because others may be down.
pub fn start_verdict(
    local: MemberId,
    own: &MemberHash,
    peers: &[PeerAnswer],
    voters: &[MemberId],
) -> StartVerdict {
    let mut groups = BTreeMap::from([(own.hash.hash, vec![local])]);
    for peer in peers {
        if let (Ok(theirs), None | Some(InitialCheckResult::Different)) =
            (&peer.answer, at_start(own, peer))
        {
            groups.entry(theirs.hash.hash).or_default().push(peer.id);
        }
    }
    let compared: Vec<_> =
        groups.values().flatten().copied().filter(|id| voters.contains(id)).collect();
    if groups.len() == 1 {
        StartVerdict::Agreed
    } else if is_majority(&groups[&own.hash.hash], &compared) {
        StartVerdict::InMajority
    } else if outvoted(&groups, voters).contains(&local) {
        StartVerdict::Outvoted
    } else {
        StartVerdict::Undecided
    }
}

/// The members to raise an alarm for, given groups with equal data: those outside the majority of
/// all `voters`, or 0 (the cluster) if groups differ and none is a majority.
fn outvoted<K>(groups: &BTreeMap<K, Vec<MemberId>>, voters: &[MemberId]) -> Vec<MemberId> {
    let is_majority = |group: &Vec<MemberId>| is_majority(group, voters);
    if groups.len() == 1 {
        Vec::new()
    } else if groups.values().any(is_majority) {
        groups.values().filter(|group| !is_majority(group)).flatten().copied().collect()
    } else {
        vec![MemberId(0)]
    }
}

/// How a member differs from the leader's first hash in the periodic check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MismatchKind {
    /// The leader hashed the same revision twice and got different results.
    OwnHashChanged,
    /// The member is ahead of the leader, although the leader has everything that is committed.
    RevisionAhead,
    CompactRevisionAhead,
    /// The member has other data under the same compact revision.
    HashDiffers,
}

/// A member that differs from the leader's first hash. The damaged member may be the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Mismatch {
    pub id: MemberId,
    pub why: MismatchKind,
}

/// The result of a periodic check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeriodicVerdict {
    pub suspects: Vec<Mismatch>,
    /// The members to raise an alarm for: those outside the majority, or 0 (the cluster) if there
    /// is no majority.
    pub alarm: Vec<MemberId>,
    /// There are peers, and each has answered with the leader's hash.
    pub is_unanimous: bool,
}

/// Evaluates the leader's periodic check. `first` and `second` are the leader's own hashes before
/// and after it queried its peers. A read index lies between them, so `second` covers everything
/// that any member had applied when it answered.
pub fn periodic(
    leader: MemberId,
    first: &MemberHash,
    second: &MemberHash,
    peers: &[PeerAnswer],
    voters: &[MemberId],
) -> PeriodicVerdict {
    let suspects = suspects(leader, first, second, peers);
    let is_suspect = |id| suspects.iter().any(|suspect| suspect.id == id);
    // Suspects are grouped by their data. `None` is the leader's group.
    let mut groups = BTreeMap::from([(None, vec![leader])]);
    for peer in peers {
        let Ok(MemberHash { hash, .. }) = &peer.answer else { continue };
        let data = is_suspect(peer.id).then_some((hash.compact_revision, hash.hash));
        if data.is_some() || hash.compact_revision == first.hash.compact_revision {
            groups.entry(data).or_default().push(peer.id);
        }
    }
    let members = peers.len() + 1;
    // A leader whose own hashes disagree is blamed without a vote.
    let alarm = if is_suspect(leader) { vec![leader] } else { outvoted(&groups, voters) };
    let is_unanimous = alarm.is_empty() && members > 1 && groups[&None].len() == members;
    PeriodicVerdict { suspects, alarm, is_unanimous }
}

fn suspects(
    leader: MemberId,
    first: &MemberHash,
    second: &MemberHash,
    peers: &[PeerAnswer],
) -> Vec<Mismatch> {
    let mut suspects = Vec::new();
    let compacted = (first.hash.compact_revision, second.hash.compact_revision);
    if second.hash.hash != first.hash.hash
        && second.newest == first.newest
        && compacted.0 == compacted.1
    {
        suspects.push(Mismatch { id: leader, why: MismatchKind::OwnHashChanged });
    }
    for peer in peers {
        let Ok(theirs) = &peer.answer else { continue };
        let mut suspect = |why| suspects.push(Mismatch { id: peer.id, why });
        if theirs.newest > second.newest {
            suspect(MismatchKind::RevisionAhead);
        }
        if theirs.hash.compact_revision > compacted.1 {
            suspect(MismatchKind::CompactRevisionAhead);
        }
        if theirs.hash.compact_revision == compacted.0 && theirs.hash.hash != first.hash.hash {
            suspect(MismatchKind::HashDiffers);
        }
    }
    suspects
}

/// The result of comparing a compaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CompactionVerdict {
    /// Every member has this hash.
    Agreed,
    /// All comparable members agree, but some could not be compared. An older compaction may cover
    /// them.
    Incomplete,
    /// The members by hash, and the members to raise an alarm for: those outside the majority, or 0
    /// (the cluster) if there is no majority.
    Different { groups: BTreeMap<u32, Vec<MemberId>>, alarm: Vec<MemberId> },
}

/// The leader's check of compaction hashes. It works from the newest compaction to older ones,
/// until one gives a definite result. A compaction on which all members agree is not compared
/// again.
#[derive(Default, Debug)]
pub struct CompactionCheck {
    /// The newest revision that all members agreed on.
    agreed: Option<i64>,
}

impl CompactionCheck {
    /// Returns the hashes that still have to be compared, in their original order.
    pub fn open(&self, hashes: impl IntoIterator<Item = KvHash>) -> Vec<KvHash> {
        hashes.into_iter().filter(|hash| self.agreed < Some(hash.revision)).collect()
    }

    /// Compares the hash of a compaction. Older compactions matter only if the result is
    /// `Incomplete`.
    pub fn compare(
        &mut self,
        leader: MemberId,
        own: &KvHash,
        peers: &[PeerAnswer],
        voters: &[MemberId],
    ) -> CompactionVerdict {
        let mut groups = BTreeMap::from([(own.hash, vec![leader])]);
        let mut compared = 0;
        for peer in peers {
            let Ok(theirs) = &peer.answer else { continue };
            if theirs.hash.compact_revision == own.compact_revision {
                compared += 1;
                groups.entry(theirs.hash.hash).or_default().push(peer.id);
            }
        }
        if groups.len() == 1 {
            if compared < peers.len() {
                return CompactionVerdict::Incomplete;
            }
            self.agreed = self.agreed.max(Some(own.revision));
            return CompactionVerdict::Agreed;
        }
        let alarm = outvoted(&groups, voters);
        CompactionVerdict::Different { groups, alarm }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: MemberId = MemberId(1);

    /// A hash taken at revision 10.
    fn hashed(hash: u32, compact_revision: i64, newest: i64) -> MemberHash {
        MemberHash { hash: KvHash { hash, compact_revision, revision: 10 }, newest }
    }

    fn peer(id: u64, answer: Result<MemberHash, NoHash>) -> PeerAnswer {
        PeerAnswer { id: MemberId(id), answer }
    }

    fn voters(count: usize) -> Vec<MemberId> {
        (1..).map(MemberId).take(count).collect()
    }

    fn silent() -> Result<MemberHash, NoHash> {
        Err(NoHash::Unreachable("refused".to_string()))
    }

    #[test]
    fn a_peer_differs_only_under_the_same_compact_revision() {
        let own = hashed(7, 3, 10);
        for (answer, expected) in [
            (Ok(hashed(7, 3, 10)), None),
            // Equal hashes match, even if the revisions differ.
            (Ok(hashed(7, 5, 12)), None),
            (Ok(hashed(8, 3, 12)), Some(InitialCheckResult::Different)),
            (Ok(hashed(8, 4, 12)), Some(InitialCheckResult::OtherCompaction)),
            (Err(NoHash::Future), Some(InitialCheckResult::PeerBehind)),
            (Err(NoHash::Compacted), Some(InitialCheckResult::LocalBehind)),
            (silent(), Some(InitialCheckResult::Silent)),
        ] {
            assert_eq!(at_start(&own, &peer(2, answer.clone())), expected, "{answer:?}");
        }
    }

    #[test]
    fn the_periodic_check_suspects_who_cannot_be_right() {
        use MismatchKind::*;
        let own = hashed(7, 3, 10);
        for (second, answers, expected) in [
            (own, vec![Ok(own), Ok(own)], vec![]),
            // There are no other members.
            (own, vec![], vec![]),
            (own, vec![silent(), Err(NoHash::Future), Err(NoHash::Compacted)], vec![]),
            // The leader's own data changed without a write or a compaction...
            (hashed(8, 3, 10), vec![Ok(own)], vec![(1, OwnHashChanged)]),
            // ...or with one.
            (hashed(8, 3, 11), vec![Ok(own)], vec![]),
            (hashed(8, 4, 10), vec![Ok(own)], vec![]),
            // A peer that has applied the latest writes, and a peer that has not.
            (hashed(9, 3, 12), vec![Ok(hashed(7, 3, 12)), Ok(own)], vec![]),
            (own, vec![Ok(hashed(7, 3, 11)), Ok(own)], vec![(2, RevisionAhead)]),
            // A compaction that only the peer has made, and a compaction that the leader has made
            // by now.
            (own, vec![Ok(hashed(9, 4, 10))], vec![(2, CompactRevisionAhead)]),
            (hashed(9, 4, 10), vec![Ok(hashed(9, 4, 10))], vec![]),
            // A peer that has not compacted yet proves nothing.
            (own, vec![Ok(hashed(9, 2, 10))], vec![]),
            (own, vec![Ok(own), Ok(hashed(8, 3, 10))], vec![(3, HashDiffers)]),
            (
                own,
                vec![Ok(hashed(8, 3, 11)), Ok(hashed(8, 3, 9))],
                vec![(2, RevisionAhead), (2, HashDiffers), (3, HashDiffers)],
            ),
        ] {
            let peers: Vec<_> =
                answers.into_iter().zip(2..).map(|(answer, id)| peer(id, answer)).collect();
            let suspects =
                periodic(LEADER, &own, &second, &peers, &voters(peers.len() + 1)).suspects;
            let expected: Vec<_> =
                expected.into_iter().map(|(id, why)| Mismatch { id: MemberId(id), why }).collect();
            assert_eq!(suspects, expected, "{second:?} {peers:?}");
        }
    }

    #[test]
    fn compactions_alarm_the_minority_or_the_cluster() {
        use CompactionVerdict::*;
        let own = hashed(7, 3, 20);
        let other = |hash| Ok(hashed(hash, 3, 20));
        let behind = || Err(NoHash::Future);
        let ids = |ids: &[u64]| ids.iter().copied().map(MemberId).collect::<Vec<_>>();
        let different = |groups: &[(u32, &[u64])], alarm: &[u64]| Different {
            groups: groups.iter().map(|(hash, members)| (*hash, ids(members))).collect(),
            alarm: ids(alarm),
        };
        for (answers, expected) in [
            (vec![other(7), other(7)], Agreed),
            (vec![other(7), silent()], Incomplete),
            (vec![behind(), silent()], Incomplete),
            // Hashes under different compact revisions cannot be compared.
            (vec![Ok(hashed(8, 2, 20)), other(7)], Incomplete),
            (vec![other(8), other(7)], different(&[(7, &[1, 3]), (8, &[2])], &[2])),
            // The leader itself is the minority.
            (vec![other(8), other(8)], different(&[(7, &[1]), (8, &[2, 3])], &[1])),
            // A quorum is a majority of all members, not of the members that answered.
            (vec![other(8), silent()], different(&[(7, &[1]), (8, &[2])], &[0])),
            (vec![other(8), other(9)], different(&[(7, &[1]), (8, &[2]), (9, &[3])], &[0])),
            (vec![other(8)], different(&[(7, &[1]), (8, &[2])], &[0])),
            (
                vec![other(7), other(8), other(7), other(9)],
                different(&[(7, &[1, 2, 4]), (8, &[3]), (9, &[5])], &[3, 5]),
            ),
        ] {
            let peers: Vec<_> =
                answers.into_iter().zip(2..).map(|(answer, id)| peer(id, answer)).collect();
            let mut check = CompactionCheck::default();
            assert_eq!(
                check.compare(LEADER, &own.hash, &peers, &voters(peers.len() + 1)),
                expected,
                "{peers:?}"
            );
            let settled = check.open([own.hash]).is_empty();
            assert_eq!(settled, expected == Agreed, "{peers:?}");
        }
    }

    #[test]
    fn what_was_agreed_on_is_not_compared_again() {
        let at = |revision| KvHash { hash: 1, compact_revision: revision - 1, revision };
        let answer = |hash: KvHash| peer(2, Ok(MemberHash { hash, newest: 90 }));
        let mut check = CompactionCheck::default();
        assert_eq!(check.open([at(9), at(6), at(3)]), [at(9), at(6), at(3)]);
        assert_eq!(
            check.compare(LEADER, &at(6), &[answer(at(6))], &voters(2)),
            CompactionVerdict::Agreed
        );
        assert_eq!(check.open([at(9), at(6), at(3)]), [at(9)]);
        // Agreeing on an older compaction does not reopen the later ones.
        assert_eq!(
            check.compare(LEADER, &at(3), &[answer(at(3))], &voters(2)),
            CompactionVerdict::Agreed
        );
        assert_eq!(check.open([at(9), at(6), at(3)]), [at(9)]);
    }

    fn peers(answers: Vec<Result<MemberHash, NoHash>>) -> Vec<PeerAnswer> {
        answers.into_iter().zip(2..).map(|(answer, id)| peer(id, answer)).collect()
    }

    #[test]
    fn the_majority_of_the_compared_hashes_decides_about_a_start() {
        use StartVerdict::*;
        let with = |hash| Ok(hashed(hash, 3, 10));
        for (answers, expected) in [
            (vec![], Agreed),
            (vec![silent(), Ok(hashed(8, 4, 10))], Agreed),
            (vec![with(7), with(7)], Agreed),
            (vec![with(8), with(7)], InMajority),
            (vec![with(8), with(7), silent(), silent()], InMajority),
            (vec![with(8), with(8)], Outvoted),
            (vec![with(7), with(8), with(8), with(8)], Outvoted),
            (vec![with(8), silent()], Undecided),
            (vec![with(8), with(8), silent(), silent()], Undecided),
            (vec![with(8), with(9)], Undecided),
        ] {
            let peers = peers(answers);
            assert_eq!(
                start_verdict(LEADER, &hashed(7, 3, 10), &peers, &voters(peers.len() + 1)),
                expected,
                "{peers:?}"
            );
        }
    }

    #[test]
    fn learners_that_copied_a_damaged_voter_do_not_outvote_the_others() {
        let (own, voters) = (hashed(7, 3, 10), voters(3));
        let peers = peers([7, 8, 8, 8].map(|hash| Ok(hashed(hash, 3, 10))).into());
        let damaged = [3, 4, 5].map(MemberId);
        assert_eq!(start_verdict(LEADER, &own, &peers, &voters), StartVerdict::InMajority);
        assert_eq!(periodic(LEADER, &own, &own, &peers, &voters).alarm, damaged);
        let verdict = CompactionCheck::default().compare(LEADER, &own.hash, &peers, &voters);
        assert!(matches!(verdict, CompactionVerdict::Different { alarm, .. } if alarm == damaged));
    }

    #[test]
    fn the_periodic_check_alarms_the_minority_or_the_cluster() {
        let own = hashed(7, 3, 10);
        let with = |hash| Ok(hashed(hash, 3, 10));
        let (ahead, compacted) = (|| Ok(hashed(7, 3, 11)), || Ok(hashed(9, 4, 10)));
        for (second, answers, alarm, is_unanimous) in [
            (own, vec![with(7), with(7)], vec![], true),
            (own, vec![], vec![], false),
            (own, vec![with(7), silent()], vec![], false),
            (own, vec![with(7), Ok(hashed(9, 2, 10))], vec![], false),
            (own, vec![with(7), with(8)], vec![3], false),
            (own, vec![ahead(), with(7)], vec![2], false),
            (own, vec![with(8), with(7), with(9), with(7)], vec![2, 4], false),
            // The leader has other data, has lost a revision or a compaction, or contradicts
            // itself.
            (own, vec![with(8), Ok(hashed(8, 3, 11))], vec![1], false),
            (own, vec![ahead(), ahead()], vec![1], false),
            (own, vec![compacted(), compacted()], vec![1], false),
            (hashed(8, 3, 10), vec![with(7), with(7)], vec![1], false),
            (own, vec![with(8), silent()], vec![0], false),
            (own, vec![with(8), with(9)], vec![0], false),
        ] {
            let peers = peers(answers);
            let verdict = periodic(LEADER, &own, &second, &peers, &voters(peers.len() + 1));
            let alarm: Vec<_> = alarm.into_iter().map(MemberId).collect();
            assert_eq!((verdict.alarm, verdict.is_unanimous), (alarm, is_unanimous), "{peers:?}");
        }
    }
}
