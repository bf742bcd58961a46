//! The sum of all that takes a member's disk space, and the decisions that follow from it: who may
//! write, what gives way, and when NOSPACE is raised and disarmed.
//!
//! A measurement shows only what has been written. So a writer of much data makes a *reservation*
//! first, which counts as taken until the writer ends it.
//!
//! A *copy* is a file that can be made again: the saved index, a defragmented engine or a snapshot.
//! It never makes the member short, because its reservation is revoked before the disk is full.

mod pages;

use std::collections::{BTreeMap, VecDeque};

use quorate_proto::etcdserverpb::AlarmType::Nospace;

use self::pages::PageCredit;
use crate::alarm::Alarms;
use crate::cluster::membership::Membership;
use crate::space::disk_space::{DeleteRoom, Peer, Reserve, Space, Usage, Verdict};
use crate::space::quota::{Quota, Recovery, Sizes};
use crate::types::{Index, MemberId, Uptime};

/// Tombstones of up to this many bytes need no reservation, and may use the reserve.
pub const SMALL_DELETE_BYTES: u64 = 16 << 10;
/// Tombstones take less than this multiple of the rows that they delete.
const TOMBSTONES_PER_LIVE_BYTE: u64 = 4;
/// The engines keep half of this free during a defragmentation, or half of all free space.
const DEFRAGMENT_KEEPS: u64 = 64 << 20;
/// The space of a copy is expected back this long after its end, since large files are freed
/// gradually.
const FREEING_MS: u64 = 2000;
/// This many of the latest large writes are remembered, until measurements include them.
const SPENT_MAX: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Writer {
    Tombstones,
    SavedIndex,
    Defragmentation,
    /// A snapshot for another member, a client or the backup.
    Snapshot,
    /// A snapshot from the leader. Like a defragmentation, it frees the old engine in the end.
    ReceivedSnapshot,
}

#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub reserve: Reserve,
    pub quota: Quota,
    /// Whether alarms are disarmed automatically.
    pub auto_disarm: bool,
    /// False for an engine in memory, whose tombstones take no disk space.
    pub has_engine_files: bool,
}

/// The state of the member and its cluster at the time of a decision.
#[derive(Clone, Copy)]
pub struct SpaceInputs<'a> {
    pub now: Uptime,
    pub members: &'a Membership,
    pub alarms: &'a Alarms,
    pub sizes: Sizes,
    /// Whether a write of the WAL or the engine waits for space.
    pub is_waiting: bool,
    pub peer: &'a dyn Fn(MemberId) -> Peer,
}

/// What [`SpaceAccount::alarm_to_disarm`] needs besides the [`SpaceInputs`].
#[derive(Clone, Copy)]
pub struct Progress {
    pub committed: Index,
    /// The last entry that the sizes include.
    pub measured: Index,
    /// Whether the last applied entry was in the WAL at the start.
    pub is_replaying: bool,
    pub is_leading: bool,
}

/// The files that have to be removed.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct FilesToRemove {
    pub index_file: bool,
    pub reserve_file: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Grant {
    pub reservation: u64,
    /// The writer may begin once these files are gone.
    pub to_remove: FilesToRemove,
}

#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct SpaceDecision {
    pub is_short: bool,
    /// The bytes that can be written before the member is short, if the disk is measured.
    pub room: Option<u64>,
    /// The bytes that a short member has to gain on the disk of its data.
    pub missing: u64,
    pub verdict: Verdict,
    /// Whether this member has to propose its alarm.
    pub raises: bool,
    /// See [`Notice::may_disarm`](crate::space::disk_space::Notice::may_disarm).
    pub may_disarm: bool,
    /// This member's room for tombstones, and that of a quorum. `None` if every delete fits.
    pub delete_room: Option<DeleteRoom>,
    pub quorum_delete_room: Option<DeleteRoom>,
    /// The largest copy that a defragmentation may make, if the disk is measured.
    pub copy_room: Option<u64>,
    /// The largest snapshot that may be received.
    pub snapshot_room: Option<u64>,
    /// Below this much free space, a snapshot that is being sent must not keep the files growing.
    pub stream_floor: u64,
    pub to_remove: FilesToRemove,
    /// The reservations whose writers have to stop.
    pub revoked: Vec<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Reservation {
    writer: Writer,
    bytes: u64,
    free_before: u64,
    /// The reservation is revoked below this much free space.
    free_min: u64,
    ended: Option<Uptime>,
}

