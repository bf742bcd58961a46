//! Summarises a history from object names, manifests and the cluster's last check. This needs no
//! private key.

use quorate_core::backup::Point;
use quorate_core::backup::check::CheckRecord;
use quorate_core::backup::layout::{LogName, Name};
use quorate_storage::offline::job::Job;

use super::{Backup, Listed};
use crate::catalog::{History, if_sound, misnamed};
use crate::check::{self, bad_part, wrong_size};
use crate::error::{BackupError, BadObject, Flaw};
use crate::frame::{Content, Frame};

#[derive(Default, Debug)]
pub struct Summary {
    pub check: Option<CheckRecord>,
    /// Each change of the public key, with the first snapshot that uses the new key. `None` means
    /// no encryption.
    pub keys: Vec<(Option<String>, Point)>,
    /// The members at the newest snapshot.
    pub members: String,
    pub flaws: Vec<BadObject>,
}

impl Listed {
    /// Reports the next segment as missing if `check` saw entries beyond the history's current end.
    pub fn lost_end(&self, check: &CheckRecord) -> Option<BadObject> {
        (check.index > self.span.last.index).then(|| self.missing_after(self.span.last.index))
    }

    fn missing_after(&self, index: u64) -> BadObject {
        Flaw::Missing.of(&Name::Log(LogName::segment(index + 1)).of(&self.span.id))
    }

    /// Returns the holes and wrong sizes in the log. A segment's last entry is known only if a
    /// check has read the segment.
    fn log_flaws(&self, check: Option<&CheckRecord>) -> Vec<BadObject> {
        let Some(first) = self.span.first else { return Vec::new() };
        let (mut end, mut flaws) = (Some(first.index), Vec::new());
        for &(log, bytes) in self.inventory.log_after(first.index) {
            flaws.extend(end.filter(|end| *end < log.first - 1).map(|end| self.missing_after(end)));
            let name = Name::Log(log);
            let reading = check.and_then(|check| check.readings.get(&name.to_string()));
            if let Some(reading) = reading.filter(|reading| reading.bytes != bytes) {
                flaws.push(wrong_size(bytes, reading.bytes).of(&name.of(&self.span.id)));
            }
            let read_end = reading.and_then(|it| it.entries).map(|(_, last)| last.index);
            end = (log.level > 0).then_some(log.last).or(read_end).map(|it| it.max(first.index));
        }
        flaws.extend(check.and_then(|check| self.lost_end(check)));
        flaws
    }
}

impl Backup {
    /// Returns the record of the last check of `history` that passed.
    pub fn last_check(
        &self,
        history: &Listed,
        job: &Job<'_>,
    ) -> Result<Option<CheckRecord>, BackupError> {
        let Some(&number) = history.inventory.checks.last() else { return Ok(None) };
        let (store, id) = (self.store.clone(), history.span.id.clone());
        let request =
            async move { check::record(History { store: &*store, id: &id }, number).await };
        if_sound(self.downloader.start(request).wait(job))
    }

    pub fn summary(&self, history: &Listed, job: &Job<'_>) -> Result<Summary, BackupError> {
        let (id, inventory) = (&history.span.id, &history.inventory);
        let mut summary = Summary { check: self.last_check(history, job)?, ..Summary::default() };
        let names = inventory.snapshots.iter().map(|name| (Name::Snapshot(*name), 0));
        for (name, object) in self.download(id, names, job) {
            let shown = name.of(id);
            let frames = object.and_then(|object| Ok(Frame::all(id, &shown, object)?));
            match frames.map(|mut frames| frames.swap_remove(0).content) {
                Ok(Content::Snapshot(manifest)) if Name::Snapshot(manifest.name()) == name => {
                    let bad = bad_part(&manifest, inventory);
                    summary.flaws.extend(bad.map(|(part, flaw)| flaw.of(&part.of(id))));
                    summary.members = manifest.members;
                    summary.keys.push((manifest.key, manifest.point));
                }
                Ok(_) => summary.flaws.push(misnamed(&shown)),
                // The snapshot has expired since the listing.
                Err(BackupError::Object(bad)) if bad.flaw == Flaw::Missing => {}
                Err(BackupError::Object(bad)) => summary.flaws.push(bad),
                Err(error) => return Err(error),
            }
        }
        summary.keys.dedup_by(|later, earlier| later.0 == earlier.0);
        summary.flaws.extend(history.log_flaws(summary.check.as_ref()));
        Ok(summary)
    }
}
