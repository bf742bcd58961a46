//! Schedules the integrity checks of the backup, records their results, and triggers the repair of
//! flaws.
//!
//! Between two full checks, quick ones compare only names and sizes, and leave no record.
//!
//! A new snapshot repairs most flaws, because a restore then reads nothing older. A snapshot cannot
//! replace the origin or the newest segment, so damage to either needs a new history.

use std::time::Duration;

use quorate_core::backup::UnixMs;
use quorate_core::backup::check::{Budget, CheckRecord, Readings};
use quorate_core::backup::layout::{CHECKS, HistoryId, Name, SNAPSHOTS, SnapshotName};
use quorate_core::backup::succession::Log;
use tokio::time::{Instant, sleep};

use super::{Attached, Shipper, millis};
use crate::catalog::{History, if_sound};
use crate::check::{self, Pass};
use crate::error::{BackupError, BadObject, Flaw};
use crate::frame::Content;

/// Another member's merge or retention can delete an object during a check. So a flaw counts only
/// if a retry after this delay finds it too.
const SECOND_LOOK: Duration = Duration::from_millis(250);
/// Limits the list of damaged snapshots in a check record. A store that corrupts every snapshot
/// adds one an hour.
const DAMAGED_MAX: usize = 256;
const LOOKS_MAX: usize = 8;
/// An alert fires after three hours without a check.
const INTERVAL_MAX: Duration = Duration::from_hours(1);

/// Rate-limits the traffic of checks and repairs, across histories and leader changes.
pub(super) struct Pace {
    budget: Budget,
    earned: Instant,
    flaws_in_a_row: u32,
    /// The earliest time of the next check. If a store corrupts every upload, this delay limits the
    /// member to one new snapshot per interval.
    not_before: Instant,
}

impl Pace {
    pub fn new(daily_bytes: u64) -> Self {
        let now = Instant::now();
        Pace { budget: Budget::new(daily_bytes), earned: now, flaws_in_a_row: 0, not_before: now }
    }
}

/// The state of the checks while this member ships a history.
pub(super) struct Checks {
    pub due: Instant,
    full_due: Instant,
    /// Whether the last full check has passed, and no flaw was found since.
    pub has_passed: bool,
    pub readings: Readings,
    /// The numbers of the records in the store. `None` until the newest is loaded.
    records: Option<Vec<u64>>,
    /// The newest snapshot that the history is known to have had.
    snapshot: Option<SnapshotName>,
    /// The last entry that an earlier check reached. Using only the current head would hide a
    /// truncated log.
    index: u64,
    flaws: u64,
    /// See [`CheckRecord::damaged`].
    pub damaged: Vec<SnapshotName>,
}

impl Checks {
    pub fn new(due: Instant) -> Self {
        let (has_passed, readings, records, snapshot, index, flaws, damaged) = Default::default();
        Checks {
            due,
            full_due: due,
            has_passed,
            readings,
            records,
            snapshot,
            index,
            flaws,
            damaged,
        }
    }
}

impl Shipper {
    /// Loads the newest check record that any member has written, unless the record is already
    /// loaded.
    pub(super) async fn load_record(
        &self,
        history: History<'_>,
        checks: &mut Checks,
    ) -> Result<(), BackupError> {
        if checks.records.is_some() {
            return Ok(());
        }
        let numbers = history.list(&[CHECKS]).await?.0.checks;
        if let Some(&newest) = numbers.last()
            && let Some(record) = if_sound(check::record(history, newest).await)?
        {
            self.show_check(&record);
            (checks.snapshot, checks.flaws) = (Some(record.snapshot), record.flaws);
            checks.index = record.index;
            checks.damaged = record.damaged;
            checks.readings.extend(record.readings);
        }
        checks.records = Some(numbers);
        Ok(())
    }

    fn show_check(&self, record: &CheckRecord) {
        let seconds = |time: UnixMs| time.min(self.source.now()) as f64 / 1000.0;
        self.metrics.backup_last_check.set(seconds(record.time));
        self.metrics.backup_checksums.set(seconds(record.checksums_since));
    }

