//! Maintains the retention clock, and deletes and logs expired objects.

use quorate_core::backup::UnixMs;
use quorate_core::backup::clock::{ClockRecord, RetentionClock};
use quorate_core::backup::layout::{CHECKS, CLOCKS, Name, SnapshotName};
use quorate_core::backup::upkeep::{Inventory, expired_histories};
use tokio::time::Instant;

use super::{Shipper, if_permitted, millis};
use crate::catalog::{self, History, if_sound};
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
        self.guard_encryption().await?;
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
        // The objects before a snapshot are deleted only if that snapshot is intact.
        let base = loop {
            let Some(base) = inventory.base(cutoff) else { return Ok(()) };
            let manifest = if_sound(history.manifest(base).await)?;
            if manifest.is_some_and(|manifest| bad_part(&manifest, &inventory).is_none())
                && self.flawed_snapshot.get() != Some(base)
                && !damaged.contains(&base)
            {
                break base;
            }
            inventory.snapshots.retain(|name| *name != base);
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

    /// Deletes the expired histories that `own` has replaced.
    pub(super) async fn expire_histories(
        &self,
        own: History<'_>,
        cutoff: UnixMs,
    ) -> Result<(), BackupError> {
        let mut spans = Vec::new();
        for id in catalog::histories(own.store).await? {
            let history = History { store: own.store, id: &id };
            let read = async { history.span(&history.list_for_reading().await?.0).await };
            spans.extend(if_permitted(read.await)?.flatten());
        }
        for span in expired_histories(&spans, own.id, cutoff) {
            let names = History { store: own.store, id: &span.id }.list_all().await?.0.content();
            tracing::info!(
                history = %span.id,
                objects = names.len() + 1,
                ended = rfc3339(span.last.time),
                "deleting an expired history of the backup"
            );
            self.delete(&span.id, &names).await?;
            self.delete(&span.id, &[Name::Origin]).await?;
        }
        Ok(())
    }
}
