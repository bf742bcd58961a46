//! Takes snapshots, merges segments, and runs checks and retention. These tasks never delay the
//! shipping of segments.
//!
//! - A snapshot is due when the entries since the last snapshot exceed both 64 MiB and a third of
//!   that snapshot's size. While there are writes, a snapshot is also due daily, or twice in a
//!   shorter retention period.
//! - A merge turns 64 segments into one object, and 64 such objects into a larger one, up to about
//!   8 MiB.
//! - Retention runs hourly. It keeps the newest intact snapshot that is older than the retention
//!   period, and everything after it.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use quorate_core::backup::check::Reading;
use quorate_core::backup::layout::{HistoryId, LogName, MERGED, Name};
use quorate_core::backup::upkeep::{Inventory, LastSnapshot};
use quorate_core::backup::{EntryId, UnixMs};
use tokio::time::{Instant, timeout_at};

use super::checks::{Checks, Pace};
use super::{About, Attached, Failures, Shipper, SnapshotWriter, millis};
use crate::catalog::{self, History, if_sound};
use crate::check::list_log;
use crate::error::{BackupError, Flaw};
use crate::frame::{Content, Manifest};
use crate::store::Store;

const EXPIRY_INTERVAL_MAX: Duration = Duration::from_secs(3600);
const FIRST_RETRY: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);
/// A merge reads this many objects at once.
const READS: usize = 4;

pub(super) struct SeenHead {
    id: HistoryId,
    index: u64,
    at: Instant,
}

/// What upkeep remembers about a history while this member ships it.
struct Upkeep {
    id: HistoryId,
    /// Whether the newest snapshot was looked up. Another member may have taken it.
    knows_snapshot: bool,
    expire_at: Instant,
    /// The numbers of the retention clock's records. `None` until the newest is loaded.
    clocks: Option<Vec<u64>>,
    checks: Checks,
    /// The listings for merges begin after this entry.
    floor: Option<u64>,
    merge_at: Instant,
    /// The first entry of the newest segment at the last listing for a merge.
    listed: u64,
    /// The segments up to this one are older than a merge interval. No later one may be deleted.
    settled: u64,
    snapshot_at: Instant,
    /// The backoff after the next failed snapshot.
    retry: Duration,
    /// Objects that a merge found to be damaged.
    damaged: BTreeSet<LogName>,
    /// How many of the `damaged` objects precede a snapshot, so that the newest state can be
    /// restored without them.
    bypassed: usize,
}

impl Shipper {
    fn retention_ms(&self) -> Option<UnixMs> {
        self.options.retention.map(millis)
    }

    pub(super) fn expiry_interval(&self) -> Duration {
        let interval = self.options.retention.map(|retention| retention / 4);
        interval.unwrap_or(EXPIRY_INTERVAL_MAX).min(EXPIRY_INTERVAL_MAX)
    }

    /// Returns the attached history, if it is `id` and this member is shipping it.
    pub(super) fn shipping(&self, id: &HistoryId) -> Option<Attached> {
        self.attached().filter(|attached| {
            self.is_shipping.get() && attached.id == *id && !attached.has_ended()
        })
    }

    pub(super) async fn run_upkeep(&self) {
        let mut changed = self.changed.subscribe();
        let mut failures = [
            Failures::new("delete expired objects of the backup"),
            Failures::new("check the backup"),
            Failures::new("take a snapshot for the backup"),
            Failures::new("merge segments of the backup"),
        ];
        let mut pace = Pace::new(self.options.check_bytes);
        let mut upkeep: Option<Upkeep> = None;
        loop {
            let now = Instant::now();
            let is_ready = self.is_shipping.get() && self.is_probed.get();
            let Some(Attached { id, .. }) =
                self.attached().filter(|it| is_ready && !it.has_ended())
            else {
                upkeep = None;
                changed.changed().await.expect("the shipper has the sender");
                continue;
            };
            upkeep.take_if(|upkeep| upkeep.id != id);
            let upkeep = upkeep.get_or_insert_with(|| Upkeep {
                id,
                knows_snapshot: false,
                checks: Checks::new(now),
                floor: None,
                // Retention runs at once, because the leader may change again before an interval
                // has passed.
                expire_at: now,
                clocks: None,
                merge_at: now + self.merge_interval(),
                listed: 0,
                settled: 0,
                snapshot_at: now,
                retry: FIRST_RETRY,
                damaged: BTreeSet::new(),
                bypassed: 0,
            });
            // Deletions come first: the store may be full.
            let results = [
                self.expire_if_due(upkeep).await,
                self.check_if_due(&upkeep.id, &mut upkeep.checks, &mut pace).await,
                self.snapshot_if_due(upkeep).await,
                self.merge_if_due(upkeep).await,
            ];
            for (result, failures) in results.iter().zip(&mut failures) {
                match result {
                    Ok(true) => failures.end(),
                    Ok(false) => {}
                    Err(error) => failures.add(error),
                }
            }
            let is_owed = upkeep.snapshot_at > now || upkeep.damaged.len() > upkeep.bypassed;
            let retry = is_owed.then_some(upkeep.snapshot_at);
            let next =
                retry.unwrap_or(upkeep.expire_at).min(upkeep.expire_at).min(upkeep.checks.due);
            timeout_at(next, changed.changed()).await.ok();
        }
    }

