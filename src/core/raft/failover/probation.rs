//! Remembers which members have failed, so that leadership is not transferred to them too soon.
//!
//! Every leader change extends all leases. If leadership kept returning to a preferred member that
//! fails again and again, no lease would ever expire. So the probation doubles each time that such
//! a member loses leadership.
//!
//! The record has to outlast any one leader, so every member keeps it. Only a leader sees the
//! health of its followers, so it sends them its record with the heartbeats. The record travels as
//! an entry of `MsgHeartbeat`, which etcd and the raft crate ignore.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};

const MINUTE_MS: u64 = 60_000;
/// The probation doubles up to 512 minutes.
const LOSSES_MAX: u8 = 10;
/// A member's leadership losses are forgotten once it has been healthy for this long, so that
/// nightly restarts do not add up.
const FORGOTTEN_AFTER_MS: u64 = 12 * 60 * MINUTE_MS;
const TAG: &[u8] = b"probations";
/// The encoded size of a record: the member ID, `losses` and `healthy_ms`.
const RECORD_BYTES: usize = 8 + 1 + 8;

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct Record {
    /// How often the member has lost leadership to a member with a lower priority.
    losses: u8,
    /// How long the member has been healthy. This is in milliseconds rather than ticks, because
    /// members may have different heartbeat intervals.
    healthy_ms: u64,
}

impl Record {
    fn is_on_probation(self) -> bool {
        self.healthy_ms < MINUTE_MS << self.losses.saturating_sub(1)
    }
}

pub struct Probations {
    tick_ms: u64,
    by_member: BTreeMap<u64, Record>,
    /// How long this member has been in contact with the cluster. It knows nothing about earlier
    /// failures of other members.
    observed_ms: u64,
}

impl Probations {
    /// In a cluster that `is_new`, nobody has failed yet.
    pub fn new(ticks_per_minute: usize, is_new: bool) -> Self {
        Probations {
            tick_ms: MINUTE_MS.div_ceil(ticks_per_minute.max(1) as u64),
            by_member: BTreeMap::new(),
            observed_ms: if is_new { MINUTE_MS } else { 0 },
        }
    }

    /// Advances by one tick. Call this only while there is a leader, since nobody monitors the
    /// members' health otherwise.
    pub fn tick(&mut self, voters: &[u64]) {
        self.observed_ms += self.tick_ms;
        self.by_member.retain(|id, record| {
            record.healthy_ms += self.tick_ms;
            let has_losses = record.losses > 0 && record.healthy_ms < FORGOTTEN_AFTER_MS;
            voters.contains(id) && (has_losses || record.is_on_probation())
        });
    }

    /// Records that this member cannot reach a quorum, and so misses the failures of others.
    pub fn lost_touch(&mut self) {
        self.observed_ms = 0;
    }

    /// Restarts the probation of `id`.
    pub fn failed(&mut self, id: u64) {
        self.by_member.entry(id).or_default().healthy_ms = 0;
    }

    /// Like [`Probations::failed`], but also counts a loss. Use it for a former leader to which
    /// leadership is going to return.
    pub fn lost_leadership(&mut self, id: u64) {
        let record = self.by_member.entry(id).or_default();
        *record = Record { losses: LOSSES_MAX.min(record.losses + 1), healthy_ms: 0 };
    }

    pub fn is_on_probation(&self, id: u64) -> bool {
        self.observed_ms < MINUTE_MS
            || self.by_member.get(&id).is_some_and(|record| record.is_on_probation())
    }

    /// Returns the record for the followers, unless it is empty.
    pub fn encode(&self) -> Option<Bytes> {
        if self.by_member.is_empty() {
            return None;
        }
        let mut bytes = TAG.to_vec();
        for (id, record) in &self.by_member {
            bytes.put_u64(*id);
            bytes.put_u8(record.losses);
            bytes.put_u64(record.healthy_ms);
        }
        Some(bytes.into())
    }

    /// Merges a record that a leader has sent. The more pessimistic values win, since the leader
    /// may have restarted. Ignores any other `data`.
    pub fn merge(&mut self, data: &[u8], voters: &[u64]) {
        let records = data.strip_prefix(TAG).filter(|it| it.len().is_multiple_of(RECORD_BYTES));
        for record in records.unwrap_or_default().as_chunks::<RECORD_BYTES>().0 {
            let mut bytes = &record[..];
            let id = bytes.get_u64();
            let losses = bytes.get_u8().min(LOSSES_MAX);
            let healthy_ms = bytes.get_u64().min(FORGOTTEN_AFTER_MS);
            if voters.contains(&id) {
                let own = self.by_member.entry(id).or_insert(Record { losses, healthy_ms });
                own.losses = own.losses.max(losses);
                own.healthy_ms = own.healthy_ms.min(healthy_ms);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOTERS: [u64; 3] = [1, 2, 3];

    /// Lets the probation of member 1 pass, and returns its length. A tick is a minute here.
    fn serve(probations: &mut Probations) -> usize {
        std::iter::from_fn(|| probations.is_on_probation(1).then(|| probations.tick(&VOTERS)))
            .count()
    }

    /// Returns the record of a member that has only received the record of `leader`.
    fn follower_of(leader: &Probations) -> Probations {
        let mut follower = Probations::new(1, true);
        follower.merge(&leader.encode().unwrap_or_default(), &VOTERS);
        follower
    }

    #[test]
    fn the_probation_doubles_across_leaders_until_twelve_hours_of_health() {
        let mut probations = Probations::new(1, true);
        assert_eq!(serve(&mut probations), 0);
        for minutes in [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 512] {
            probations.lost_leadership(1);
            probations = follower_of(&probations);
            assert!(!probations.is_on_probation(2));
            assert_eq!(serve(&mut probations), minutes);
        }
        (512..12 * 60).for_each(|_| probations.tick(&VOTERS));
        assert_eq!(probations.encode(), None);
    }

    #[test]
    fn a_failure_as_a_follower_restarts_the_probation_without_doubling_it() {
        let mut probations = Probations::new(1, true);
        for minutes in [1, 1, 2] {
            probations.failed(1);
            assert_eq!(serve(&mut probations), minutes);
            probations.lost_leadership(1);
        }
    }

    #[test]
    fn a_member_that_was_away_trusts_nobody_for_a_minute() {
        let mut probations = Probations::new(1, false);
        assert_eq!(serve(&mut probations), 1);
        probations.lost_touch();
        assert_eq!(serve(&mut probations), 1);
    }

    #[test]
    fn a_leader_that_knows_less_erases_nothing() {
        let mut probations = Probations::new(1, true);
        (0..3).for_each(|_| probations.lost_leadership(1));
        let mut restarted = Probations::new(1, false);
        restarted.failed(1);
        probations.merge(&restarted.encode().unwrap(), &VOTERS);
        assert_eq!(serve(&mut probations), 4);
    }

    #[test]
    fn malformed_data_and_strangers_are_ignored() {
        let mut probations = Probations::new(1, true);
        let record = |id: u64| [TAG, &id.to_be_bytes(), &[0xff], &[0xff; 8]].concat();
        for data in [&b""[..], TAG, &record(1)[..20], &record(1)[1..], &record(9)] {
            probations.merge(data, &VOTERS);
            assert_eq!(probations.encode(), None);
        }
        probations.merge(&record(1), &VOTERS);
        probations.tick(&VOTERS);
        assert_eq!(probations.encode(), None);
    }
}
