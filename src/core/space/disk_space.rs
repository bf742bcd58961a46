//! The thresholds of a disk that fills, whether through this member or another program, and what
//! members tell each other about their disks. `space_account/` makes the decisions with them.
//!
//! - A *low* disk has less than four times the reserve free. The WAL then retains as little as it
//!   can, and the saved index is dropped.
//! - A member is *short* of space once it would have to use its reserve. That still leaves room to
//!   serve, delete and compact.
//! - NOSPACE stops the writes of the whole cluster, so a short member raises it only if the members
//!   with free space do not form a quorum.

use std::time::Duration;

use engine_api::{Batch, Op, ValueFile};
use serde::{Deserialize, Serialize};

use crate::space::copy_size::Defrag;
use crate::types::{Index, Uptime};
use crate::wal::SEGMENT_BYTES;

/// A disk becomes low when its free space falls below this multiple of the reserve.
const LOW_RESERVES: u64 = 4;
/// A low disk stays low up to this multiple of the reserve, because the WAL then grows by several
/// hundred MiB again.
const ROOMY_RESERVES: u64 = 16;
/// With fewer free inodes, a member is short. A WAL segment and a raft snapshot need one each.
const INODES_MIN: u64 = 8;
/// No member is expected to fill a disk faster, in bytes per millisecond.
const FILL_RATE_MAX: u64 = 1 << 20;
const INTERVAL_MIN: Duration = Duration::from_millis(25);
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// A member repeats a [`Notice`] this often, unless it is empty.
pub const NOTICE_INTERVAL: Duration = Duration::from_secs(1);
/// A connected peer that has not repeated its notice for this long has withdrawn it.
const NOTICE_MS: u64 = 5000;

/// What an engine adds to a row, with its checksum.
pub(crate) const ROW_BYTES: u64 = 32;
/// What a tombstone's row has besides the user's key: the revision, and protobuf's framing.
const TOMBSTONE_BYTES: u64 = 24;
pub(crate) const PAGE_BYTES: u64 = 4096;

/// Returns the most disk space that new rows take in an engine. Pages may be half empty, and an LSM
/// tree has each new row in its journal and in a table.
pub fn engine_bytes(rows: u64, bytes: u64) -> u64 {
    2 * (bytes + rows * ROW_BYTES)
}

/// Returns the most disk space that the commit of `batch` takes, if each delete copies a page.
pub fn commit_bytes(batch: &Batch) -> u64 {
    let copied = |op: &Op| if matches!(op, Op::Delete { .. }) { PAGE_BYTES } else { 0 };
    batch.ops.iter().map(|op| engine_bytes(1, op.len() as u64) + copied(op)).sum()
}

/// Returns the most disk space that the tombstones of `keys` keys take, which have `bytes` in all.
pub fn tombstone_bytes(keys: u64, bytes: u64) -> u64 {
    engine_bytes(keys, bytes + keys * TOMBSTONE_BYTES)
}

/// What this process can still write to a file system, and the size of that, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Space {
    pub free: u64,
    pub size: u64,
    /// The free inodes, if the file system has a limit for them.
    pub inodes: Option<u64>,
    /// Whether overwriting a part of a file takes new blocks.
    pub is_copy_on_write: bool,
}

impl Space {
    /// Whether the files of a copy would take inodes that the WAL needs.
    pub fn lacks_inodes(self) -> bool {
        self.inodes.is_some_and(|free| free < INODES_MIN)
    }
}

/// The free space inside an engine's files, which only the engine can use.
#[derive(Clone, Copy, Default, Debug)]
pub struct FreePages {
    pub bytes: u64,
    /// How `bytes` is divided, if large values have a file of their own.
    pub value_file: Option<ValueFile>,
}

impl FreePages {
    /// The bytes that small rows can certainly use, such as tombstones.
    pub fn for_small_rows(self) -> u64 {
        self.value_file.map_or(self.bytes, |file| file.other_free_bytes)
    }
}

/// One measurement of a member.
#[derive(Clone, Copy, Default, Debug)]
pub struct Usage {
    /// The file system of the engine's files.
    pub data: Space,
    /// The file system of the WAL, if it is another one.
    pub wal: Option<Space>,
    pub pages: FreePages,
    pub defrag: Defrag,
    /// The last entry whose writes are in the engine or in the overlay.
    pub index: Index,
    /// The writes that are applied, but not in the engine yet.
    pub overlay_rows: u64,
    pub overlay_bytes: u64,
    /// The tombstones of all keys that have a lease. Nobody can refuse their expiry, so this space
    /// counts as taken.
    pub leased: u64,
    /// The files beside the engine that the member can do without.
    pub reserve_file: u64,
    pub index_file: u64,
}