pub struct SpaceAccount {
    settings: Settings,
    usage: Option<Usage>,
    reservations: BTreeMap<u64, Reservation>,
    last_reservation: u64,
    /// The disk space of recent large writes, with the index of each, oldest first.
    spent: VecDeque<(Index, u64)>,
    pages: PageCredit,
    is_short: bool,
    verdict: Verdict,
    /// Whether this member has asked for its alarm since it last looked for an alarm to disarm.
    has_raised: bool,
    /// `None` until the member serves.
    disarming: Option<Disarming>,
}

/// What a measurement means for this member alone.
#[derive(Default)]
struct Shortage {
    is_short: bool,
    /// Whether it has used half of its reserve.
    is_half_spent: bool,
    room: Option<u64>,
    missing: u64,
    to_remove: FilesToRemove,
}

struct Disarming {
    recovery: Recovery,
    alarms_at_start: Alarms,
    /// The commit index at the last look.
    committed: Option<Index>,
}

impl SpaceAccount {
    pub fn new(settings: Settings) -> Self {
        SpaceAccount {
            settings,
            usage: None,
            reservations: BTreeMap::new(),
            last_reservation: 0,
            spent: VecDeque::new(),
            pages: PageCredit::default(),
            is_short: false,
            verdict: Verdict::Room,
            has_raised: false,
            disarming: None,
        }
    }

    /// Records a measurement, or `None` if the disk cannot be measured.
    pub fn measured(&mut self, usage: Option<Usage>) {
        self.usage = usage.filter(|_| self.settings.reserve.0 > 0);
    }

    /// Records that the entries up to `index` have added writes that take `bytes` on every member.
    pub fn spent(&mut self, index: Index, bytes: u64) {
        if self.spent.len() == SPENT_MAX {
            self.spent.pop_front();
        }
        self.spent.push_back((index, bytes));
    }

    /// Records that this member is about to propose its alarm. It disarms only alarms that were
    /// announced this way, and not those of an operator. Returns false if that is known already.
    pub fn raising(&mut self) -> bool {
        !std::mem::replace(&mut self.has_raised, true)
    }

    /// Begins to disarm alarms. A start forgets who has raised an alarm, so one that is active now
    /// counts as the member's own.
    pub fn serving(&mut self, local: MemberId, alarms: &Alarms) {
        self.disarming = Some(Disarming {
            recovery: Recovery::new(alarms.has(local, Nospace)),
            alarms_at_start: alarms.clone(),
            committed: None,
        });
    }

    /// Reserves `bytes` for `writer`.
    ///
    /// # Errors
    /// The bytes that there is room for, if they are fewer.
    pub fn reserve(
        &mut self,
        writer: Writer,
        bytes: u64,
        inputs: SpaceInputs<'_>,
    ) -> Result<Grant, u64> {
        let (reserve, mut to_remove) = (self.settings.reserve, FilesToRemove::default());
        let (room, free_min) = match (writer, self.usage) {
            (Writer::Tombstones, _) => (self.quorum_delete_room(inputs).map(|it| it.bytes), 0),
            (Writer::Defragmentation, _) if !self.settings.has_engine_files => (None, 0),
            (_, None) => (None, 0),
            (Writer::SavedIndex, Some(usage)) => {
                let kept = reserve.low().saturating_add(reserve.0);
                (Some(self.unreserved(usage).saturating_sub(kept)), reserve.low())
            }
            (Writer::Snapshot, Some(usage)) => {
                let kept = reserve.on(usage.data);
                (Some(self.unreserved(usage).saturating_sub(kept + usage.leased)), kept / 2)
            }
            (Writer::ReceivedSnapshot, Some(usage)) => {
                to_remove.index_file = usage.index_file > 0 && bytes > self.copy_room(usage);
                (Some(self.snapshot_room(usage)), reserve.on(usage.data) / 8)
            }
            (Writer::Defragmentation, Some(mut usage)) => {
                if bytes > self.copy_room(usage) {
                    to_remove = self.to_remove_for_copy(usage);
                    usage = without(usage, to_remove);
                }
                let room = self.copy_room(usage);
                (Some(room), (self.unreserved(usage) - room) / 2)
            }
        };
        if let Some(room) = room.filter(|room| bytes > *room) {
            return Err(room);
        }
        // A dropped file is free only in later measurements.
        let free_before = self.usage.map_or(0, |usage| usage.data.free);
        let free_min = free_min.min(free_before);
        self.last_reservation += 1;
        let reservation = Reservation { writer, bytes, free_before, free_min, ended: None };
        self.reservations.insert(self.last_reservation, reservation);
        Ok(Grant { reservation: self.last_reservation, to_remove })
    }

