//! Decides which membership changes may be proposed, and why a proposal timed out.
//!
//! The strict reconfiguration check refuses a change that would cost the cluster its quorum. It
//! uses the view of the member that received the request. The change itself is checked again when
//! it is applied, in the same way on every member.

use crate::cluster::membership::Membership;
use crate::types::{Index, MemberId};

/// Why a change is refused before it is proposed.
#[derive(thiserror::Error, Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReconfigError {
    #[error("re-configuration failed due to not enough started members")]
    NotEnoughStarted,
    #[error("unhealthy cluster")]
    Unhealthy,
}

/// The quality of the connection between the deciding member and another member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Connectivity {
    None,
    /// The member has reported that its disk is stalled. This can also be the deciding member.
    Stalled,
    /// The connection is younger than [`STABLE_AFTER`].
    Recent,
    /// The connection has been up for 5 s without interruption, or the member is the deciding
    /// member itself.
    Stable,
}

/// The age at which a connection counts as stable, so that a change may rely on it.
pub const STABLE_AFTER: std::time::Duration = std::time::Duration::from_secs(5);

/// A learner may be promoted when it has this percentage of the leader's log.
const READY_PERCENT: u128 = 90;

/// The majority of `n` voters.
pub fn quorum(n: usize) -> usize {
    n / 2 + 1
}

fn voters(members: &Membership) -> impl Iterator<Item = &crate::cluster::membership::MemberRecord> {
    members.members().filter(|member| !member.is_learner)
}

/// Counts the voters, other than `but`, that have published their name. The others have never run.
fn started(members: &Membership, but: Option<MemberId>) -> usize {
    voters(members).filter(|m| !m.name.is_empty() && Some(MemberId(m.id)) != but).count()
}

fn stable(members: &Membership, contact: impl Fn(MemberId) -> Connectivity) -> usize {
    voters(members)
        .filter(|m| match contact(MemberId(m.id)) {
            Connectivity::Stable => true,
            Connectivity::Stalled => false,
            Connectivity::None | Connectivity::Recent => m.id == members.local.0,
        })
        .count()
}

/// Whether a member may be added.
///
/// # Errors
/// `NotEnoughStarted` if too few voters have started for a quorum of the enlarged cluster;
/// `Unhealthy`.
pub fn may_add(
    members: &Membership,
    learner: bool,
    contact: impl Fn(MemberId) -> Connectivity,
) -> Result<(), ReconfigError> {
    let now = voters(members).count();
    let started = started(members, None);
    // A cluster of one may grow: it has to pass through two to get its redundancy back.
    let growing_from_one = now == 1 && started == 1;
    if !learner && !growing_from_one && started < quorum(now + 1) {
        return Err(ReconfigError::NotEnoughStarted);
    }
    if now > 1 && stable(members, contact) < quorum(now + 1) {
        return Err(ReconfigError::Unhealthy);
    }
    Ok(())
}

/// Whether member `id` may be removed.
///
/// # Errors
/// `NotEnoughStarted`, `Unhealthy`: the remaining members might have no quorum.
pub fn may_remove(
    members: &Membership,
    id: MemberId,
    contact: impl Fn(MemberId) -> Connectivity,
) -> Result<(), ReconfigError> {
    if members.get(id).is_some_and(|member| member.is_learner) {
        return Ok(());
    }
    let now = voters(members).count();
    let left = voters(members).filter(|member| member.id != id.0).count();
    if started(members, Some(id)) < quorum(left) {
        return Err(ReconfigError::NotEnoughStarted);
    }
    // Removing a member that is down takes no active voter away.
    if id != members.local && contact(id) == Connectivity::None {
        return Ok(());
    }
    // A member whose engine is stalled still votes, so the others must have a quorum without it.
    if contact(id) == Connectivity::Stalled {
        let has_quorum = stable(members, contact) >= quorum(left);
        return if has_quorum { Ok(()) } else { Err(ReconfigError::Unhealthy) };
    }
    let active = stable(members, contact).saturating_sub(1);
    if active < 1 + now.saturating_sub(1) / 2 {
        return Err(ReconfigError::Unhealthy);
    }
    Ok(())
}

/// Whether a learner may become a voter, apart from the state of its raft log.
///
/// # Errors
/// `NotEnoughStarted`.
pub fn may_promote(members: &Membership) -> Result<(), ReconfigError> {
    // The learner counts as started, because it has caught up.
    if started(members, None) + 1 < quorum(voters(members).count() + 1) {
        return Err(ReconfigError::NotEnoughStarted);
    }
    Ok(())
}

/// Whether a learner whose log ends at `matched` is close enough to a leader whose log ends at
/// `leader`.
pub fn is_ready(matched: Index, leader: Index) -> bool {
    u128::from(matched.0) * 100 >= u128::from(leader.0) * READY_PERCENT
}