impl Usage {
    /// Returns the measurement that is expected once `bytes` more are free on the data's disk.
    #[must_use]
    pub fn with_freed(self, bytes: u64) -> Self {
        Usage { data: Space { free: self.data.free.saturating_add(bytes), ..self.data }, ..self }
    }

    /// The most that the overlay will take in the engine.
    pub fn unwritten(self) -> u64 {
        engine_bytes(self.overlay_rows, self.overlay_bytes)
    }

    /// All that tombstones could use, down to the last byte.
    fn for_tombstones(self) -> u64 {
        let spare = self.reserve_file + self.index_file + self.pages.for_small_rows();
        self.data.free.saturating_add(spare).saturating_sub(self.unwritten())
    }
}

/// The disk space that an engine commit lacks, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Shortfall {
    /// The commit has to wait for this much.
    pub needed: u64,
    /// It lacks this much only if each of its deletes copies a page. They are deletes of a
    /// compaction, which is the way out of a full disk, so it does not wait for that.
    pub wanted: u64,
}

/// `--disk-reserve-bytes`. With 0, no disk is ever low or short.
#[derive(Clone, Copy, Debug)]
pub struct Reserve(pub u64);

impl Reserve {
    /// Returns the reserve for this file system. A small disk with little data has to keep working,
    /// so it gets a smaller reserve.
    pub fn on(self, space: Space) -> u64 {
        self.0.min(space.size / 4)
    }

    /// The part of the reserve that stays for compactions and the WAL, after large deletes have
    /// used the rest. This is also the size of the reserve file.
    pub fn floor(self, space: Space) -> u64 {
        self.on(space) / 2
    }

    /// Whether missing checksums may be added. The WAL and commits need the last space.
    pub fn has_room_for_checksums(self, space: Space) -> bool {
        space.free >= self.floor(space) / 4
    }

    /// The free space below which a disk becomes low.
    pub fn low(self) -> u64 {
        self.0.saturating_mul(LOW_RESERVES)
    }

    pub fn is_low(self, space: Space, was_low: bool) -> bool {
        space.free < self.0.saturating_mul(if was_low { ROOMY_RESERVES } else { LOW_RESERVES })
    }

    /// The bytes that can be written before the member is short, if `pages` bytes of the engine's
    /// free pages count as room.
    pub fn room(self, usage: Usage, pages: u64) -> u64 {
        self.room_above_margin(usage, pages, false)
    }

    /// Whether the member is short of space. A short member has to regain a margin first, or the
    /// next writes would raise the alarm again.
    pub fn is_short(self, usage: Usage, pages: u64, was_short: bool) -> bool {
        self.0 > 0 && self.room_above_margin(usage, pages, was_short) == 0
    }

    /// The bytes that a short member has to gain on the disk of its data.
    pub fn missing(self, usage: Usage, pages: u64) -> u64 {
        self.needed(usage, pages, true).saturating_sub(usage.data.free + usage.index_file)
    }

    /// The free space on the disk of its data that a member must not fall to.
    fn needed(self, usage: Usage, pages: u64, has_margin: bool) -> u64 {
        let reserve = self.on(usage.data);
        let margin = if has_margin { reserve / 4 } else { 0 };
        let for_writes = usage.overlay_bytes + usage.leased + reserve + margin;
        // The WAL cannot use the engine's free pages.
        for_writes.saturating_sub(pages).max(reserve / 8 + margin / 4)
    }

    fn room_above_margin(self, usage: Usage, pages: u64, has_margin: bool) -> u64 {
        let margin = |bytes| if has_margin { bytes } else { 0 };
        let lacks_inodes =
            |space: Space| space.inodes.is_some_and(|free| free < INODES_MIN + margin(INODES_MIN));
        if lacks_inodes(usage.data) || usage.wal.is_some_and(lacks_inodes) {
            return 0;
        }
        let for_own_wal = usage.wal.map_or(u64::MAX, |wal| {
            wal.free.saturating_sub(self.floor(wal) + margin(self.on(wal) / 4))
        });
        let needed = self.needed(usage, pages, has_margin);
        let (free, kept) = (usage.data.free + usage.index_file, self.needed(usage, 0, has_margin));
        let for_data = if free > needed { (free + pages).saturating_sub(kept) } else { 0 };
        for_data.min(for_own_wal)
    }

