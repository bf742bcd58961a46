//! Schedules the checks of the backup, records their results, and has flaws healed.
//!
//! A new snapshot heals most flaws, because a restore then reads nothing older. It cannot replace the origin or the
//! newest segment, so a new history heals those.

use std::time::Duration;

use quorate_core::backup::UnixMs;
use quorate_core::backup::check::{Budget, CheckRecord, Readings};
use quorate_core::backup::layout::{CHECKS, HistoryId, Name, SNAPSHOTS, SnapshotName};
use tokio::time::{Instant, sleep};

use super::{Attached, Shipper, millis};
use crate::catalog::{History, if_sound};
use crate::check::{self, Pass};
use crate::error::{BackupError, BadObject};
use crate::frame::Content;

/// Another member's merge or retention can move an object away during a check. So a flaw counts only if a second look
/// finds it too, after this pause.
const SECOND_LOOK: Duration = Duration::from_millis(250);
/// Bounds a record. A store that spoils every snapshot adds one an hour.
const DAMAGED_MAX: usize = 256;
const LOOKS_MAX: usize = 8;
/// An alert fires after three hours without a check.
const INTERVAL_MAX: Duration = Duration::from_hours(1);
const RETRY: Duration = Duration::from_secs(60);

/// Limits the traffic of checks and of healing, across histories and changes of leader.
pub(super) struct Pace {
    budget: Budget,
    earned: Instant,
    flaws_in_a_row: u32,
    /// A store that spoils every upload gets one snapshot in an interval, not one after the other.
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
    pub has_passed: bool,
    pub readings: Readings,
    /// The numbers of the records in the store. `None` until the newest is loaded.
    records: Option<Vec<u64>>,
    /// The newest snapshot that the history is known to have had.
    snapshot: Option<SnapshotName>,
    /// The last entry that an earlier check has reached. The head alone would hide a lost end.
    index: u64,
    flaws: u64,
    /// See [`CheckRecord::damaged`].
    pub damaged: Vec<SnapshotName>,
}

impl Checks {
    pub fn new(due: Instant) -> Self {
        let (has_passed, readings, records, snapshot, index, flaws, damaged) = Default::default();
        Checks { due, has_passed, readings, records, snapshot, index, flaws, damaged }
    }
}

impl Shipper {
    /// Takes over from the last check of any member, unless that is done.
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

    /// Returns whether a check has run to its end.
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
        // The other members may have left this history while this one followed.
        // And a history that the backlog does not continue lacks the newest state, whatever a check finds.
        let Some(attached) =
            self.shipping(id).filter(|it| it.confirmed.is_some() && self.can_continue())
        else {
            checks.due = began + SECOND_LOOK;
            return Ok(false);
        };
        checks.due = began + interval.min(RETRY);
        pace.budget.earn(millis(began - std::mem::replace(&mut pace.earned, began)));
        let history = History { store: &self.retrying, id };
        self.load_record(history, checks).await?;
        checks.has_passed = false;
        let mut suspect = None;
        for _ in 0..LOOKS_MAX {
            match self.look(history, &attached, checks, &mut pace.budget).await {
                Ok(None) => {}
                Ok(Some(record)) => {
                    (checks.has_passed, pace.flaws_in_a_row) = (true, 0);
                    self.flawed_snapshot.set(None);
                    self.show_check(&record);
                    checks.due = began + interval;
                    self.save_record(history, checks, record).await?;
                }
                Err(BackupError::Object(bad)) if suspect.as_ref() == Some(&bad) => {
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
            checks.due = began + interval;
            return Ok(true);
        }
        Err(suspect.expect("each look has found a flaw").into())
    }

    /// Returns `None` if the history has not had a snapshot yet.
    async fn look(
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
        let (now, last) = (self.source.now(), attached.head.entry.index.max(checks.index));
        let pass = Pass { history, snapshot, last, now, readings: &mut checks.readings, budget };
        let checksums_since = pass.run().await?;
        Ok(Some(CheckRecord {
            time: self.source.now(),
            checksums_since,
            snapshot,
            index: last,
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

    /// Adds the next of the numbered records `numbers`, and deletes old ones.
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
        // The one before stays, for a reader that has just listed it.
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
            Some(Name::Log(name)) => history.newest_segment().await? <= Some(name),
            _ => false,
        };
        // A restore still prefers the flawed snapshot to its replacement, as after a wrong date.
        let was_tried = self.flawed_snapshot.replace(checks.snapshot) == checks.snapshot
            && attached.snapshot.is_some();
        checks.flaws = checks.flaws.saturating_add(1);
        self.report_flaw(bad);
        match is_at_an_end || was_tried {
            true => self.abandon(history.id),
            false => self.note_snapshot(history.id, None),
        }
        Ok(())
    }

    pub(super) fn report_flaw(&self, bad: &BadObject) {
        self.metrics.backup_flaws.increment(1);
        tracing::error!(error = %bad, "the backup has a flaw; a new snapshot follows");
    }

    /// Makes the next round begin another history.
    pub(super) fn abandon(&self, id: &HistoryId) {
        self.abandoned.borrow_mut().insert(id.clone());
        self.note_snapshot(id, None);
    }
}
