//! A copy of a cluster's state: a snapshot loaded into an engine, with a member's state machine on
//! top.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use bytes::Bytes;
use engine_api::Table;
use prost::Message;
use quorate_core::apply::{Effects, Peers, StateMachine};
use quorate_core::backup::choice::Moment;
use quorate_core::backup::digest::{self, StateDigests};
use quorate_core::backup::layout::{HistoryId, LogName, Name, SnapshotName};
use quorate_core::backup::{EntryId, Point, times};
use quorate_core::cluster::membership::{Membership, server_version};
use quorate_core::compare::State;
use quorate_core::types::{ClusterId, MemberId};
use quorate_core::v2;
use quorate_storage::offline::backend::NamedEngine;
use quorate_storage::offline::error::OfflineError;
use quorate_storage::offline::job::Job;

use super::{Backup, Listed, Replayer};
use crate::catalog::{self, History, misnamed};
use crate::error::{BackupError, BadObject, Flaw};
use crate::frame::{Content, Frame, Manifest, Segment};
use crate::payload::{Entries, Rows, V2_TABLE};

/// The assumed size of a snapshot part, which bounds prefetching.
const PART_BYTES: u64 = 8 << 20;

/// The state at a point of a history.
pub struct Replica {
    pub state: Replayer,
    pub history: HistoryId,
    pub point: Point,
    /// The number of replayed entries, and of comparisons with recorded states.
    pub entries: u64,
    pub comparisons: u64,
    /// Pairs of consecutive entries whose timestamps go backwards.
    pub(super) steps_back: Vec<(Point, Point)>,
    /// The end of the last segment that was applied.
    end: Option<EntryId>,
    skips_digests: bool,
}

impl Backup {
    pub(super) fn manifest(
        &self,
        id: &HistoryId,
        name: SnapshotName,
        job: &Job<'_>,
    ) -> Result<Manifest, BackupError> {
        let (store, id) = (self.store.clone(), id.clone());
        let request = async move { History { store: &*store, id: &id }.manifest(name).await };
        self.downloader.start(request).wait(job)
    }

    /// Fills `engine` with a snapshot.
    pub(super) fn load(
        &self,
        id: &HistoryId,
        name: SnapshotName,
        engine: NamedEngine,
        job: &Job<'_>,
    ) -> Result<Replica, BackupError> {
        let manifest = self.manifest(id, name, job)?;
        job.progress.step("loading", manifest.bytes);
        let parts = (0..manifest.parts).map(|number| (name.part(number), PART_BYTES));
        let mut frames = SnapshotFrames {
            backup: self,
            id,
            manifest: &manifest,
            parts: Box::new(self.download(id, parts, job)),
            read: VecDeque::new(),
            object: Name::Snapshot(name).of(id),
            number: 0,
        };
        let mut failure = None;
        let filled = engine.fill(
            &mut |table, visit| {
                frames.rows(table, visit).map_err(|error| {
                    failure = Some(error);
                    OfflineError::Interrupted
                })
            },
            job,
        );
        failure.map_or(Ok(()), Err)?;
        filled?;
        let mut json = Vec::new();
        while let Some(piece) = frames.next(V2_TABLE)? {
            json.extend_from_slice(&piece);
        }
        let damaged = |what: &dyn std::fmt::Display| {
            Flaw::Damaged(what.to_string()).of(&Name::Snapshot(name).of(id))
        };
        if frames.number != manifest.frames || !frames.read.is_empty() {
            return Err(damaged(&"its parts have other frames than it lists").into());
        }

        let blank = Membership::new(ClusterId(0), MemberId(0), usize::MAX);
        let restored =
            StateMachine::restore(&*engine.view()?, blank, manifest.ttl_min, server_version());
        let restored = restored.map_err(|error| damaged(&error))?;
        let mut machine = restored.machine;
        // A member ships a new snapshot after any entry that it has applied by an etcd's rules.
        machine.change_etcds(&mut Effects::default(), |etcds, machine| {
            etcds.settle(&Peers::new(), &machine.members)
        });
        machine.v2 = v2::Store::recover(&json).map_err(|error| damaged(&error))?;
        if (machine.applied().0, machine.store.now().revision())
            != (name.point.index, name.point.revision)
        {
            return Err(damaged(&"its rows have another index or revision than its name").into());
        }
        Ok(Replica {
            state: Replayer::new(engine, machine, restored.unfinished, &mut |_, _| job.check())?,
            history: id.clone(),
            point: name.point,
            entries: 0,
            comparisons: 0,
            steps_back: Vec::new(),
            end: None,
            skips_digests: self.skips_digests,
        })
    }

