//! Checks the objects that a restore of a history's newest state would read: their presence, sizes,
//! continuity and checksums. This needs no private key.

use quorate_core::backup::check::{Budget, CheckRecord, Reading, Readings};
use quorate_core::backup::layout::{LogName, MERGED, Name, PARTS, SnapshotName};
use quorate_core::backup::upkeep::Inventory;
use quorate_core::backup::{EntryId, UnixMs};

use crate::catalog::{self, History, misnamed};
use crate::error::{BackupError, BadObject, Flaw};
use crate::frame::{Content, Frame, Manifest};

/// Downloads the check record with this number.
pub(crate) async fn record(history: History<'_>, number: u64) -> Result<CheckRecord, BackupError> {
    let name = Name::Check(number);
    let shown = name.of(history.id);
    match Frame::all(history.id, &shown, history.get(name).await?)?.swap_remove(0).content {
        Content::Check(record) => Ok(record),
        _ => Err(misnamed(&shown).into()),
    }
}

/// Lists the merged objects, and the segments that begin after entry `floor`. Merges have deleted
/// the earlier segments, and a versioned bucket is slow to list their delete markers.
pub(crate) async fn list_log(history: History<'_>, floor: u64) -> Result<Inventory, BackupError> {
    // Segments are listed first, so that a merge between the two listings hides nothing.
    let segments = history.segments_after(floor).await?;
    let (merged, _) = history.list(&[MERGED]).await?;
    let superseded = merged.superseded.into_iter().map(|name| (name, 0));
    let all = segments.into_iter().chain(merged.log).chain(superseded);
    Ok(Inventory::new(all.map(|(name, bytes)| (Name::Log(name), bytes))))
}

pub(crate) fn wrong_size(found: u64, written: u64) -> Flaw {
    Flaw::Damaged(format!("it has {found} bytes instead of {written}"))
}

/// Returns the first part of a snapshot that is missing from `inventory` or has the wrong size.
pub(crate) fn bad_part(manifest: &Manifest, inventory: &Inventory) -> Option<(Name, Flaw)> {
    (0..manifest.parts).find_map(|number| {
        let name = manifest.name().part(number);
        let Some(found) = inventory.part_bytes(name) else { return Some((name, Flaw::Missing)) };
        let written = *manifest.part_bytes.get(number as usize)?;
        (found != written).then(|| (name, wrong_size(found, written)))
    })
}

/// One check of a snapshot and the log after it.
pub(crate) struct Pass<'a> {
    pub history: History<'a>,
    pub snapshot: SnapshotName,
    /// The log has to reach this entry.
    pub last: u64,
    pub now: UnixMs,
    pub readings: &'a mut Readings,
    pub budget: &'a mut Budget,
}

