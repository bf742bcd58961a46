//! Maintains the retention clock, and deletes and logs expired objects.

use quorate_core::backup::UnixMs;
use quorate_core::backup::clock::{ClockRecord, RetentionClock};
use quorate_core::backup::layout::{CHECKS, CLOCKS, Name, PARTS, SNAPSHOTS, SnapshotName};
use quorate_core::backup::upkeep::Inventory;
use tokio::time::Instant;

use super::{Shipper, millis};
use crate::catalog::{History, if_sound};
use crate::check::{self, bad_part};
use crate::error::BackupError;
use crate::frame::Content;
use crate::time::rfc3339;

/// The retention clock's lag is logged only above this value, because restarts explain a smaller
/// lag.
const LOGGED_LAG_MS: i64 = 6 * 3_600_000;

impl Shipper {
    /// Starts the retention clock at `last`, the latest time in the backup, unless it is already
    /// running.
    pub(super) fn start_clock(&self, last: UnixMs) {
        if self.clock.get().is_none() {
            self.clock.set(Some((RetentionClock::new(last, self.source.now()), Instant::now())));
        }
    }

    pub(super) fn retention_clock(&self) -> RetentionClock {
        let (clock, at) = self.clock.get().expect("the first attach has set it");
        let clock = clock.advanced(millis(at.elapsed()), self.source.now());
        self.clock.set(Some((clock, Instant::now())));
        clock
    }

    /// Resumes the retention clock from the store, and returns the numbers of its records. Entry
    /// timestamps cannot be used instead, because a wrong clock may have written them.
    pub(super) async fn load_clock(&self, history: History<'_>) -> Result<Vec<u64>, BackupError> {
        let Inventory { clocks, checks, .. } = history.list(&[CLOCKS, CHECKS]).await?.0;
        let mut record = match clocks.last() {
            Some(&newest) => if_sound(history.clock(newest).await)?,
            None => None,
        };
        let interval = millis(self.expiry_interval());
        // Release 0.4.0 stores the clock only in check records, even if it becomes leader after a
        // later release.
        if let Some(&newest) = checks.last()
            && let Some(check) = if_sound(check::record(history, newest).await)?
            && record.is_none_or(|record| check.time.saturating_sub(record.time) > interval)
        {
            record = Some(ClockRecord { time: check.time, clock: check.clock });
        }
        if let Some(record) = record {
            self.clock.set(Some((record.resumed(interval, self.source.now()), Instant::now())));
        }
        Ok(clocks)
    }

    pub(super) async fn save_clock(
        &self,
        history: History<'_>,
        numbers: &mut Vec<u64>,
    ) -> Result<(), BackupError> {
        self.prepare_upload().await?;
        let record = ClockRecord { time: self.source.now(), clock: self.retention_clock() };
        self.replace_record(history, numbers, Name::Clock, Content::Clock(record)).await
    }

    /// Returns the oldest time that has to stay restorable.
    pub(super) fn cutoff(&self, retention_ms: i64) -> UnixMs {
        let trusted = self.retention_clock().time();
        if self.source.now().saturating_sub(trusted) > LOGGED_LAG_MS {
            tracing::warn!(
                "backup-time" = rfc3339(trusted),
                "the clock is ahead of the backup's time; retention follows it after one to two days, so correct it if it is wrong"
            );
        }
        trusted.saturating_sub(retention_ms)
    }

    /// Returns the newest intact snapshot that is older than `cutoff`, and removes the flawed ones
    /// after it from `inventory`.
    async fn intact_base(
        &self,
        history: History<'_>,
        inventory: &mut Inventory,
        cutoff: UnixMs,
        damaged: &[SnapshotName],
    ) -> Result<Option<SnapshotName>, BackupError> {
        while let Some(base) = inventory.base(cutoff) {
            let manifest = if_sound(history.manifest(base).await)?;
            if manifest.is_some_and(|manifest| bad_part(&manifest, inventory).is_none())
                && self.flawed_snapshot.get() != Some(base)
                && !damaged.contains(&base)
            {
                return Ok(Some(base));
            }
            inventory.snapshots.retain(|name| *name != base);
        }
        Ok(None)
    }

    /// Deletes the expired objects of this member's history. Segments after entry `settled` are
    /// kept.
    pub(super) async fn expire_objects(
        &self,
        history: History<'_>,
        mut inventory: Inventory,
        cutoff: UnixMs,
        settled: u64,
        damaged: &[SnapshotName],
    ) -> Result<(), BackupError> {
        let Some(base) = self.intact_base(history, &mut inventory, cutoff, damaged).await? else {
            return Ok(());
        };
        let mut expired = inventory.expired(cutoff);
        // A recent segment is never deleted, whatever the date, so that its name cannot be reused.
        expired.retain(|name| !matches!(name, Name::Log(log) if log.first > settled));
        let Some(first) = expired.first() else { return Ok(()) };
        tracing::info!(
            history = %history.id,
            objects = expired.len(),
            %first,
            "kept-from" = rfc3339(base.point.time),
            "kept-from-revision" = base.point.revision,
            "deleting expired objects of the backup"
        );
        self.delete(history.id, &expired).await
    }

    /// Deletes the ancestors of `own` that precede a snapshot which is older than `cutoff`. Their
    /// seals stay, so that no stale member appends to them.
    pub(super) async fn expire_histories(
        &self,
        own: History<'_>,
        cutoff: UnixMs,
        damaged: &[SnapshotName],
    ) -> Result<(), BackupError> {
        let register = self.read_records().await?.register;
        let (mut later, mut is_expired, mut expired) = (own.id, false, Vec::new());
        for id in register.ancestors(own.id) {
            if !is_expired {
                let later = History { id: std::mem::replace(&mut later, id), ..own };
                let mut listed = later.list(&[SNAPSHOTS, PARTS]).await?.0;
                is_expired = self.intact_base(later, &mut listed, cutoff, damaged).await?.is_some();
            }
            if is_expired {
                let mut listed = History { id, ..own }.list_all().await?.0;
                listed.log.pop();
                let names = listed.content();
                // The oldest are deleted first, so the earlier ones are gone too.
                if names.is_empty() && !listed.has_origin {
                    break;
                }
                expired.push((id, names));
            }
        }
        for (id, names) in expired.into_iter().rev() {
            let objects = names.len() + 1;
            tracing::info!(history = %id, objects, "deleting an expired history of the backup");
            self.delete(id, &names).await?;
            self.delete(id, &[Name::Origin]).await?;
        }
        Ok(())
    }
}