    /// Advances to `entry`, which [`Backup::resolve`] returned for `moment`, and then to `moment`.
    /// The second step fails if the next object is bad, because it may have held entries up to that
    /// time.
    pub(super) fn advance_through(
        &self,
        replica: &mut Replica,
        history: &Listed,
        entry: Moment,
        moment: Moment,
        job: &Job<'_>,
    ) -> Result<(), BackupError> {
        if entry != moment {
            self.advance(replica, history, entry, job)?;
        }
        self.advance(replica, history, moment, job)
    }

    /// Applies and commits the entries up to `moment`, so that the replica can be read.
    ///
    /// # Errors
    /// `Broken` if the log is flawed; store and engine errors.
    fn advance(
        &self,
        replica: &mut Replica,
        history: &Listed,
        moment: Moment,
        job: &Job<'_>,
    ) -> Result<(), BackupError> {
        let mut log = history.inventory.log_after(replica.point.index).to_vec();
        // The next snapshot gives the progress bar an upper bound.
        let beyond = history.inventory.snapshots.iter().find(|name| !moment.includes(name.point));
        let bound = beyond.map_or(u64::MAX, |name| name.point.index);
        let needed = log.iter().filter(|(name, _)| name.first <= bound);
        job.progress.step("replaying", needed.map(|(_, bytes)| bytes).sum());
        let cause = loop {
            let bad = match self.apply_log(replica, &log, moment, history.span.last.index, job) {
                Ok(()) => return Ok(replica.state.commit()?),
                Err(BackupError::Object(bad)) => bad,
                Err(error) => return Err(error),
            };
            if bad.flaw != Flaw::Missing {
                break bad;
            }
            // The cluster may have merged the object since it was listed.
            let listed = self.list_again(&replica.history, job)?;
            let index = replica.point.index;
            let next = |log: &[(LogName, u64)]| {
                log.iter().take_while(|(name, _)| name.first - 1 <= index).last().copied()
            };
            if next(listed.log_after(index)).is_none_or(|found| Some(found) == next(&log)) {
                break bad;
            }
            log = listed.log_after(index).to_vec();
        };
        if moment.is_met_by(replica.point) && !matches!(cause.flaw, Flaw::Differs(_)) {
            job.progress.warn(format!("{cause}, but it lies behind the moment"));
            return Ok(replica.state.commit()?);
        }
        Err(BackupError::Broken { cause, history: replica.history.clone(), last: replica.point })
    }

    /// Downloads and applies `log` up to `moment`. `last` is the history's last index when it was
    /// listed.
    fn apply_log(
        &self,
        replica: &mut Replica,
        log: &[(LogName, u64)],
        moment: Moment,
        last: u64,
        job: &Job<'_>,
    ) -> Result<(), BackupError> {
        let id = replica.history.clone();
        let is_over = |replica: &Replica| moment == Moment::Index(replica.point.index);
        let missing = |replica: &Replica| {
            Flaw::Missing.of(&Name::Log(LogName::segment(replica.point.index + 1)).of(&id))
        };
        let mut objects =
            self.download(&id, log.iter().map(|(name, bytes)| (Name::Log(*name), *bytes)), job);
        for (name, bytes) in log {
            if is_over(replica) {
                return Ok(());
            }
            if name.first - 1 > replica.point.index {
                return Err(missing(replica).into());
            }
            let (shown, object) = objects.next().expect("each name has a result");
            let shown = shown.of(&id);
            for (segment, frame) in catalog::segments(&id, *name, object?)? {
                job.check()?;
                if segment.head.entry.index <= replica.point.index {
                    continue;
                }
                let entries = Entries::decode(frame.payload(&shown, &self.keys)?)
                    .map_err(|error| Flaw::Damaged(error.to_string()).of(&shown))?;
                if replica.apply(&shown, &segment, &entries, moment)?.is_break() {
                    return Ok(());
                }
            }
            job.progress.add(*bytes);
        }
        match replica.point.index < last && !is_over(replica) {
            true => Err(missing(replica).into()),
            false => Ok(()),
        }
    }
}

impl Replica {
    pub fn digests(&self) -> StateDigests {
        digest::of_state(&State::of(&self.state.machine), self.state.machine.v2.tree())
    }

