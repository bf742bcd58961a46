//! Decides how to react when the disk fills up, whether through this member or another program.
//!
//! - A *low* disk has less than four times the reserve free. The WAL then retains as little as it
//!   can.
//! - A member is *short* of space once it would have to use its reserve. That still leaves room to
//!   serve, delete and compact.
//! - NOSPACE stops the writes of the whole cluster, so a short member raises it only if the members
//!   with free space do not form a quorum.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::Uptime;

/// A disk becomes low when its free space falls below this multiple of the reserve.
const LOW_RESERVES: u64 = 4;
/// A low disk stays low up to this multiple of the reserve, because the WAL then grows by several
/// hundred MiB again.
const ROOMY_RESERVES: u64 = 16;
/// No member is expected to fill a disk faster, in bytes per millisecond.
const FILL_RATE_MAX: u64 = 1 << 20;
const INTERVAL_MIN: Duration = Duration::from_millis(25);
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// A member repeats a [`Notice`] this often, unless it is empty.
pub const NOTICE_INTERVAL: Duration = Duration::from_secs(1);
/// A connected peer that has not repeated its notice for this long has withdrawn it.
const NOTICE_MS: u64 = 5000;

/// The free space and size of a file system, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Space {
    /// The bytes available to the process's user.
    pub free: u64,
    pub size: u64,
}

/// One measurement of a member.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    pub data: Space,
    pub wal: Space,
    /// The engine's free pages. Only the engine can use them.
    pub reusable: u64,
    /// Writes that are applied, but not in the engine yet.
    pub overlay: u64,
}

/// `--disk-reserve-bytes`. With 0, no disk is ever low or short.
#[derive(Clone, Copy, Debug)]
pub struct Reserve(pub u64);

impl Reserve {
    /// Returns the reserve for this file system. A small disk with little data has to keep working,
    /// so it gets a smaller reserve.
    fn on(self, space: Space) -> u64 {
        self.0.min(space.size / 4)
    }

    /// The part of the reserve that must be free on the disk itself, rather than in the engine's
    /// free pages. This is also the size of the reserve file, which a member deletes at startup if
    /// it needs the space.
    pub fn floor(self, space: Space) -> u64 {
        self.on(space) / 2
    }

    pub fn is_low(self, space: Space, was_low: bool) -> bool {
        space.free < self.0.saturating_mul(if was_low { ROOMY_RESERVES } else { LOW_RESERVES })
    }

    /// The bytes that can be written before the member is short.
    pub fn room(self, usage: Usage) -> u64 {
        let free = usage.data.free.saturating_sub(usage.overlay);
        let with_pages = free.saturating_add(usage.reusable).saturating_sub(self.on(usage.data));
        let without_pages = free.saturating_sub(self.floor(usage.data));
        with_pages.min(without_pages).min(usage.wal.free.saturating_sub(self.floor(usage.wal)))
    }

    /// Whether the member is short of space. A short member has to regain a margin first, or the
    /// next writes would raise the alarm again.
    pub fn is_short(self, usage: Usage, was_short: bool) -> bool {
        let margin = self.on(usage.data).min(self.on(usage.wal)) / 4;
        self.0 > 0 && self.room(usage) <= if was_short { margin } else { 0 }
    }

    /// Whether the reserve file should exist. It is created well before the disk is low, since
    /// another program may fill the disk suddenly.
    pub fn needs_file(self, space: Space, has_file: bool) -> bool {
        space.free < self.0.saturating_mul(ROOMY_RESERVES * if has_file { 2 } else { 1 })
    }

    /// Whether a reserve file fits into `space` without making the member short.
    pub fn has_room_for_file(self, usage: Usage, space: Space) -> bool {
        let margin = self.on(space) / 4;
        self.room(usage) > self.floor(space) + margin
    }

    /// Returns the delay until the next measurement, short enough that the remaining space cannot
    /// be used up meanwhile.
    pub fn interval(self, usage: Usage) -> Duration {
        if self.0 == 0 {
            return INTERVAL_MAX;
        }
        Duration::from_millis(self.room(usage) / FILL_RATE_MAX).clamp(INTERVAL_MIN, INTERVAL_MAX)
    }
}

/// The disk status that a member sends to its peers. etcd and release 0.4.0 send none.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Notice {
    pub is_short: bool,
    pub is_defragmenting: bool,
}

/// What is known about the disk of a peer.
#[derive(Clone, Copy, Default, Debug)]
pub struct Peer {
    /// Its last notice, and when that arrived.
    pub notice: Option<(Notice, Uptime)>,
    pub connected_since: Option<Uptime>,
}

impl Peer {
    /// Whether the peer has enough disk space, or `None` if that is unknown. A peer that was short
    /// and then disconnected has probably stopped for lack of space.
    pub fn has_room(self, now: Uptime) -> Option<bool> {
        let is_old = |time| now.since_ms(time) > NOTICE_MS;
        let could_tell = self.connected_since.is_some_and(is_old);
        match self.notice {
            Some((notice, at)) if notice.is_short && !(could_tell && is_old(at)) => Some(false),
            Some(_) if self.connected_since.is_some() => Some(true),
            _ => could_tell.then_some(true),
        }
    }

