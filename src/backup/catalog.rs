//! Finds out what a store holds, from names and headers. It needs no private key.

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

/// The histories of a store, the oldest first.
pub async fn histories(store: &dyn Store) -> Result<Vec<HistoryId>, StoreError> {
    let folders = store.list("").await?.folders;
    let mut ids: Vec<HistoryId> = folders.iter().filter_map(|name| name.parse().ok()).collect();
    ids.sort();
    Ok(ids)
}

/// A bad object as `None`, for callers that can do without it.
pub fn if_sound<T>(read: Result<T, BackupError>) -> Result<Option<T>, BackupError> {
    match read {
        Err(BackupError::Object(_)) => Ok(None),
        read => read.map(Some),
    }
}

/// The segments of the log object `name`. They follow each other, and are those that the name promises.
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

/// The names that listings of a history have shown.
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

/// All methods fail with the store's errors, and with the flaws of the objects that they read.
impl History<'_> {
    pub async fn get(self, name: Name) -> Result<Bytes, BackupError> {
        let name = name.of(self.id);
        match self.store.get(&name).await {
            Err(error) if error.kind == Failure::Archived => Err(Flaw::Archived.of(&name).into()),
            found => Ok(found?.ok_or_else(|| Flaw::Missing.of(&name))?),
        }
    }

    /// The objects in these folders, and the names there that are not Quorate's.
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

    /// As [`History::list_all`], but without the segments that a restore finds in merged objects. In a versioned
    /// bucket, their delete markers make a listing slow.
    pub async fn list_for_reading(self) -> Result<(Inventory, Vec<String>), StoreError> {
        let mut found = Found::default();
        for folder in ["", CHECKS, SNAPSHOTS, PARTS] {
            self.list_into(&mut found, folder).await?;
        }
        let oldest =
            Inventory::new(found.own.clone()).snapshots.first().map_or(0, |it| it.point.index);
        // Around a damaged segment, others stay unmerged.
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

    /// All objects. The order of the listings misses nothing that a member moves or adds meanwhile: a snapshot follows
    /// its parts and its log, and a merged object comes before its segments go.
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

    /// The segments that begin after entry `index`, in order and with their sizes.
    pub async fn segments_after(self, index: u64) -> Result<Vec<(LogName, u64)>, StoreError> {
        let (folder, after) = (format!("{}/{LOG}", self.id), format!("{index:020}"));
        let listed = self.store.list_after(&folder, &after).await?;
        let own = |(name, bytes)| Some((Name::parse(&format!("{LOG}/{name}"))?, bytes));
        Ok(Inventory::new(listed.into_iter().filter_map(own)).log)
    }

    /// The name of the newest segment. Merges and retention leave it.
    pub async fn newest_segment(self) -> Result<Option<LogName>, StoreError> {
        let merged = self.list(&[MERGED]).await?.0.log.last().map_or(0, |(name, _)| name.last);
        Ok(self.segments_after(merged).await?.last().map(|(name, _)| *name))
    }

    pub async fn head(self, origin: &Origin) -> Result<Head, BackupError> {
        let mut newest = self.newest_segment().await?;
        while let Some(name) = newest {
            let read = self.last_segment(name).await;
            if matches!(&read, Err(BackupError::Object(bad)) if bad.flaw == Flaw::Missing) {
                // Others may have followed it since the listing, and it was merged.
                newest = self.newest_segment().await?;
                if newest > Some(name) {
                    continue;
                }
            }
            return Ok(read?.head);
        }
        Ok(origin.start)
    }

    /// What the history holds, as far as its objects are sound. `None` if nothing tells.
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