    /// Returns how much a large delete may write, and whether a small one may use the reserve.
    pub fn delete_room(self, usage: Usage) -> DeleteRoom {
        let (all, floor) = (usage.for_tombstones(), self.floor(usage.data));
        DeleteRoom {
            bytes: all.saturating_sub(floor + usage.leased),
            index: usage.index.0,
            has_reserve: all > floor / 2,
        }
    }

    /// Returns what the commit of `batch` lacks on a disk with this `space`.
    pub fn shortfall(self, batch: &Batch, space: Space, pages: FreePages) -> Shortfall {
        let large_min = pages.value_file.map_or(usize::MAX, |file| file.value_bytes_min);
        // The engine may still hold pages of earlier commits in memory.
        let (mut small, mut large, mut deletes) = (self.on(space) / 16, 0, 0);
        for op in &batch.ops {
            let bytes = engine_bytes(1, op.len() as u64);
            match op {
                Op::Put { value, .. } if value.len() >= large_min => large += bytes,
                Op::Put { .. } => small += bytes,
                Op::Delete { .. } => (small, deletes) = (small + bytes, deletes + 1),
            }
        }
        let large = large.saturating_sub(pages.value_file.map_or(0, |file| file.free_bytes));
        let lacks = |small: u64| {
            let growth = small.saturating_sub(pages.for_small_rows()) + large;
            // Checksum files and journals grow however many pages are free.
            (growth + self.on(space) / 64).saturating_sub(space.free)
        };
        Shortfall { needed: lacks(small), wanted: lacks(small + deletes * PAGE_BYTES) }
    }

    /// Returns the space that the WAL has to leave during a commit that takes up to `bytes`, with
    /// the margins of [`Reserve::shortfall`]. `None` if the disk is too far from full for that.
    pub fn claim(self, space: Space, bytes: u64) -> Option<u64> {
        // However small the reserve is, the WAL may take a segment and a spare one at any moment.
        let threshold = self.low().max(2 * SEGMENT_BYTES);
        (space.free.saturating_sub(bytes) < threshold).then(|| bytes + self.on(space) / 8)
    }

    /// Whether the file system has to be synced, after commits that take `unsynced` bytes. One that
    /// copies on write shows their space as free until then, even after an fsync of their files,
    /// and later commits would count on it.
    pub fn needs_sync(self, space: Space, unsynced: u64) -> bool {
        space.is_copy_on_write
            && space.free.saturating_sub(unsynced) < self.low()
            && unsynced > space.free / 16
    }

    /// Whether the reserve file should exist. It is created well before the disk is low, since
    /// another program may fill the disk suddenly.
    pub fn needs_file(self, space: Space, has_file: bool) -> bool {
        space.free < self.0.saturating_mul(ROOMY_RESERVES * if has_file { 2 } else { 1 })
    }

    /// Whether a reserve file fits into `space` without making the member short.
    pub fn has_room_for_file(self, usage: Usage, space: Space) -> bool {
        let margin = self.on(space) / 4;
        self.room(usage, 0) > self.floor(space) + margin
    }

    /// Returns the delay until the next measurement, short enough that the remaining space cannot
    /// be used up meanwhile.
    pub fn interval(self, usage: Usage) -> Duration {
        if self.0 == 0 {
            return INTERVAL_MAX;
        }
        Duration::from_millis(self.room(usage, 0) / FILL_RATE_MAX).clamp(INTERVAL_MIN, INTERVAL_MAX)
    }
}

/// The room that a member has for tombstones.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DeleteRoom {
    /// For large deletes after the entry at `index`.
    pub bytes: u64,
    pub index: u64,
    /// Whether small deletes can still use the reserve.
    pub has_reserve: bool,
}

/// The disk status that a member sends to its peers. etcd sends none.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Notice {
    pub is_short: bool,
    pub is_defragmenting: bool,
    /// Whether a disk hangs, or the member waits for space.
    pub is_stalled: bool,
    /// Whether it leads, but cannot apply. It then needs the `applied` of the responses.
    pub is_stuck: bool,
    /// Whether it is short, and its peers may disarm its NOSPACE alarm once a quorum has room.
    #[serde(rename = "mayLift")]
    pub may_disarm: bool,
    /// `None` if no delete could fill the disk.
    pub delete_room: Option<DeleteRoom>,
    pub applied: u64,
}

