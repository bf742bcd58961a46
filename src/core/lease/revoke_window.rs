//! Paces the revokes of expired leases by the speed at which the cluster applies them.

use super::{LeaseTable, Lessor};
use crate::types::{LeaseId, Uptime};

/// The most revokes in flight, and so the most that a client's write has to wait behind.
pub const REVOKES_IN_FLIGHT: usize = 64;
/// No further revoke starts while the revokes in flight cover at least this many keys.
const KEYS_IN_FLIGHT: usize = 1000;
/// The most revokes per tick if the cluster has an etcd member; this is etcd's own rate. etcd
/// fsyncs its database for each revoke, and a leader does not learn how far a follower has applied.
/// With only the in-flight window, the etcd member would fall behind until it refuses its clients.
pub const EXPIRED_PER_TICK: usize = 500;

/// Revokes that are proposed together.
#[derive(PartialEq, Eq, Default, Debug)]
pub struct RevokeBatch {
    pub leases: Vec<LeaseId>,
    keys: usize,
}

/// Tracks the revokes in flight. No revoke starts before the first tick.
#[derive(Default, Debug)]
pub struct RevokeWindow {
    leases: usize,
    keys: usize,
    /// The number of revokes that may still start before the next tick.
    allowance: usize,
}

impl RevokeWindow {
    /// Refills the allowance. Call this every [`EXPIRY_TICK_MS`](super::EXPIRY_TICK_MS).
    pub fn tick(&mut self, has_etcd_member: bool) {
        self.allowance = if has_etcd_member { EXPIRED_PER_TICK } else { usize::MAX };
    }

    /// Returns the expired leases to revoke next, oldest first. Call this after each tick and each
    /// finished batch.
    pub fn start(
        &mut self,
        lessor: &mut Lessor,
        table: &LeaseTable,
        now: Uptime,
    ) -> Option<RevokeBatch> {
        let mut batch = RevokeBatch::default();
        let room = self.allowance.min(REVOKES_IN_FLIGHT - self.leases);
        while batch.leases.len() < room
            && self.keys + batch.keys < KEYS_IN_FLIGHT
            && let Some(id) = lessor.expired(now, 1).pop()
        {
            batch.leases.push(id);
            batch.keys += table.get(id).map_or(0, |lease| lease.key_count());
        }
        self.allowance -= batch.leases.len();
        self.leases += batch.leases.len();
        self.keys += batch.keys;
        (!batch.leases.is_empty()).then_some(batch)
    }

    /// Records that all revokes of `batch` have been answered or have timed out.
    pub fn finish(&mut self, batch: RevokeBatch, any_applied: bool) {
        self.leases -= batch.leases.len();
        self.keys -= batch.keys;
        // Raft rejects proposals immediately during a leadership transfer, and each rejected lease
        // then waits for its retry interval. So pause until the next tick.
        if !any_applied {
            self.allowance = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::LessorOptions;

    const NOW: Uptime = Uptime(1000);

    /// A leader whose leases have expired, after a tick.
    struct Leader {
        window: RevokeWindow,
        lessor: Lessor,
        table: LeaseTable,
    }

    impl Leader {
        /// `keys` has the number of keys of each lease.
        fn new(keys: &[usize], has_etcd_member: bool) -> Self {
            let (mut lessor, mut table) =
                (Lessor::new(LessorOptions::default()), LeaseTable::new(1));
            lessor.promote(Uptime(0), 0);
            for (id, keys) in (1..).map(LeaseId).zip(keys) {
                lessor.granted(id, table.grant(id, 1).unwrap(), 0, Uptime(0));
                (0..*keys).for_each(|n| table.attach(format!("{id}/{n}").as_bytes(), id).unwrap());
            }
            let mut window = RevokeWindow::default();
            window.tick(has_etcd_member);
            Leader { window, lessor, table }
        }

        fn start(&mut self) -> Option<RevokeBatch> {
            self.window.start(&mut self.lessor, &self.table, NOW)
        }

        /// Runs batches until the next tick is needed, and returns their sizes.
        fn drain(&mut self, applied: bool) -> Vec<usize> {
            let mut sizes = Vec::new();
            while let Some(batch) = self.start() {
                assert_eq!(self.start(), None, "a batch takes all the room");
                sizes.push(batch.leases.len());
                self.window.finish(batch, applied);
            }
            sizes
        }
    }

    #[test]
    fn leases_end_as_fast_as_their_revokes_are_applied() {
        let mut leader = Leader::new(&[1; 100 * REVOKES_IN_FLIGHT], false);
        assert_eq!(leader.drain(true), [REVOKES_IN_FLIGHT; 100]);
    }

    #[test]
    fn leases_with_many_keys_go_in_smaller_batches() {
        let mut leader = Leader::new(&[3000, 400, 400, 400, 1000, 0, 1], false);
        assert_eq!(leader.drain(true), [1, 3, 1, 2]);
    }

    #[test]
    fn a_member_of_etcd_gets_no_more_than_from_a_leader_of_etcd() {
        let mut leader = Leader::new(&[0; 3000], true);
        for (revoked, has_etcd_member) in [(500, true), (500, false), (2000, false)] {
            assert_eq!(leader.drain(true).iter().sum::<usize>(), revoked);
            leader.window.tick(has_etcd_member);
        }
    }

    #[test]
    fn after_a_refused_batch_the_rest_waits_for_a_tick() {
        let mut leader = Leader::new(&[0; 3 * REVOKES_IN_FLIGHT], false);
        assert_eq!(leader.drain(false), [REVOKES_IN_FLIGHT]);
        leader.window.tick(false);
        assert_eq!(leader.drain(true), [REVOKES_IN_FLIGHT; 2]);
    }

    #[test]
    fn a_lease_that_was_granted_again_is_not_revoked_for_the_old_one() {
        let mut leader = Leader::new(&[0; REVOKES_IN_FLIGHT + 3], false);
        let first = leader.start().unwrap();
        leader.window.tick(false);
        assert_eq!(leader.start(), None, "a tick makes no room");
        let waiting = [1, 2, 3].map(|n| LeaseId(REVOKES_IN_FLIGHT as i64 + n));
        leader.lessor.revoked(waiting[0]);
        leader.lessor.revoked(waiting[1]);
        leader.lessor.granted(waiting[1], 60, 0, NOW);
        leader.window.finish(first, true);
        assert_eq!(leader.start().unwrap().leases, [waiting[2]]);
    }
}