impl Pass<'_> {
    /// Returns [`CheckRecord::checksums_since`].
    pub async fn run(mut self) -> Result<UnixMs, BackupError> {
        let manifest = self.history.manifest(self.snapshot).await?;
        let (listed, _) = self.history.list(&[PARTS, MERGED]).await?;
        let mut needed = self.parts(&manifest, &listed).await?;
        let floor = listed.segment_floor(self.snapshot.point.index);
        let log = list_log(self.history, floor).await?;
        needed.extend(self.chain(&manifest, &log).await?);
        let keep = |name: &Name| self.readings.remove_entry(&name.to_string());
        *self.readings = needed.iter().filter_map(keep).collect();

        needed.sort_by_cached_key(|name| self.read_at(*name));
        for &name in &needed {
            if self.budget.has_credit() && self.read_at(name) != Some(self.now) {
                let bytes = self.read(name, &manifest).await?.bytes;
                self.budget.spend(bytes);
            }
        }
        let times = needed.iter().map(|name| self.read_at(*name).unwrap_or(manifest.point.time));
        Ok(times.fold(self.now, UnixMs::min))
    }

    fn known(&self, name: Name) -> Option<Reading> {
        self.readings.get(&name.to_string()).copied()
    }

    /// Returns when the object was last read. A future time comes from a wrong clock and is
    /// ignored, or it would keep the object out of the checksum rotation.
    fn read_at(&self, name: Name) -> Option<UnixMs> {
        self.known(name).map(|reading| reading.time).filter(|time| *time <= self.now)
    }

    fn bad(&self, name: Name, flaw: Flaw) -> BadObject {
        flaw.of(&name.of(self.history.id))
    }

    async fn parts(
        &mut self,
        manifest: &Manifest,
        listed: &Inventory,
    ) -> Result<Vec<Name>, BackupError> {
        let mut names = Vec::new();
        for number in 0..manifest.parts {
            let name = self.snapshot.part(number);
            let written = manifest.part_bytes.get(number as usize).copied();
            let written = written.or(self.known(name).map(|reading| reading.bytes));
            // Listings can be stale on some stores, so only a download proves a flaw.
            if listed.part_bytes(name).is_none_or(|found| written.is_some_and(|it| it != found)) {
                let found = self.history.get(name).await?.len() as u64;
                if let Some(written) = written.filter(|written| *written != found) {
                    return Err(self.bad(name, wrong_size(found, written)).into());
                }
            }
            names.push(name);
        }
        Ok(names)
    }

    /// Checks that the log is contiguous, as a replay does. A segment's name does not include its
    /// last entry, so each segment is downloaded once, outside the budget.
    async fn chain(
        &mut self,
        manifest: &Manifest,
        log: &Inventory,
    ) -> Result<Vec<Name>, BackupError> {
        let (mut index, mut end) = (self.snapshot.point.index, None::<EntryId>);
        let (mut listed, mut names) = (log.log_after(index).iter().peekable(), Vec::new());
        loop {
            let (name, bytes) = match listed.next_if(|(name, _)| name.first - 1 <= index) {
                Some(&(name, bytes)) => (Name::Log(name), Some(bytes)),
                None if index >= self.last && listed.peek().is_none() => return Ok(names),
                None => (Name::Log(LogName::segment(index + 1)), None),
            };
            let known = self.known(name).filter(|known| Some(known.bytes) == bytes);
            let (after, last) = match known.and_then(|known| known.entries) {
                Some(entries) => entries,
                None => self.read(name, manifest).await?.entries.expect("the log has entries"),
            };
            if end.is_some_and(|end| end.index == after.index && end != after) {
                let flaw = Flaw::Foreign(format!("it does not continue entry {index}"));
                return Err(self.bad(name, flaw).into());
            }
            if last.index > index {
                (index, end) = (last.index, Some(last));
            } else if bytes.is_none() {
                // A seal has taken the name of a lost segment.
                return Err(self.bad(name, Flaw::Missing).into());
            }
            names.push(name);
        }
    }

    /// Downloads an object, and checks its checksums and headers.
    async fn read(&mut self, name: Name, manifest: &Manifest) -> Result<Reading, BackupError> {
        let (id, object) = (self.history.id, self.history.get(name).await?);
        let mut reading = Reading { bytes: object.len() as u64, time: self.now, entries: None };
        match name {
            Name::Log(name) => {
                let all = catalog::segments(id, name, object)?;
                reading.entries = Some((all[0].0.after, all[all.len() - 1].0.head.entry));
            }
            Name::Part { number, .. } => {
                if !is_part(&Frame::all(id, &name.of(id), object)?, number, manifest) {
                    return Err(misnamed(&name.of(id)).into());
                }
            }
            _ => unreachable!("{name} is not in the rotation"),
        }
        self.readings.insert(name.to_string(), reading);
        Ok(reading)
    }
}

/// Whether `frames` can be the part with this number.
fn is_part(frames: &[Frame], part: u32, manifest: &Manifest) -> bool {
    let number = |frame: &Frame| match frame.content {
        Content::Rows { snapshot, number, .. } if snapshot == manifest.id => Some(number),
        _ => None,
    };
    let Some(first) = number(&frames[0]) else { return false };
    let end = first.saturating_add(frames.len() as u64);
    frames.iter().map(number).eq((first..end).map(Some))
        && (part == 0) == (first == 0)
        && (part + 1 == manifest.parts) == (end == manifest.frames)
}