impl Notice {
    /// Returns the notice without its figures, which change with each write.
    #[must_use]
    pub fn state(self) -> Self {
        let state = |room: DeleteRoom| DeleteRoom { bytes: 0, index: 0, ..room };
        Notice { delete_room: self.delete_room.map(state), applied: 0, ..self }
    }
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
        match self.last_word(now) {
            Some(notice) if notice.is_short => Some(false),
            _ if self.notice.is_some() && self.connected_since.is_some() => Some(true),
            _ => self.could_tell(now).then_some(true),
        }
    }

    /// Returns the last notice, unless the peer has been connected long enough to repeat it.
    pub fn last_word(self, now: Uptime) -> Option<Notice> {
        let (notice, at) = self.notice?;
        (!self.could_tell(now) || now.since_ms(at) <= NOTICE_MS).then_some(notice)
    }

    /// Whether the peer has been connected long enough to send a notice.
    pub fn could_tell(self, now: Uptime) -> bool {
        self.connected_since.is_some_and(|since| now.since_ms(since) > NOTICE_MS)
    }

    /// Returns the notice of the last seconds, or else an empty one.
    pub fn current(self, now: Uptime) -> Notice {
        let recent = self.notice.filter(|(_, at)| now.since_ms(*at) <= NOTICE_MS);
        recent.map(|(notice, _)| notice).unwrap_or_default()
    }
}