    pub fn is_defragmenting(self, now: Uptime) -> bool {
        self.notice.is_some_and(|(it, at)| it.is_defragmenting && now.since_ms(at) <= NOTICE_MS)
    }
}

/// What the members' disk space means for this member's writes, and for its own NOSPACE alarm.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Verdict {
    /// The alarm may be lifted.
    #[default]
    Room,
    /// This member is short of space, and does not know whether a quorum has enough space. The
    /// alarm is left unchanged.
    Unknown,
    /// No quorum has enough space. This member refuses writes, and raises the alarm if its own disk
    /// is short of space.
    Full,
}

impl Verdict {
    /// `voters` has [`Peer::has_room`] for all voters, this member included if it is one.
    pub fn of(is_short: bool, voters: &[Option<bool>]) -> Self {
        let count = |room| voters.iter().filter(|voter| **voter == room).count();
        let (with_room, quorum) = (count(Some(true)), voters.len() / 2 + 1);
        if with_room + count(None) < quorum && !voters.is_empty() {
            Verdict::Full
        } else if is_short && with_room < quorum {
            Verdict::Unknown
        } else {
            Verdict::Room
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const RESERVE: Reserve = Reserve(64 * MIB);

    fn usage(size: u64, free: u64, reusable: u64) -> Usage {
        let data = Space { free: free * MIB, size: size * MIB };
        Usage { data, wal: data, reusable: reusable * MIB, overlay: 0 }
    }

    #[test]
    fn a_member_is_short_at_its_reserve_until_it_has_some_room() {
        assert!(!RESERVE.is_short(usage(1000, 65, 0), false));
        assert!(RESERVE.is_short(usage(1000, 64, 0), false));
        assert!(RESERVE.is_short(usage(1000, 80, 0), true));
        assert!(!RESERVE.is_short(usage(1000, 81, 0), true));
        assert!(!Reserve(0).is_short(usage(1000, 0, 0), false));
    }

    #[test]
    fn free_pages_replace_only_half_of_the_reserve() {
        assert!(!RESERVE.is_short(usage(1000, 50, 500), true));
        assert!(RESERVE.is_short(usage(1000, 32, 500), false));
    }

    #[test]
    fn the_overlay_and_a_separate_wal_count() {
        let roomy = usage(1000, 100, 0);
        assert!(RESERVE.is_short(Usage { overlay: 40 * MIB, ..roomy }, false));
        assert!(RESERVE.is_short(Usage { wal: usage(1000, 30, 0).wal, ..roomy }, false));
        assert!(!RESERVE.is_short(Usage { wal: usage(1000, 40, 0).wal, ..roomy }, false));
    }

    #[test]
    fn a_small_disk_with_little_data_is_low_but_not_short() {
        let small = usage(48, 30, 0);
        assert!(RESERVE.is_low(small.wal, false) && !RESERVE.is_short(small, false));
        let freed = usage(2000, 700, 0).wal;
        assert!(RESERVE.is_low(freed, true) && !RESERVE.is_low(freed, false));
    }

    #[test]
    fn the_less_room_the_sooner_the_next_measurement() {
        let interval = |free| RESERVE.interval(usage(1 << 20, free, 0)).as_millis();
        assert_eq!([interval(5000), interval(264), interval(0)], [1000, 200, 25]);
    }

    #[test]
    fn the_alarm_needs_evidence_to_be_raised_and_to_be_lifted() {
        let (room, short) = (Some(true), Some(false));
        assert_eq!(Verdict::of(true, &[short]), Verdict::Full);
        assert_eq!(Verdict::of(true, &[short, short, room]), Verdict::Full);
        assert_eq!(Verdict::of(true, &[short, room, room]), Verdict::Room);
        assert_eq!(Verdict::of(true, &[short, None, None]), Verdict::Unknown);
        assert_eq!(Verdict::of(true, &[short, short, room, room, None]), Verdict::Unknown);
        assert_eq!(Verdict::of(false, &[room, short, short]), Verdict::Full);
        assert_eq!(Verdict::of(false, &[room, short, None]), Verdict::Room);
    }

    #[test]
    fn a_short_peer_counts_until_it_could_have_repeated_its_notice() {
        let notice = Some((Notice { is_short: true, ..Notice::default() }, Uptime(1000)));
        let room = |notice, since: Option<u64>, now| {
            Peer { notice, connected_since: since.map(Uptime) }.has_room(Uptime(now))
        };
        assert_eq!(room(notice, Some(0), 6000), Some(false));
        assert_eq!(room(notice, Some(0), 6001), Some(true));
        assert_eq!(room(notice, None, 60_000), Some(false));
        assert_eq!(room(notice, Some(59_000), 60_000), Some(false));
        assert_eq!([room(None, None, 9000), room(None, Some(8000), 9000)], [None, None]);
        assert_eq!(room(None, Some(0), 9000), Some(true));
    }
}
