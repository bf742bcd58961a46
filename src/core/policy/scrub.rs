//! When a member scrubs its files, and what it does about a damaged WAL or snapshot file.

use std::time::Duration;

/// After a restart of all members, their overdue scrubs are spread over this time.
const CATCH_UP: Duration = Duration::from_mins(15);

/// The scrub schedule. The members of a cluster take turns: each has a fixed slot in every
/// interval, which restarts do not move.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    /// Not zero.
    pub interval: Duration,
    /// Offsets the schedule, so that clusters that share disks scrub at different times.
    pub cluster_id: u64,
    /// The number of members with a lower ID.
    pub rank: u32,
    pub members: u32,
}

impl Schedule {
    /// Returns the time until the next scrub. `now` and `last`, the end of the last scrub, are Unix
    /// times.
    pub fn wait(&self, now: Duration, last: Option<Duration>) -> Duration {
        let share = |of: Duration| of / self.members.max(self.rank + 1) * self.rank;
        let interval = self.interval.as_nanos();
        let phase = (u128::from(self.cluster_id) + share(self.interval).as_nanos()) % interval;
        let since_turn = (now.as_nanos() + interval - phase) % interval;
        let since_turn = Duration::from_nanos(since_turn as u64);
        let until_turn = self.interval - since_turn;
        match last.is_some_and(|last| now.saturating_sub(last) <= since_turn) {
            true => until_turn,
            false => until_turn.min(share(self.interval.min(CATCH_UP))),
        }
    }
}

/// What a running member does about a damaged WAL or snapshot file. Its memory and its engine still
/// have everything.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Response {
    /// Takes a snapshot that makes the file unnecessary, and moves the file aside.
    RepairLocally,
    /// Replaces the member's state with a copy from a peer.
    RepairFromPeer,
    /// Keeps running and logs an error. A stopped member could not restart, and this member may
    /// have the only copy of the data.
    Report,
}

impl Response {
    /// Chooses the response. `reachable` is the number of other voters that this member is
    /// connected to, out of `voters`.
    pub fn choose(auto_repair: bool, is_local: bool, reachable: usize, voters: usize) -> Self {
        match auto_repair {
            true if is_local => Response::RepairLocally,
            true if reachable > voters / 2 => Response::RepairFromPeer,
            _ => Response::Report,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait_minutes(now_hours: u64, last_hours: Option<u64>) -> [u64; 3] {
        let hours = Duration::from_hours;
        [0, 1, 2].map(|rank| {
            let schedule = Schedule { interval: hours(24), cluster_id: 0, rank, members: 3 };
            schedule.wait(hours(now_hours), last_hours.map(hours)).as_secs() / 60
        })
    }

    #[test]
    fn members_take_turns_that_no_restart_moves() {
        assert_eq!(wait_minutes(48, Some(48)), [24 * 60, 8 * 60, 16 * 60]);
        assert_eq!(wait_minutes(50, Some(48)), [22 * 60, 6 * 60, 14 * 60]);
        // The clock was set back.
        assert_eq!(wait_minutes(50, Some(9000)), wait_minutes(50, Some(48)));
    }

    #[test]
    fn a_missed_turn_is_made_up_for() {
        assert_eq!(wait_minutes(57, Some(48)), [15 * 60, 5, 7 * 60]);
        assert_eq!(wait_minutes(57, None), [0, 5, 10]);
    }

    #[test]
    fn a_member_stops_only_if_the_others_are_a_quorum() {
        assert_eq!(Response::choose(true, true, 0, 1), Response::RepairLocally);
        assert_eq!(Response::choose(true, false, 2, 3), Response::RepairFromPeer);
        for (reachable, voters) in [(0, 1), (1, 2), (1, 3)] {
            assert_eq!(Response::choose(true, false, reachable, voters), Response::Report);
        }
        assert_eq!(Response::choose(false, true, 2, 3), Response::Report);
    }
}