/// What the members' disk space means for this member's writes, and for its own NOSPACE alarm.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Verdict {
    /// The alarm may be disarmed.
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

    fn disk(size: u64, free: u64) -> Space {
        Space { free: free * MIB, size: size * MIB, ..Space::default() }
    }

    fn usage(size: u64, free: u64, pages: u64) -> Usage {
        let pages = FreePages { bytes: pages * MIB, value_file: None };
        Usage { data: disk(size, free), pages, ..Usage::default() }
    }

    fn for_large_values(mib: u64) -> FreePages {
        let value_file =
            ValueFile { value_bytes_min: 2048, free_bytes: mib * MIB, other_free_bytes: 0 };
        FreePages { bytes: mib * MIB, value_file: Some(value_file) }
    }

    #[test]
    fn a_member_is_short_at_its_reserve_until_it_has_some_room() {
        assert!(!RESERVE.is_short(usage(1000, 65, 0), 0, false));
        assert!(RESERVE.is_short(usage(1000, 64, 0), 0, false));
        assert!(RESERVE.is_short(usage(1000, 80, 0), 0, true));
        assert!(!RESERVE.is_short(usage(1000, 81, 0), 0, true));
        assert!(!Reserve(0).is_short(usage(1000, 0, 0), 0, false));
    }

    #[test]
    fn pages_that_count_replace_the_reserve_but_for_the_wal() {
        let is_short =
            |free, was_short| RESERVE.is_short(usage(1000, free, 0), 500 * MIB, was_short);
        assert!(!is_short(13, true) && is_short(12, true) && is_short(8, false));
        let missing = |free, pages| RESERVE.missing(usage(1000, free, 0), pages * MIB) / MIB;
        assert_eq!([missing(60, 0), missing(60, 15), missing(5, 500)], [20, 5, 7]);
    }

    #[test]
    fn the_overlay_leases_inodes_and_a_separate_wal_count() {
        let roomy = usage(1000, 100, 0);
        assert!(RESERVE.is_short(Usage { overlay_bytes: 40 * MIB, ..roomy }, 0, false));
        assert!(RESERVE.is_short(Usage { leased: 40 * MIB, ..roomy }, 0, false));
        assert!(RESERVE.is_short(Usage { wal: Some(disk(1000, 30)), ..roomy }, 0, false));
        assert!(!RESERVE.is_short(Usage { wal: Some(disk(1000, 40)), ..roomy }, 0, false));
        let inodes = |free| Usage { data: Space { inodes: Some(free), ..roomy.data }, ..roomy };
        assert!(RESERVE.is_short(inodes(7), 0, false) && RESERVE.is_short(inodes(15), 0, true));
        assert!(!RESERVE.is_short(inodes(8), 0, false));
    }

    #[test]
    fn the_saved_index_makes_no_member_short() {
        assert!(!RESERVE.is_short(Usage { index_file: 40 * MIB, ..usage(1000, 30, 0) }, 0, false));
    }

    #[test]
    fn large_deletes_leave_half_of_the_reserve_and_small_ones_a_quarter() {
        let room = |usage| {
            let room = RESERVE.delete_room(usage);
            (room.bytes / MIB, room.has_reserve)
        };
        let alarmed = Usage { reserve_file: 32 * MIB, ..usage(1000, 64, 0) };
        assert_eq!(room(alarmed), (64, true));
        assert_eq!(room(Usage { leased: 20 * MIB, overlay_bytes: 5 * MIB, ..alarmed }), (34, true));
        assert_eq!(room(Usage { pages: for_large_values(500), ..alarmed }), (64, true));
        assert_eq!(room(usage(1000, 10, 100)), (78, true));
        assert_eq!([room(usage(1000, 17, 0)), room(usage(1000, 16, 0))], [(0, true), (0, false)]);
    }

    #[test]
    fn a_commit_can_use_only_the_free_pages_that_fit_its_rows() {
        let lacks = |value_bytes: u64, free, pages| {
            let mut batch = Batch::default();
            for _ in 0..8 * MIB / value_bytes {
                batch.put(engine_api::Table::Key, "k", vec![0; value_bytes as usize]);
            }
            RESERVE.shortfall(&batch, disk(1000, free), pages).needed > 0
        };
        let (none, small) = (FreePages::default(), usage(0, 0, 100).pages);
        assert!(lacks(1024, 20, none) && !lacks(1024, 22, none) && !lacks(1024, 2, small));
        assert!(lacks(1024, 0, small) && lacks(1024, 6, for_large_values(100)));
        assert!(!lacks(4096, 6, for_large_values(100)));
        assert!(lacks(4096, 6, FreePages { bytes: 100 * MIB, ..for_large_values(0) }));
        assert!(lacks(1024, 6, FreePages { bytes: 100 * MIB, ..for_large_values(0) }));
    }

    #[test]
    fn a_compaction_wants_a_page_for_each_delete_but_does_not_wait_for_it() {
        let mut batch = Batch::default();
        (0..5000).for_each(|_| batch.delete(engine_api::Table::Key, vec![0; 17]));
        let Shortfall { needed, wanted } =
            RESERVE.shortfall(&batch, disk(1000, 10), FreePages::default());
        assert!(needed == 0 && wanted > 10 * MIB);
    }

    #[test]
    fn a_low_disk_that_copies_on_write_hides_at_most_a_sixteenth_of_its_free_space() {
        let needs = |is_copy_on_write, free, unsynced: u64| {
            let space = Space { is_copy_on_write, ..disk(10_000, free) };
            Reserve(64 << 20).needs_sync(space, unsynced << 20)
        };
        assert!(needs(true, 64, 5) && !needs(true, 64, 4) && !needs(false, 64, 5));
        assert!(needs(true, 1000, 745) && !needs(true, 1000, 744));
    }

    #[test]
    fn only_a_commit_that_leaves_the_disk_low_claims_its_space() {
        let claim = |free, mib: u64| Reserve(64 << 20).claim(disk(10_000, free), mib << 20);
        assert_eq!(
            [claim(300, 44), claim(300, 45), claim(0, 1)],
            [None, Some(53 << 20), Some(9 << 20)]
        );
    }

    #[test]
    fn a_small_reserve_does_not_expose_a_commit_to_a_new_segment() {
        assert_eq!(Reserve(8 << 20).claim(disk(10_000, 70), 30 << 20), Some(31 << 20));
    }

    #[test]
    fn a_small_disk_with_little_data_is_low_but_not_short() {
        let small = usage(48, 30, 0);
        assert!(RESERVE.is_low(small.data, false) && !RESERVE.is_short(small, 0, false));
        let freed = disk(2000, 700);
        assert!(RESERVE.is_low(freed, true) && !RESERVE.is_low(freed, false));
    }

    #[test]
    fn the_less_room_the_sooner_the_next_measurement() {
        let interval = |free| RESERVE.interval(usage(1 << 20, free, 0)).as_millis();
        assert_eq!([interval(5000), interval(264), interval(0)], [1000, 200, 25]);
    }

    #[test]
    fn the_alarm_needs_evidence_to_be_raised_and_to_be_disarmed() {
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