    /// Ends a reservation. Tombstones must have been reported as [`spent`](Self::spent) before.
    pub fn end(&mut self, reservation: u64, now: Uptime) {
        match self.reservations.get_mut(&reservation) {
            Some(copy) if copy.writer != Writer::Tombstones => copy.ended = Some(now),
            _ => drop(self.reservations.remove(&reservation)),
        }
    }

    fn open_reservations(&self) -> impl Iterator<Item = &Reservation> {
        self.reservations.values().filter(|reservation| reservation.ended.is_none())
    }

    /// Estimates the bytes that copies have written, from the loss of free space since they began.
    fn copied(&self, usage: Usage) -> u64 {
        let copies = self
            .reservations
            .values()
            .filter(|reservation| reservation.writer != Writer::Tombstones);
        let (bytes, free) =
            copies.fold((0, 0), |(bytes, free), it| (bytes + it.bytes, it.free_before.max(free)));
        bytes.min(free.saturating_sub(usage.data.free))
    }

    /// The free space that neither a reservation nor the overlay is going to take.
    fn unreserved(&self, usage: Usage) -> u64 {
        if usage.data.lacks_inodes() {
            return 0;
        }
        let reserved: u64 = self.open_reservations().map(|reservation| reservation.bytes).sum();
        let unwritten = usage.unwritten().saturating_sub(usage.pages.for_small_rows());
        usage.data.free.saturating_sub(reserved.saturating_sub(self.copied(usage)) + unwritten)
    }

    fn copy_room(&self, usage: Usage) -> u64 {
        let free = self.unreserved(usage);
        free - free.min(self.settings.reserve.on(usage.data).max(DEFRAGMENT_KEEPS)) / 2
    }

    /// A member that waits for a snapshot writes nothing else, so it may use most of its reserve.
    fn snapshot_room(&self, usage: Usage) -> u64 {
        let all = without(usage, FilesToRemove { index_file: true, reserve_file: true });
        self.unreserved(all).saturating_sub(self.settings.reserve.on(usage.data) / 4)
    }

    /// The reserve file gives way to a defragmentation only if that is a way out of a shortage.
    fn to_remove_for_copy(&self, usage: Usage) -> FilesToRemove {
        FilesToRemove {
            index_file: usage.index_file > 0,
            reserve_file: usage.reserve_file > 0 && self.is_short,
        }
    }

    fn own_delete_room(&self, sizes: Sizes) -> Option<DeleteRoom> {
        let usage = self.usage.filter(|_| self.settings.has_engine_files)?;
        let room = self.settings.reserve.delete_room(usage.with_freed(self.copied(usage)));
        let live = sizes.live.saturating_add(usage.overlay_bytes);
        let is_limited = room.bytes < live.saturating_mul(TOMBSTONES_PER_LIVE_BYTE);
        (is_limited || !room.has_reserve).then_some(room)
    }

    /// Returns the room that a quorum of the voters has now, or `None` if it has no limit.
    fn quorum_delete_room(&self, inputs: SpaceInputs<'_>) -> Option<DeleteRoom> {
        let deletes =
            self.open_reservations().filter(|reservation| reservation.writer == Writer::Tombstones);
        let reserved: u64 = deletes.map(|reservation| reservation.bytes).sum();
        let left = |room: DeleteRoom| {
            let later = self.spent.iter().filter(|(index, _)| index.0 > room.index);
            let taken = reserved + later.map(|(_, bytes)| bytes).sum::<u64>();
            DeleteRoom { bytes: room.bytes.saturating_sub(taken), ..room }
        };
        let reported = |id| match id == inputs.members.local {
            true => self.own_delete_room(inputs.sizes),
            false => (inputs.peer)(id).last_word(inputs.now)?.delete_room,
        };
        let (mut voters, down) = (inputs.members.voters(), voters_down(inputs));
        let quorum = voters.len() / 2 + 1;
        voters.retain(|id| !down.contains(id));
        let spare_voters = voters.len().checked_sub(quorum)?;
        let mut rooms = Vec::from_iter(voters.into_iter().filter_map(reported).map(left));
        rooms.sort_by_key(|room| (room.has_reserve, room.bytes));
        rooms.get(spare_voters).copied()
    }

