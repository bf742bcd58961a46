//! Lists what a backup store holds, from object names and headers. This needs no private key.

use bytes::Bytes;
use quorate_core::backup::choice::Span;
use quorate_core::backup::clock::ClockRecord;
use quorate_core::backup::layout::{
    CHECKS, CLOCKS, HistoryId, LOG, LogName, MERGED, Name, PARTS, SNAPSHOTS, SnapshotName,
};
use quorate_core::backup::upkeep::Inventory;
use quorate_core::backup::{Head, Origin};

use crate::error::{BackupError, BadObject, Flaw};
use crate::frame::{Content, Frame, Manifest, Segment};
use crate::store::{Failure, Store, StoreError, UNREADABLE};

/// Returns the histories in a store, oldest first.
pub async fn histories(store: &dyn Store) -> Result<Vec<HistoryId>, StoreError> {
    let folders = store.list("").await?.folders;
    let mut ids: Vec<HistoryId> = folders.iter().filter_map(|name| name.parse().ok()).collect();
    ids.sort();
    Ok(ids)
}

/// Maps a bad-object error to `None`, for callers that can do without the object.
pub fn if_sound<T>(read: Result<T, BackupError>) -> Result<Option<T>, BackupError> {
    match read {
        Err(BackupError::Object(_)) => Ok(None),
        read => read.map(Some),
    }
}

/// Parses the log object `name` into segments. Fails unless they are contiguous and cover the
/// entries that the name promises.
pub fn segments(
    history: &HistoryId,
    name: LogName,
    object: Bytes,
) -> Result<Vec<(Segment, Frame)>, BadObject> {
    let shown = Name::Log(name).of(history);
    let mut all: Vec<(Segment, Frame)> = Vec::new();
    for frame in Frame::all(history, &shown, object)? {
        let follows = |segment: &Segment| match all.last() {
            Some((before, _)) => segment.after == before.head.entry,
            None => segment.after.index == name.first - 1,
        };
        match frame.content {
            Content::Segment(it) if follows(&it) && it.head.entry.index > it.after.index => {
                all.push((it, frame));
            }
            _ => return Err(misnamed(&shown)),
        }
    }
    match all.last().map(|(segment, _)| segment.head.entry.index) {
        Some(last) if name.level > 0 && last != name.last => {
            Err(Flaw::Damaged(format!("it ends with entry {last}")).of(&shown))
        }
        _ => Ok(all),
    }
}

pub(crate) fn misnamed(name: &str) -> BadObject {
    Flaw::Foreign("it holds something else than its name says".to_owned()).of(name)
}

/// The object names collected from the listings of a history.
#[derive(Default)]
struct Found {
    own: Vec<(Name, u64)>,
    unknown: Vec<String>,
}

impl Found {
    fn add(
        &mut self,
        id: &HistoryId,
        folder: &str,
        objects: impl IntoIterator<Item = (String, u64)>,
    ) {
        for (name, bytes) in objects {
            let name = format!("{folder}/{name}").trim_matches('/').to_owned();
            match Name::parse(&name) {
                Some(name) => self.own.push((name, bytes)),
                None => self.unknown.push(format!("{id}/{name}")),
            }
        }
    }
}

/// A history in a store.
#[derive(Clone, Copy)]
pub struct History<'a> {
    pub store: &'a dyn Store,
    pub id: &'a HistoryId,
}