    /// Returns the minimum time for which a segment is kept. Within that time, a successful
    /// conditional put proves that the member wrote the segment first.
    pub(super) fn merge_interval(&self) -> Duration {
        self.options.interval * self.options.thresholds.merge_objects as u32 / 2
    }

    /// Returns an index that the history `id` had reached a merge interval ago. Followers track the
    /// head too, so a new leader knows such an index at once.
    fn settled(&self, id: &HistoryId) -> u64 {
        let seen = self.seen_heads.borrow();
        let old = seen.iter().filter(|it| it.id == *id && it.at.elapsed() >= self.merge_interval());
        old.map(|it| it.index).max().unwrap_or(0)
    }

    /// Keeps the last two heads that were seen a merge interval apart.
    pub(super) fn note_head(&self, id: &HistoryId, index: u64) {
        let mut seen = self.seen_heads.borrow_mut();
        if seen.last().is_none_or(|last| last.at.elapsed() >= self.merge_interval()) {
            let old = seen.len().saturating_sub(1);
            seen.drain(..old);
            seen.push(SeenHead { id: id.clone(), index, at: Instant::now() });
        }
    }

    /// Takes a snapshot if one is due. Like the other upkeep tasks, returns whether it ran.
    async fn snapshot_if_due(&self, upkeep: &mut Upkeep) -> Result<bool, BackupError> {
        let began = Instant::now();
        if began < upkeep.snapshot_at {
            return Ok(false);
        }
        let taken = async {
            if !upkeep.knows_snapshot {
                let snapshot = self.last_snapshot(&upkeep.id).await?;
                self.note_snapshot(&upkeep.id, snapshot);
                upkeep.knows_snapshot = true;
            }
            let Some(Attached { tail, snapshot, .. }) = self.shipping(&upkeep.id) else {
                return Ok(false);
            };
            let is_outdated = |last: LastSnapshot| {
                last.is_outdated(&tail.end.head, self.retention_ms(), self.options.thresholds)
            };
            if upkeep.damaged.len() == upkeep.bypassed && !snapshot.is_none_or(is_outdated) {
                return Ok(false);
            }
            let is_taken = self.take_snapshot(&upkeep.id).await?;
            if is_taken {
                upkeep.bypassed = upkeep.damaged.len();
                if !upkeep.checks.has_passed {
                    upkeep.checks.due = Instant::now();
                }
            }
            Ok(is_taken)
        };
        let taken = taken.await;
        upkeep.retry = match taken {
            Ok(_) => FIRST_RETRY,
            Err(_) => {
                upkeep.snapshot_at = Instant::now() + upkeep.retry;
                (2 * upkeep.retry).min(RETRY_MAX)
            }
        };
        taken
    }

    pub(super) fn note_snapshot(&self, id: &HistoryId, snapshot: Option<LastSnapshot>) {
        if self.is_own(id) {
            self.update(|attached| attached.snapshot = snapshot);
            self.tap.wake();
        }
    }