    fn has_reservation(&self, writer: Writer) -> bool {
        self.open_reservations().any(|reservation| reservation.writer == writer)
    }

    /// Returns the files that give way without being asked. `pages` count as room.
    fn files_to_remove(&self, usage: Usage, pages: u64) -> FilesToRemove {
        let reserve = self.settings.reserve;
        // Any earlier, the reserve file would have room to be made again.
        let is_for_snapshot = usage.data.free < reserve.on(usage.data)
            && self.has_reservation(Writer::ReceivedSnapshot);
        let usage = usage.with_freed(self.copied(usage));
        // If only the WAL lacks room, the reserve file would keep writes out for nothing.
        let lacks = |usage| reserve.is_short(usage, pages, self.is_short);
        let is_for_wal = pages.min(usage.pages.for_small_rows()) >= reserve.on(usage.data)
            && lacks(usage)
            && !lacks(usage.with_freed(usage.reserve_file));
        // Such a file system shows late what a commit has taken, so the commit cannot ask in time.
        let is_for_commits =
            usage.data.is_copy_on_write && usage.data.free < reserve.floor(usage.data);
        FilesToRemove {
            index_file: usage.index_file > 0 && reserve.is_low(usage.data, false),
            reserve_file: usage.reserve_file > 0
                && (is_for_snapshot || is_for_wal || is_for_commits),
        }
    }

    fn shortage(&mut self, measured: Usage, size: u64) -> Shortage {
        let (reserve, usage) = (self.settings.reserve, measured.with_freed(self.copied(measured)));
        let is_copying = self.has_reservation(Writer::Defragmentation)
            || self.has_reservation(Writer::ReceivedSnapshot);
        let pages = self.pages.update(reserve, usage, size, self.is_short || is_copying);
        let to_remove = self.files_to_remove(measured, pages);
        let usage = without(usage, to_remove);
        // A reserve file that has made room for a copy does not end a shortage.
        let lent = reserve.floor(usage.data).saturating_sub(usage.reserve_file);
        let lent = if self.is_short && is_copying { lent } else { 0 };
        let data = Space { free: usage.data.free.saturating_sub(lent), ..usage.data };
        Shortage {
            is_short: reserve.is_short(Usage { data, ..usage }, pages, self.is_short),
            is_half_spent: Reserve(reserve.floor(usage.data)).is_short(usage, pages, false),
            room: Some(reserve.room(measured, pages)),
            missing: reserve.missing(usage, pages),
            to_remove,
        }
    }

    /// Returns the reservations of copies whose space is needed.
    fn revoked(&self, is_waiting: bool) -> Vec<u64> {
        let free = self.usage.map_or(u64::MAX, |usage| usage.data.free);
        let is_revoked = |reservation: &Reservation| {
            let is_copy = reservation.writer != Writer::Tombstones && reservation.ended.is_none();
            is_copy && (is_waiting || free < reservation.free_min)
        };
        self.reservations.iter().filter(|it| is_revoked(it.1)).map(|it| *it.0).collect()
    }

    /// Judges the last measurement.
    pub fn judge(&mut self, inputs: SpaceInputs<'_>) -> SpaceDecision {
        let Settings { reserve, auto_disarm, .. } = self.settings;
        self.reservations
            .retain(|_, it| it.ended.is_none_or(|at| inputs.now.since_ms(at) < FREEING_MS));
        let own = self.usage.map(|it| self.shortage(it, inputs.sizes.physical)).unwrap_or_default();
        let is_short = own.is_short || inputs.is_waiting;
        let is_half_spent = own.is_half_spent || inputs.is_waiting;
        self.is_short = is_short;

        let local = inputs.members.local;
        // A member that is down may be back soon, as in a rolling restart. But until then every
        // write needs this member, which has to keep room for deletes.
        let down = if is_short && is_half_spent { voters_down(inputs) } else { Vec::new() };
        let has_room = |id| match id == local {
            true => Some(!is_short),
            false if down.contains(&id) => Some(false),
            false => (inputs.peer)(id).has_room(inputs.now),
        };
        let voters = Vec::from_iter(inputs.members.voters().into_iter().map(has_room));
        self.verdict = Verdict::of(is_short, &voters);
        let is_foreign = self.disarming.as_ref().is_some_and(|it| it.recovery.is_foreign());
        SpaceDecision {
            is_short,
            room: own.room.map(|room| if is_short { 0 } else { room }),
            missing: if is_short { own.missing } else { 0 },
            verdict: self.verdict,
            raises: self.verdict == Verdict::Full && is_short && !inputs.alarms.has(local, Nospace),
            may_disarm: is_short && auto_disarm && !is_foreign,
            delete_room: self.own_delete_room(inputs.sizes),
            quorum_delete_room: self.quorum_delete_room(inputs),
            copy_room: (self.usage.filter(|_| self.settings.has_engine_files))
                .map(|it| self.copy_room(without(it, self.to_remove_for_copy(it)))),
            snapshot_room: self.usage.map(|usage| self.snapshot_room(usage)),
            stream_floor: self.usage.map_or(0, |usage| reserve.floor(usage.data)),
            to_remove: own.to_remove,
            revoked: self.revoked(inputs.is_waiting),
        }
    }