/// All methods fail if a store request fails, or if an object that they read is flawed.
impl History<'_> {
    pub async fn get(self, name: Name) -> Result<Bytes, BackupError> {
        let name = name.of(self.id);
        match self.store.get(&name).await {
            Err(error) if error.kind == Failure::Archived => Err(Flaw::Archived.of(&name).into()),
            found => Ok(found?.ok_or_else(|| Flaw::Missing.of(&name))?),
        }
    }

    /// Lists `folders`. Returns Quorate's objects, and the names of all other objects.
    pub async fn list(self, folders: &[&str]) -> Result<(Inventory, Vec<String>), StoreError> {
        let mut found = Found::default();
        for folder in folders {
            self.list_into(&mut found, folder).await?;
        }
        Ok((Inventory::new(found.own), found.unknown))
    }

    async fn list_into(self, found: &mut Found, folder: &str) -> Result<(), StoreError> {
        let listing =
            self.store.list(format!("{}/{folder}", self.id).trim_end_matches('/')).await?;
        let odd = listing.folders.into_iter().filter(|name| name.contains(UNREADABLE));
        found.add(self.id, folder, listing.objects.into_iter().chain(odd.map(|name| (name, 0))));
        Ok(())
    }

    /// Like [`History::list_all`], but skips the segments that a restore reads from merged objects.
    /// In a versioned bucket, their delete markers make a listing slow.
    pub async fn list_for_reading(self) -> Result<(Inventory, Vec<String>), StoreError> {
        let mut found = Found::default();
        for folder in ["", CHECKS, SNAPSHOTS, PARTS] {
            self.list_into(&mut found, folder).await?;
        }
        let oldest =
            Inventory::new(found.own.clone()).snapshots.first().map_or(0, |it| it.point.index);
        // Segments around a damaged one stay unmerged, so the merged objects can have holes.
        let mut merged = 0;
        for (name, _) in self.list(&[MERGED]).await?.0.log {
            if name.first - 1 <= oldest.max(merged) {
                merged = name.last;
            }
        }
        let (folder, after) = (format!("{}/{LOG}", self.id), format!("{merged:020}"));
        match merged {
            0 => self.list_into(&mut found, LOG).await?,
            _ => found.add(self.id, LOG, self.store.list_after(&folder, &after).await?),
        }
        self.list_into(&mut found, MERGED).await?;
        Ok((Inventory::new(found.own), found.unknown))
    }

    /// Lists all objects. The folders are listed in an order that misses nothing that a member
    /// moves or adds concurrently: a snapshot is written after its parts and its log, and a merged
    /// object is written before its segments are deleted.
    pub async fn list_all(self) -> Result<(Inventory, Vec<String>), StoreError> {
        self.list(&["", CHECKS, CLOCKS, SNAPSHOTS, PARTS, LOG, MERGED]).await
    }

    async fn header(self, name: Name) -> Result<Content, BackupError> {
        Ok(Frame::all(self.id, &name.of(self.id), self.get(name).await?)?.swap_remove(0).content)
    }

    pub async fn origin(self) -> Result<Origin, BackupError> {
        match self.header(Name::Origin).await? {
            Content::Origin(origin) => Ok(origin),
            _ => Err(misnamed(&Name::Origin.of(self.id)).into()),
        }
    }

    pub async fn clock(self, number: u64) -> Result<ClockRecord, BackupError> {
        match self.header(Name::Clock(number)).await? {
            Content::Clock(record) => Ok(record),
            _ => Err(misnamed(&Name::Clock(number).of(self.id)).into()),
        }
    }

    pub async fn manifest(self, name: SnapshotName) -> Result<Manifest, BackupError> {
        match self.header(Name::Snapshot(name)).await? {
            Content::Snapshot(it) if (it.point, it.id) == (name.point, name.id) => Ok(it),
            _ => Err(misnamed(&Name::Snapshot(name).of(self.id)).into()),
        }
    }

    pub async fn last_segment(self, name: LogName) -> Result<Segment, BackupError> {
        let all = segments(self.id, name, self.get(Name::Log(name)).await?)?;
        Ok(all.last().expect("an object has a frame").0)
    }

    /// Lists the segments that begin after entry `index`, in order and with their sizes.
    pub async fn segments_after(self, index: u64) -> Result<Vec<(LogName, u64)>, StoreError> {
        let (folder, after) = (format!("{}/{LOG}", self.id), format!("{index:020}"));
        let listed = self.store.list_after(&folder, &after).await?;
        let own = |(name, bytes)| Some((Name::parse(&format!("{LOG}/{name}"))?, bytes));
        Ok(Inventory::new(listed.into_iter().filter_map(own)).log)
    }

    /// Returns the name of the newest segment, which merges and retention never delete.
    pub async fn newest_segment(self) -> Result<Option<LogName>, StoreError> {
        let merged = self.list(&[MERGED]).await?.0.log.last().map_or(0, |(name, _)| name.last);
        Ok(self.segments_after(merged).await?.last().map(|(name, _)| *name))
    }

    pub async fn head(self, origin: &Origin) -> Result<Head, BackupError> {
        let mut newest = self.newest_segment().await?;
        while let Some(name) = newest {
            let read = self.last_segment(name).await;
            if matches!(&read, Err(BackupError::Object(bad)) if bad.flaw == Flaw::Missing) {
                // The segment may have been merged since the listing, if newer ones were written.
                newest = self.newest_segment().await?;
                if newest > Some(name) {
                    continue;
                }
            }
            return Ok(read?.head);
        }
        Ok(origin.start)
    }

    /// Returns the span of the history, skipping flawed objects. `None` if there is no snapshot,
    /// and neither the origin nor any segment is readable.
    pub async fn span(self, inventory: &Inventory) -> Result<Option<Span>, BackupError> {
        let origin = if_sound(self.origin().await)?;
        let mut shipped = None;
        for (name, _) in inventory.log.iter().rev() {
            if let Some(segment) = if_sound(self.last_segment(*name).await)? {
                shipped = Some(segment.head.point());
                break;
            }
        }
        let snapshot = inventory.snapshots.last().map(|name| name.point);
        let start = origin.as_ref().map(|origin| origin.start.point());
        let last = [start, shipped, snapshot].into_iter().flatten();
        let last = last.max_by_key(|point| (point.index, point.time));
        let first = inventory.snapshots.first().map(|name| name.point);
        Ok(last.map(|last| Span { id: self.id.clone(), origin, first, last }))
    }
}