    /// Takes and uploads a snapshot. Returns false if this member has stopped shipping the history
    /// in the meantime.
    async fn take_snapshot(&self, id: &HistoryId) -> Result<bool, BackupError> {
        self.prepare_upload().await?;
        let (began, encoder) = (Instant::now(), self.encoder(id));
        let Some(head) = self.shipping(id).map(|it| it.head()) else { return Ok(false) };
        let part_bytes = self.options.thresholds.object_bytes;
        let writer = SnapshotWriter::new(encoder.clone(), self.source.random(), part_bytes);
        let spooled = self.source.snapshot(writer).await.map_err(BackupError::Refused)?;
        let (About { members, compresses, .. }, log_bytes) = (self.source.about(), head.log_bytes);
        let manifest = Manifest { log_bytes, members, compresses, ..spooled.manifest.clone() };
        let name = manifest.name();

        // The upload waits until the history reaches the snapshot's entry. Before that, another
        // cluster could still continue the history, and this state would not belong to it.
        self.wanted_index.set(name.point.index);
        self.tap.wake();
        let mut changed = self.changed.subscribe();
        while self.shipping(id).is_some_and(|it| it.head().entry.index < name.point.index) {
            changed.changed().await.expect("the shipper has the sender");
        }
        self.wanted_index.set(0);

        for number in 0..manifest.parts {
            if self.shipping(id).is_none() {
                let parts: Vec<Name> = (0..number).map(|number| name.part(number)).collect();
                return self.delete(id, &parts).await.map(|()| false);
            }
            let part = spooled.part(number).map_err(|error| {
                BackupError::Refused(format!("cannot read the snapshot's temporary file: {error}"))
            })?;
            if let Err(error) = self.create(&self.retrying, id, name.part(number), part).await {
                // The uploaded parts would use space that the retry needs. If deleting them fails,
                // they expire later.
                let parts: Vec<String> = (0..=number).map(|it| name.part(it).of(id)).collect();
                self.store.delete(&parts).await.ok();
                return Err(error.into());
            }
        }
        let Manifest { bytes, log_bytes, .. } = manifest;
        let object = encoder.header(Content::Snapshot(manifest));
        self.create(&self.retrying, id, Name::Snapshot(name), object).await?;
        self.note_snapshot(id, Some(LastSnapshot { name, bytes, log_bytes }));
        let (revision, took) = (name.point.revision, began.elapsed());
        tracing::info!(history = %id, revision, bytes, ?took, "saved a snapshot to the backup");
        Ok(true)
    }

    async fn merge_if_due(&self, upkeep: &mut Upkeep) -> Result<bool, BackupError> {
        if Instant::now() < upkeep.merge_at {
            return Ok(false);
        }
        upkeep.merge_at = Instant::now() + self.merge_interval();
        let history = History { store: &self.retrying, id: &upkeep.id };
        let floor = match upkeep.floor {
            Some(floor) => floor,
            None => history.list(&[MERGED]).await?.0.segment_floor(u64::MAX),
        };
        let mut inventory = list_log(history, floor).await?;
        upkeep.merge_at = Instant::now() + self.merge_interval();
        let newest = inventory.log.last().map_or(0, |(name, _)| name.first);
        upkeep.settled = std::mem::replace(&mut upkeep.listed, newest);
        self.finish_merges(history, &inventory, &mut upkeep.damaged).await?;
        upkeep.floor = Some(inventory.segment_floor(u64::MAX));
        while let Some(run) = inventory.next_merge(&upkeep.damaged, self.options.thresholds)
            && run.iter().all(|name| name.first <= upkeep.settled)
            && self.shipping(&upkeep.id).is_some()
        {
            let known = upkeep.damaged.len();
            let merged = self.merge(history, &run, &mut upkeep.damaged).await;
            if let Err(BackupError::Object(bad)) = &merged
                && upkeep.damaged.len() > known
            {
                self.report_flaw(bad);
            }
            let (merged, reading) = merged?;
            upkeep.checks.readings.insert(Name::Log(merged).to_string(), reading);
            let at = inventory.log.partition_point(|(name, _)| *name < run[0]);
            inventory.log.splice(at..at + run.len(), [(merged, reading.bytes)]);
        }
        Ok(true)
    }

    /// Deletes the sources of interrupted merges. If the merged object is bad, deletes that
    /// instead, but only if its sources have all its entries.
    async fn finish_merges(
        &self,
        history: History<'_>,
        inventory: &Inventory,
        damaged: &mut BTreeSet<LogName>,
    ) -> Result<(), BackupError> {
        let copy_of = |source: &LogName| inventory.log_after(source.first - 1)[0].0;
        for sources in inventory.superseded.chunk_by(|a, b| copy_of(a) == copy_of(b)) {
            let copy = copy_of(&sources[0]);
            if damaged.contains(&copy) {
                continue;
            }
            let bad = match history.last_segment(copy).await {
                Ok(_) => {
                    let sources: Vec<Name> = sources.iter().map(|name| Name::Log(*name)).collect();
                    self.delete(history.id, &sources).await?;
                    continue;
                }
                Err(BackupError::Object(bad)) if bad.flaw != Flaw::Missing => bad,
                Err(error) => return Err(error),
            };
            let mut reached = copy.first - 1;
            for source in sources {
                let last = if_sound(history.last_segment(*source).await)?;
                if let Some(last) = last.filter(|_| source.first - 1 <= reached) {
                    reached = reached.max(last.head.entry.index);
                }
            }
            if reached >= copy.last {
                self.delete(history.id, &[Name::Log(copy)]).await?;
            } else {
                damaged.insert(copy);
                self.report_flaw(&bad);
            }
            return Err(bad.into());
        }
        Ok(())
    }