/// Why a proposal that raft may have accepted timed out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TimeoutCause {
    /// There was no known leader at any time, so the proposal did not reach the raft log.
    NeverProposed,
    /// The proposal was made while the cluster was losing its leader.
    LeaderFailed,
    /// The leader, or the leader's quorum, was out of reach.
    ConnectionLost,
    Slow,
}

/// The leadership state when a proposal times out. All times are milliseconds on the same clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Leadership {
    /// The leader; 0 if there is no known leader.
    pub leader: MemberId,
    /// The time at which `leader`, or the last lost leader, became known.
    pub elected_ms: Option<u64>,
    /// The time at which the last leader was lost; `None` if no leader was lost yet.
    pub lost_ms: Option<u64>,
}

/// Returns why a proposal made at `start_ms` timed out. `since` returns the time since which a
/// member has been continuously reachable.
pub fn timeout_cause(
    members: &Membership,
    now: Leadership,
    start_ms: u64,
    election_ms: u64,
    since: impl Fn(MemberId) -> Option<u64>,
) -> TimeoutCause {
    let led_meanwhile = match (now.leader.0, now.lost_ms) {
        (0, lost) => lost.is_some_and(|lost| lost > start_ms),
        _ => true,
    };
    if !led_meanwhile {
        return TimeoutCause::NeverProposed;
    }
    if let Some(elected) = now.elected_ms
        && start_ms < elected
        && start_ms > elected.saturating_sub(2 * election_ms)
    {
        return TimeoutCause::LeaderFailed;
    }
    let reached = |id: MemberId| since(id).is_some_and(|since| since < start_ms);
    let lost = if now.leader.0 == 0 {
        false
    } else if now.leader == members.local {
        let others = members.members().filter(|member| member.id != members.local.0);
        1 + others.filter(|member| reached(MemberId(member.id))).count()
            < quorum(members.members().len())
    } else {
        !reached(now.leader)
    };
    if lost { TimeoutCause::ConnectionLost } else { TimeoutCause::Slow }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::membership::MemberRecord;
    use crate::types::ClusterId;

    /// Builds members with IDs from 1; the local member is 1. `s` is a started voter, `n` a voter
    /// that never ran, `l` a learner.
    fn members(kinds: &str) -> Membership {
        let mut members = Membership::new(ClusterId(1), MemberId(1), 8);
        let list = kinds.chars().zip(1..).map(|(kind, id)| MemberRecord {
            id,
            peer_urls: vec![format!("http://h{id}:1")],
            is_learner: kind == 'l',
            name: if kind == 'n' { String::new() } else { format!("m{id}") },
            client_urls: Vec::new(),
        });
        members.restore(list.collect::<Vec<_>>(), []);
        members
    }

    /// The contact of each member: `S` is stable, `R` recent, `H` hung, `-` no connection.
    fn contact(text: &str) -> impl Fn(MemberId) -> Connectivity + '_ {
        |id| match text.as_bytes().get(id.0 as usize - 1) {
            Some(b'S') => Connectivity::Stable,
            Some(b'R') => Connectivity::Recent,
            Some(b'H') => Connectivity::Stalled,
            _ => Connectivity::None,
        }
    }

    const STARTED: Result<(), ReconfigError> = Err(ReconfigError::NotEnoughStarted);
    const UNHEALTHY: Result<(), ReconfigError> = Err(ReconfigError::Unhealthy);

    #[test]
    fn additions() {
        for (kinds, seen, voter, learner) in [
            ("s", "-", Ok(()), Ok(())),
            // A single voter that has not published its name yet.
            ("n", "-", STARTED, Ok(())),
            ("ss", "-S", Ok(()), Ok(())),
            ("ss", "-R", UNHEALTHY, UNHEALTHY),
            ("ss", "--", UNHEALTHY, UNHEALTHY),
            ("sn", "--", STARTED, UNHEALTHY),
            ("sn", "-S", STARTED, Ok(())),
            // Four voters need three.
            ("sss", "-SS", Ok(()), Ok(())),
            ("sss", "-S-", UNHEALTHY, UNHEALTHY),
            ("sss", "-SR", UNHEALTHY, UNHEALTHY),
            ("sss", "-SH", UNHEALTHY, UNHEALTHY),
            ("sss", "HSS", UNHEALTHY, UNHEALTHY),
            ("ssn", "-SS", STARTED, Ok(())),
            // Five voters need three.
            ("ssss", "-SS-", Ok(()), Ok(())),
            ("sssn", "-SS-", Ok(()), Ok(())),
            ("ssss", "-S--", UNHEALTHY, UNHEALTHY),
            // Learners count neither towards the cluster's size nor towards its quorum.
            ("sl", "--", Ok(()), Ok(())),
            ("ssl", "-RS", UNHEALTHY, UNHEALTHY),
            ("sssl", "-SS-", Ok(()), Ok(())),
        ] {
            assert_eq!(may_add(&members(kinds), false, contact(seen)), voter, "{kinds} {seen}");
            assert_eq!(may_add(&members(kinds), true, contact(seen)), learner, "{kinds} {seen}");
        }
    }

    #[test]
    fn removals() {
        for (kinds, seen, id, result) in [
            ("s", "-", 1, STARTED),
            // The ID is not a member's. That error is reported when the change is applied.
            ("s", "-", 9, Ok(())),
            ("sl", "--", 2, Ok(())),
            ("ss", "-S", 1, Ok(())),
            ("ss", "-S", 2, Ok(())),
            ("ss", "-R", 1, UNHEALTHY),
            ("ss", "-R", 2, UNHEALTHY),
            ("ss", "--", 2, Ok(())),
            ("sn", "--", 2, Ok(())),
            ("sn", "--", 1, STARTED),
            ("sss", "-SS", 2, Ok(())),
            ("sss", "-SS", 1, Ok(())),
            ("sss", "-S-", 2, UNHEALTHY),
            ("sss", "-S-", 1, UNHEALTHY),
            ("sss", "-S-", 3, Ok(())),
            ("sss", "-RS", 2, UNHEALTHY),
            ("sss", "-SH", 2, UNHEALTHY),
            ("sss", "-SH", 3, Ok(())),
            ("sss", "-H-", 2, UNHEALTHY),
            ("sss", "HSS", 2, UNHEALTHY),
            ("sss", "HSS", 1, Ok(())),
            ("ssn", "-S-", 3, Ok(())),
            ("ssn", "-S-", 2, STARTED),
            ("sssss", "-SSS-", 2, Ok(())),
            ("sssss", "-SS--", 2, UNHEALTHY),
            ("sssss", "-SS--", 5, Ok(())),
        ] {
            let checked = may_remove(&members(kinds), MemberId(id), contact(seen));
            assert_eq!(checked, result, "{kinds} {seen} {id}");
        }
    }

    #[test]
    fn promotions() {
        for (kinds, result) in [
            ("sl", Ok(())),
            ("nl", STARTED),
            ("snl", Ok(())),
            ("ssnl", Ok(())),
            ("snnl", STARTED),
            ("ssnnl", Ok(())),
        ] {
            assert_eq!(may_promote(&members(kinds)), result, "{kinds}");
        }
        for (matched, leader, ready) in
            [(0, 0, true), (9, 10, true), (8, 10, false), (89, 100, false), (90, 100, true)]
        {
            assert_eq!(is_ready(Index(matched), Index(leader)), ready, "{matched} of {leader}");
        }
        assert!(!is_ready(Index(u64::MAX / 2), Index(u64::MAX)));
    }

    #[test]
    fn silences() {
        let elected = Some(10_000);
        let led = |leader, elected_ms, lost_ms| Leadership {
            leader: MemberId(leader),
            elected_ms,
            lost_ms,
        };
        let always = |_| Some(0);
        let never = |_| None;
        let three = members("sss");
        for (now, start, reached, why) in [
            (led(0, None, None), 1, true, TimeoutCause::NeverProposed),
            (led(0, elected, Some(20_000)), 21_000, true, TimeoutCause::NeverProposed),
            // The leader was lost while the proposal waited, so its outcome is unknown.
            (led(0, elected, Some(20_000)), 19_000, true, TimeoutCause::Slow),
            (led(2, elected, Some(9_000)), 9_500, true, TimeoutCause::LeaderFailed),
            (led(2, elected, Some(9_000)), 8_001, false, TimeoutCause::LeaderFailed),
            (led(2, elected, Some(9_000)), 8_000, true, TimeoutCause::Slow),
            (led(2, elected, None), 10_000, true, TimeoutCause::Slow),
            (led(2, elected, None), 11_000, false, TimeoutCause::ConnectionLost),
            (led(1, elected, None), 11_000, true, TimeoutCause::Slow),
            (led(1, elected, None), 11_000, false, TimeoutCause::ConnectionLost),
        ] {
            let since = |id: MemberId| if reached { always(id) } else { never(id) };
            assert_eq!(timeout_cause(&three, now, start, 1000, since), why, "{now:?} {start}");
        }
        // The leader is connected, but the connection is younger than the proposal.
        let late = |_| Some(11_500);
        let now = led(2, elected, None);
        assert_eq!(timeout_cause(&three, now, 11_000, 1000, late), TimeoutCause::ConnectionLost);
        let alone = led(1, elected, None);
        assert_eq!(timeout_cause(&members("s"), alone, 11_000, 1000, never), TimeoutCause::Slow);
    }
}
