//! Records when this member applied each revision.
//!
//! The raft log has no timestamps, so the member samples its own revision. A sample that finds new
//! revisions adds a mark with two bounds: the last time at which the member was up to date without
//! them, and the time at which it had them. A WAL replay, a catch-up, a snapshot and a truncated
//! file need no special handling: they all give a wide interval, whose times count as unknown.

mod format;
#[cfg(test)]
mod tests;

use self::format::Cursor;
pub use self::format::{FileWrite, Identity};
use crate::backup::UnixMs;
use crate::repair::progress::Position;
use crate::types::Uptime;

/// The time between two samples.
pub const SAMPLE_MS: u64 = 500;
/// The widest interval that still counts as a known time. It allows for a late sample.
const WIDTH_MAX_MS: u64 = 3000;
/// A larger jump of the system clock means that the earlier or the later times are wrong.
const CLOCK_STEP_MAX_MS: u64 = 2000;
/// The most marks, which take 3 MiB of memory. A full record drops its oldest eighth.
const CAPACITY: usize = 1 << 17;

/// The uptime and the system time, and the applied state as read just after both clocks.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    pub uptime: Uptime,
    pub time: UnixMs,
    pub revision: i64,
    pub applied: Position,
}

/// The revisions above the previous mark, up to `revision`, were applied between `after` and
/// `until`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Mark {
    revision: i64,
    after: UnixMs,
    until: UnixMs,
}

impl Mark {
    fn time(&self) -> Result<UnixMs, Unknown> {
        let is_narrow = self.until.abs_diff(self.after) <= WIDTH_MAX_MS;
        is_narrow.then_some(self.after).ok_or(Unknown::Missed)
    }
}

/// Why a time or a revision is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unknown {
    BeforeRecord,
    /// The member was down, cut off or behind.
    Missed,
    /// The record was restarted because the system clock jumped.
    ClockChanged,
    Future,
}

/// The result of a look-up by time: the store was at `revision`, at `latest`, or between them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RevisionAt {
    pub revision: i64,
    pub latest: i64,
}

/// A member's record of when it applied its revisions.
#[derive(Debug)]
pub struct RevisionTimes {
    identity: Identity,
    /// Ascending in `revision` and `until`. The first mark only says where the record begins.
    marks: Vec<Mark>,
    /// The applied entry at the last mark.
    applied: Position,
    /// The reason given for any look-up before the first mark.
    earlier: Unknown,
    /// The last time at which a read index showed that there was no later revision.
    confirmed: UnixMs,
    /// Like `confirmed`, but also advanced while the member is idle and only knows that it has a
    /// leader.
    presumed: UnixMs,
    is_following: bool,
    /// The system's time minus the uptime, at the last sample.
    clock_offset: Option<i64>,
    saved: Cursor,
}

impl RevisionTimes {
    pub fn new(identity: Identity) -> Self {
        RevisionTimes {
            identity,
            marks: Vec::new(),
            applied: Position::default(),
            earlier: Unknown::BeforeRecord,
            confirmed: 0,
            presumed: 0,
            is_following: false,
            clock_offset: None,
            saved: Cursor::default(),
        }
    }

    /// The entry that a raft log must contain for this record to belong to that log.
    pub fn applied(&self) -> Position {
        self.applied
    }

    /// Records a sample of a member that has a leader and nothing to apply. Returns false if the
    /// member is not idle or may have missed something. The caller then needs a read index and
    /// [`Self::confirm`].
    #[must_use]
    pub fn note_idle(&mut self, now: Sample) -> bool {
        self.check_clock(now);
        self.is_following &= now.time.abs_diff(self.presumed) <= 2 * SAMPLE_MS
            && self.marks.last().is_some_and(|last| last.revision == now.revision);
        if self.is_following {
            self.presumed = now.time;
        }
        self.is_following
    }

    /// Records that the member has no leader. The member may already have been cut off for
    /// `unnoticed_ms`.
    pub fn note_cut_off(&mut self, unnoticed_ms: u64) {
        if std::mem::take(&mut self.is_following) {
            self.presumed = self.presumed.saturating_sub_unsigned(unnoticed_ms).max(self.confirmed);
        }
    }