    /// Concatenates the objects in `run` unchanged, and deletes them. A bad object is added to
    /// `damaged`, which triggers a new snapshot.
    async fn merge(
        &self,
        history: History<'_>,
        run: &[LogName],
        damaged: &mut BTreeSet<LogName>,
    ) -> Result<(LogName, Reading), BackupError> {
        let id = history.id;
        let mut objects =
            stream::iter(run).map(|name| history.get(Name::Log(*name))).buffered(READS);
        let (mut joined, mut start, mut end) = (Vec::new(), None, None::<EntryId>);
        for name in run {
            let object = objects.next().await.expect("each name has a result");
            // A missing object is not damage: another member has merged it.
            if matches!(&object, Err(BackupError::Object(bad)) if bad.flaw != Flaw::Missing) {
                damaged.insert(*name);
            }
            let mut object = object?;
            let segments = catalog::segments(id, *name, object.clone()).inspect_err(|_| {
                damaged.insert(*name);
            })?;
            for (segment, frame) in segments {
                let bytes = object.split_to(frame.size());
                match end {
                    // Two members merged this segment, so it is a duplicate.
                    Some(end) if segment.head.entry.index <= end.index && name.level > 0 => {
                        continue;
                    }
                    Some(end) if segment.after != end => {
                        damaged.insert(*name);
                        let next = Name::Log(LogName::segment(end.index + 1));
                        return Err(Flaw::Missing.of(&next.of(id)).into());
                    }
                    _ => joined.extend_from_slice(&bytes),
                }
                start = start.or(Some(segment.after));
                end = Some(segment.head.entry);
            }
        }
        let last = end.expect("an object has a segment").index;
        let merged = LogName { first: run[0].first, last, level: run[0].level + 1 };
        let bytes = joined.len() as u64;
        self.create(history.store, id, Name::Log(merged), joined).await?;
        // The merged object is read back, because it is about to be the only copy.
        history.last_segment(merged).await?;
        let sources: Vec<Name> = run.iter().map(|name| Name::Log(*name)).collect();
        self.delete(id, &sources).await?;
        Ok((merged, Reading { bytes, time: self.source.now(), entries: start.zip(end) }))
    }

    async fn expire_if_due(&self, upkeep: &mut Upkeep) -> Result<bool, BackupError> {
        if Instant::now() < upkeep.expire_at {
            return Ok(false);
        }
        upkeep.expire_at = Instant::now() + self.expiry_interval();
        let history = History { store: &self.retrying, id: &upkeep.id };
        let mut clocks = match upkeep.clocks.take() {
            Some(clocks) => clocks,
            None => self.load_clock(history).await?,
        };
        // The deletions come first, because the store may be full. The clock is saved even if they
        // fail.
        let expired = self.expire(upkeep).await;
        let history = History { store: &self.retrying, id: &upkeep.id };
        let saved = match self.shipping(&upkeep.id).is_some() {
            true => self.save_clock(history, &mut clocks).await,
            false => Ok(()),
        };
        upkeep.clocks = Some(clocks);
        saved.and(expired).map(|()| true)
    }

    async fn expire(&self, upkeep: &mut Upkeep) -> Result<(), BackupError> {
        let Some(retention) = self.retention_ms() else { return Ok(()) };
        let history = History { store: &self.retrying, id: &upkeep.id };
        self.load_record(history, &mut upkeep.checks).await?;
        let (mut inventory, _) = history.list_for_reading().await?;
        let cutoff = self.cutoff(retention);
        // The full listing is made only if needed, because a versioned bucket is slow to list the
        // names that merges deleted.
        if !inventory.expired(cutoff).is_empty() {
            inventory = history.list_all().await?.0;
        }
        let settled = upkeep.settled.max(self.settled(&upkeep.id));
        self.expire_objects(history, inventory, cutoff, settled, &upkeep.checks.damaged).await?;
        // Until a flaw is repaired, an earlier history may be the only one that can be restored.
        if self.shipping(&upkeep.id).is_some() && self.flawed_snapshot.get().is_none() {
            self.expire_histories(history, cutoff, &upkeep.checks.damaged).await?;
        }
        Ok(())
    }

    /// Deletes the snapshots among `names` before the others.
    pub(super) async fn delete(&self, id: &HistoryId, names: &[Name]) -> Result<(), BackupError> {
        let is_snapshot = |name: &Name| matches!(name, Name::Snapshot(_));
        for some in names.chunk_by(|a, b| is_snapshot(a) == is_snapshot(b)) {
            let some: Vec<String> = some.iter().map(|name| name.of(id)).collect();
            self.retrying.delete(&some).await?;
        }
        Ok(())
    }
}