    /// Runs a check if one is due. Returns whether a check completed.
    pub(super) async fn check_if_due(
        &self,
        id: &HistoryId,
        checks: &mut Checks,
        pace: &mut Pace,
    ) -> Result<bool, BackupError> {
        let interval = self.options.check_interval.min(INTERVAL_MAX);
        let began = Instant::now();
        checks.due = checks.due.max(pace.not_before);
        if began < checks.due {
            return Ok(false);
        }
        // The other members may have left this history while this member was a follower. And a
        // history that the backlog does not continue lacks the newest state, even if a check
        // passes.
        let current = || self.shipping(id).filter(|it| it.confirmed.is_some() && self.can_append());
        let is_full = !checks.has_passed || began >= checks.full_due;
        let now = self.source.now();
        let is_complete = is_full
            && current().is_some()
            && self.source.catch_up().await
            && !self.tap.backlog().has_unshipped();
        let Some(attached) = current() else {
            checks.due = began + SECOND_LOOK;
            return Ok(false);
        };
        checks.due = began + self.look_interval();
        pace.budget.earn(millis(began - std::mem::replace(&mut pace.earned, began)));
        let history = History { store: &self.retrying, id };
        self.load_record(history, checks).await?;
        checks.readings.append(&mut self.written.borrow_mut());
        checks.has_passed &= !is_full;
        let mut suspect = None;
        for _ in 0..LOOKS_MAX {
            let budget = if is_full { &mut pace.budget } else { &mut Budget::new(0) };
            match self.check_once(history, &attached, checks, budget).await {
                Ok(Some(record)) if is_full => {
                    let record = CheckRecord { complete_at: is_complete.then_some(now), ..record };
                    (checks.has_passed, pace.flaws_in_a_row) = (true, 0);
                    self.flawed_snapshot.set(None);
                    self.show_check(&record);
                    checks.full_due = began + interval;
                    self.save_record(history, checks, record).await?;
                }
                Ok(_) => {}
                Err(BackupError::Object(bad)) if suspect.as_ref() == Some(&bad) => {
                    checks.has_passed = false;
                    self.heal(history, &attached, checks, &bad).await?;
                    pace.flaws_in_a_row += 1;
                    if pace.flaws_in_a_row > 2 {
                        pace.not_before = began + interval;
                    }
                }
                Err(BackupError::Object(bad)) => {
                    suspect = Some(bad);
                    sleep(SECOND_LOOK).await;
                    continue;
                }
                Err(error) => return Err(error),
            }
            return Ok(true);
        }
        Err(suspect.expect("each look has found a flaw").into())
    }

    /// Makes one attempt at a check. Returns `None` if the history has no snapshot yet.
    async fn check_once(
        &self,
        history: History<'_>,
        attached: &Attached,
        checks: &mut Checks,
        budget: &mut Budget,
    ) -> Result<Option<CheckRecord>, BackupError> {
        history.origin().await?;
        let listed = history.list(&[SNAPSHOTS]).await?.0.snapshots.pop();
        let known = [checks.snapshot, attached.snapshot.map(|last| last.name), listed];
        checks.snapshot = known.into_iter().flatten().max_by_key(SnapshotName::rank);
        let Some(snapshot) = checks.snapshot else { return Ok(None) };
        let (now, last) = (self.source.now(), attached.head().entry.index.max(checks.index));
        let pass = Pass { history, snapshot, last, now, readings: &mut checks.readings, budget };
        let checksums_since = pass.run().await?;
        Ok(Some(CheckRecord {
            time: self.source.now(),
            checksums_since,
            snapshot,
            index: last,
            complete_at: None,
            flaws: checks.flaws,
            damaged: checks.damaged.clone(),
            clock: self.retention_clock(),
            readings: checks.readings.clone(),
        }))
    }

    async fn save_record(
        &self,
        history: History<'_>,
        checks: &mut Checks,
        record: CheckRecord,
    ) -> Result<(), BackupError> {
        let numbers = checks.records.as_mut().expect("they are loaded before a check");
        self.replace_record(history, numbers, Name::Check, Content::Check(record)).await
    }

    /// Writes `content` as the record that follows `numbers`, and deletes the old records.
    pub(super) async fn replace_record(
        &self,
        history: History<'_>,
        numbers: &mut Vec<u64>,
        name: fn(u64) -> Name,
        content: Content,
    ) -> Result<(), BackupError> {
        let number = numbers.last().map_or(0, |last| last.wrapping_add(1));
        let object = self.encoder(history.id).header(content);
        self.create(history.store, history.id, name(number), object).await?;
        // The previous record is kept, because a reader may just have listed it.
        let old = numbers.len().saturating_sub(1);
        let names: Vec<Name> = numbers[..old].iter().copied().map(name).collect();
        numbers.push(number);
        self.delete(history.id, &names).await?;
        numbers.drain(..old);
        Ok(())
    }

    async fn heal(
        &self,
        history: History<'_>,
        attached: &Attached,
        checks: &mut Checks,
        bad: &BadObject,
    ) -> Result<(), BackupError> {
        let name = bad.name.split_once('/').and_then(|(_, name)| Name::parse(name));
        if matches!(name, Some(Name::Part { .. })) {
            checks.damaged.splice(..0, checks.snapshot);
            checks.damaged.truncate(DAMAGED_MAX);
        }
        let is_at_an_end = match name {
            Some(Name::Origin) => true,
            Some(Name::Log(name)) => history.newest_object().await?.map(|it| it.0) <= Some(name),
            _ => false,
        };
        checks.flaws = checks.flaws.saturating_add(1);
        self.report_flaw(bad);
        if name == Some(Name::Origin) && bad.flaw == Flaw::Missing {
            return self.put_origin(attached).await;
        }
        // The snapshot was already replaced, but a restore still prefers the flawed one, for
        // example after a wrong date.
        let was_tried = self.flawed_snapshot.replace(checks.snapshot) == checks.snapshot
            && attached.snapshot.is_some();
        self.note_snapshot(history.id, None);
        if is_at_an_end || was_tried {
            self.leave(history.id);
        }
        Ok(())
    }

    pub(super) fn report_flaw(&self, bad: &BadObject) {
        self.metrics.backup_flaws.increment(1);
        tracing::error!(error = %bad, "the backup has a flaw, which the member heals");
    }
}