    /// Records a sample after a read index that was requested at `asked`.
    pub fn confirm(&mut self, asked: Uptime, now: Sample) {
        // The revision went backwards, so the recorded revisions will be reused for other changes.
        if self.marks.last().is_some_and(|last| now.revision < last.revision) {
            *self = RevisionTimes::new(self.identity);
        }
        self.note_applied(now);
        self.confirmed = now.time.saturating_sub_unsigned(now.uptime.since_ms(asked));
        (self.presumed, self.is_following) = (self.confirmed, true);
    }

    /// Records a sample of a member that may be behind.
    pub fn note_applied(&mut self, now: Sample) {
        self.check_clock(now);
        let Some(mark) = self.next_mark(now) else { return };
        self.push(mark);
        (self.applied, self.is_following) = (now.applied, false);
    }

    /// Records the last sample before a shutdown. It adds a mark even without new revisions, so
    /// that the idle time before the shutdown stays known. That time would otherwise fall into the
    /// wide interval of the next start's catch-up.
    pub fn note_stop(&mut self, now: Sample, unnoticed_ms: u64) {
        self.note_applied(now);
        self.note_cut_off(unnoticed_ms);
        if let Some(last) = self.marks.last().copied()
            && last.until < self.presumed
        {
            self.push(Mark { after: self.presumed, until: self.presumed, ..last });
        }
    }

    fn push(&mut self, mark: Mark) {
        if self.marks.len() >= CAPACITY {
            self.marks.drain(..CAPACITY / 8);
            self.earlier = Unknown::BeforeRecord;
            self.rewrite();
        }
        self.marks.push(mark);
    }

    /// Returns a view of the record up to `now`, which is a sample after a read index. It adds no
    /// mark, so that readers cannot evict old marks.
    pub fn view(&mut self, now: Sample) -> View<'_> {
        self.check_clock(now);
        View { marks: &self.marks, next: self.next_mark(now), earlier: self.earlier, now: now.time }
    }

    fn next_mark(&self, now: Sample) -> Option<Mark> {
        let last = self.marks.last();
        let until = last.map_or(now.time, |last| last.until.max(now.time));
        // Keep `after` below `until`, so that looking up a revision's time yields a revision before
        // it.
        let after = self.presumed.min(until.saturating_sub(1));
        let mark = Mark { revision: now.revision, after, until };
        last.is_none_or(|last| last.revision < now.revision).then_some(mark)
    }

    fn check_clock(&mut self, now: Sample) {
        let offset = now.time.saturating_sub_unsigned(now.uptime.0);
        let latest = now.time.saturating_add_unsigned(CLOCK_STEP_MAX_MS);
        if self.clock_offset.is_some_and(|before| before.abs_diff(offset) > CLOCK_STEP_MAX_MS)
            || self.marks.last().is_some_and(|last| last.until > latest)
        {
            *self = RevisionTimes { earlier: Unknown::ClockChanged, ..Self::new(self.identity) };
        }
        self.clock_offset = Some(offset);
    }
}

/// Looks up times and revisions in a record.
pub struct View<'a> {
    marks: &'a [Mark],
    /// A provisional mark for the revisions since the last sample.
    next: Option<Mark>,
    earlier: Unknown,
    now: UnixMs,
}

impl View<'_> {
    /// A time shortly before `revision` was applied.
    pub fn time_of(&self, revision: i64) -> Result<UnixMs, Unknown> {
        let (_, mut later) = self.split(|mark| mark.revision < revision)?;
        later.next().ok_or(Unknown::Future)?.time()
    }

    pub fn revision_at(&self, time: UnixMs) -> Result<RevisionAt, Unknown> {
        if time > self.now.saturating_add_unsigned(WIDTH_MAX_MS) {
            return Err(Unknown::Future);
        }
        let (last, later) = self.split(|mark| mark.until <= time)?;
        let mut found = RevisionAt { revision: last.revision, latest: last.revision };
        for mark in later.take_while(|mark| mark.after <= time) {
            mark.time()?;
            found.latest = mark.revision;
        }
        Ok(found)
    }

    /// Returns the last mark for which `is_before` holds, and the marks after it.
    fn split(
        &self,
        is_before: impl Fn(&Mark) -> bool,
    ) -> Result<(Mark, impl Iterator<Item = Mark>), Unknown> {
        let (before, behind) = self.marks.split_at(self.marks.partition_point(&is_before));
        let mut next = self.next;
        let last = next.take_if(|next| is_before(next)).or(before.last().copied());
        Ok((last.ok_or(self.earlier)?, behind.iter().copied().chain(next)))
    }
}