    /// Applies a segment of the object `name`. Breaks at the first entry beyond `moment`.
    fn apply(
        &mut self,
        name: &str,
        segment: &Segment,
        payload: &Entries,
        moment: Moment,
    ) -> Result<ControlFlow<()>, BackupError> {
        let Segment { after, head, .. } = *segment;
        if self.end.is_some_and(|end| end != after) {
            let what = format!("it does not continue entry {}", self.point.index);
            return Err(Flaw::Foreign(what).of(name).into());
        }
        let indexes = payload.entries.iter().map(|it| it.entry.index);
        if !indexes.eq(after.index + 1..=head.entry.index) {
            return Err(misnamed(name).into());
        }
        self.state.machine.members.learners_max =
            payload.learners_max.try_into().unwrap_or(usize::MAX);
        let differs = |what: String| Flaw::Differs(what).of(name);
        let start = self.point;
        for shipped in payload.entries.iter().filter(|it| it.entry.index > start.index) {
            let index = shipped.entry.index;
            // An entry without a digest of its changes records only an upper bound of its revision.
            let is_short_of = shipped.changes.is_none()
                && matches!(moment, Moment::Revision(wanted) if self.point.revision < wanted);
            if !is_short_of && !moment.includes(shipped.point()) {
                return Ok(ControlFlow::Break(()));
            }
            self.state.machine.now = v2::Timestamp(shipped.time.saturating_mul(1_000_000));
            let applied = self.state.apply(&shipped.entry, &mut |_, _| Ok(()))?;
            let effects = applied.map_err(|error| differs(error.to_string()))?;
            let applied =
                Point { revision: self.state.machine.store.now().revision(), ..shipped.point() };
            let changes = digest::of_changes(&effects.events);
            if shipped
                .changes
                .filter(|_| !self.skips_digests)
                .is_some_and(|it| (it, shipped.revision) != (changes, applied.revision))
            {
                return Err(differs(format!("entry {index} has changed other keys")).into());
            }
            if times::goes_back(self.point, applied) {
                self.steps_back.push((self.point, applied));
            }
            (self.point, self.entries) = (applied, self.entries + 1);
        }
        self.end = Some(head.entry);
        if !self.skips_digests {
            // Any entry of the segment may be the cause.
            self.compare(name, &payload.digests).inspect_err(|_| self.point = start)?;
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Compares the state with the digests recorded in the object `name`.
    pub(super) fn compare(&mut self, name: &str, recorded: &StateDigests) -> Result<(), BadObject> {
        if recorded.is_empty() {
            return Ok(());
        }
        self.comparisons += 1;
        match &digest::differences(recorded, &self.digests())[..] {
            [] => Ok(()),
            parts => {
                let (parts, index) = (parts.join(", "), self.point.index);
                let what =
                    format!("the cluster had other {} after entry {index}", parts.escape_default());
                Err(Flaw::Differs(what).of(name))
            }
        }
    }
}

/// The frames of a snapshot, in order.
struct SnapshotFrames<'a> {
    backup: &'a Backup,
    id: &'a HistoryId,
    manifest: &'a Manifest,
    parts: Box<dyn Iterator<Item = (Name, Result<Bytes, BackupError>)> + 'a>,
    /// The unread frames of the part named `object`.
    read: VecDeque<Frame>,
    object: String,
    /// The number of the next frame.
    number: u64,
}

impl SnapshotFrames<'_> {
    /// Returns the payload of the next frame, if that frame belongs to the table `wanted`.
    fn next(&mut self, wanted: &str) -> Result<Option<Bytes>, BackupError> {
        if self.read.is_empty() {
            let Some((name, part)) = self.parts.next() else { return Ok(None) };
            self.object = name.of(self.id);
            self.read = Frame::all(self.id, &self.object, part?)?.into();
        }
        match &self.read[0].content {
            Content::Rows { snapshot, number, table }
                if (*snapshot, *number) == (self.manifest.id, self.number) =>
            {
                if table != wanted {
                    return Ok(None);
                }
            }
            _ => return Err(misnamed(&self.object).into()),
        }
        self.number += 1;
        let frame = self.read.pop_front().expect("it was just looked at");
        frame.payload(&self.object, &self.backup.keys).map(Some)
    }

    fn rows(
        &mut self,
        table: Table,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), BackupError> {
        while let Some(payload) = self.next(table.name())? {
            let fields = Rows::decode(payload).ok().map(|rows| rows.fields);
            let fields = fields.filter(|fields| fields.len() % 2 == 0).ok_or_else(|| {
                Flaw::Damaged("its rows do not parse".to_owned()).of(&self.object)
            })?;
            if fields.chunks(2).any(|row| visit(&row[0], &row[1]).is_break()) {
                break;
            }
        }
        Ok(())
    }
}