    /// Returns the member whose NOSPACE alarm this member should disarm. Call this about once a
    /// second, after [`judge`](Self::judge).
    ///
    /// A member disarms its own alarm, and the leader those of former members. Every member disarms
    /// the disk alarms of members that are down or stalled, since the leader may be etcd, or may
    /// have missed their notices.
    pub fn alarm_to_disarm(
        &mut self,
        inputs: SpaceInputs<'_>,
        progress: Progress,
    ) -> Option<MemberId> {
        let SpaceInputs { now, members, alarms, .. } = inputs;
        let disarming = self.disarming.as_mut()?;
        let in_force = alarms.has(members.local, Nospace);
        let raised = std::mem::take(&mut self.has_raised) || (in_force && progress.is_replaying);
        // Trust the engine's sizes only if they cover every entry that was committed at the last
        // look. Recent or replayed writes may not be in the engine yet.
        let before = disarming.committed.replace(progress.committed);
        let is_counted = before.is_some_and(|before| progress.measured >= before);
        // Even another member's alarm needs room in this member's quota, since disarming any alarm
        // lets members that are at their quota exceed it.
        let is_back = is_counted
            && self.verdict == Verdict::Room
            && self.settings.quota.is_back(inputs.sizes);
        let is_due = disarming.recovery.step(raised, in_force, is_back);
        if !self.settings.auto_disarm || !is_back {
            return None;
        }
        if is_due {
            return Some(members.local);
        }
        let has_room = |id: &MemberId| match *id == members.local {
            true => !self.is_short,
            false => (inputs.peer)(*id).has_room(now) == Some(true),
        };
        let voters = members.voters();
        let has_quorum = voters.iter().filter(|id| has_room(id)).count() > voters.len() / 2;
        let is_abandoned = |id: &MemberId| {
            let peer = (inputs.peer)(*id);
            let is_absent = peer.connected_since.is_none() || peer.current(now).is_stalled;
            let is_for_disk = peer.notice.is_some_and(|(notice, _)| notice.may_disarm);
            *id != members.local && alarms.has(*id, Nospace) && is_absent && is_for_disk
        };
        let listed = members.members().map(|member| MemberId(member.id));
        let orphaned = alarms.orphaned(Nospace, members, &disarming.alarms_at_start);
        let orphaned = orphaned.into_iter().filter(|_| progress.is_leading);
        orphaned.chain(listed.filter(|id| has_quorum && is_abandoned(id))).next()
    }
}

/// Returns the voters that are not connected. Without a lasting connection to a quorum, this member
/// may be the one that was away, and it returns none.
fn voters_down(inputs: SpaceInputs<'_>) -> Vec<MemberId> {
    let (mut voters, local) = (inputs.members.voters(), inputs.members.local);
    let is_heard = |id: &&MemberId| **id == local || (inputs.peer)(**id).could_tell(inputs.now);
    let has_quorum = voters.iter().filter(is_heard).count() > voters.len() / 2;
    voters.retain(|id| has_quorum && *id != local && (inputs.peer)(*id).connected_since.is_none());
    voters
}

/// Returns the measurement that is expected without the dropped files.
fn without(mut usage: Usage, to_remove: FilesToRemove) -> Usage {
    let take = |bytes: &mut u64, is_dropped| if is_dropped { std::mem::take(bytes) } else { 0 };
    let freed = take(&mut usage.index_file, to_remove.index_file)
        + take(&mut usage.reserve_file, to_remove.reserve_file);
    usage.with_freed(freed)
}

#[cfg(test)]
mod tests;
