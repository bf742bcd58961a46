//! Lists what a backup store holds, from object names and headers. This needs no private key.

use bytes::Bytes;
use quorate_core::backup::choice::{Description, Span};
use quorate_core::backup::clock::ClockRecord;
use quorate_core::backup::layout::{
    CHECKS, CLOCKS, HistoryId, LOG, LogName, MERGED, Name, PARTS, SNAPSHOTS, SnapshotName,
};
use quorate_core::backup::succession::End;
use quorate_core::backup::upkeep::Inventory;
use quorate_core::backup::{Head, Origin};

use crate::error::{BackupError, BadObject, Flaw};
use crate::frame::{Content, Encoder, Frame, Manifest, Segment};
use crate::store::{Failure, Store, StoreError, UNREADABLE};

/// Maps a bad-object error to `None`, for callers that can do without the object.
pub fn if_sound<T>(read: Result<T, BackupError>) -> Result<Option<T>, BackupError> {
    match read {
        Err(BackupError::Object(_)) => Ok(None),
        read => read.map(Some),
    }
}

/// Maps a permission error to `None`, because another user's history must not stop this one's work.
pub fn if_permitted<T>(read: Result<T, BackupError>) -> Result<Option<T>, BackupError> {
    match read {
        Err(BackupError::Store(error)) if error.kind == Failure::Denied => Ok(None),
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
            Content::Segment(it)
                if follows(&it) && (it.head.entry.index > it.after.index || it.is_seal()) =>
            {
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

/// The end of a history, and the name and size of the object that has it.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Tail {
    pub end: End,
    /// `None` before the first segment.
    pub object: Option<(LogName, u64)>,
}

/// A history in a store.
#[derive(Clone, Copy)]
pub struct History<'a> {
    pub store: &'a dyn Store,
    pub id: &'a HistoryId,
}

/// All methods fail if a store request fails, or if an object that they read is flawed.
impl History<'_> {
    /// An object counts as missing only if a listing lacks it too. Some stores deny the read of an
    /// absent object.
    pub async fn get(self, name: Name) -> Result<Bytes, BackupError> {
        let name = name.of(self.id);
        let error = match self.store.get(&name).await {
            Ok(Some(object)) => return Ok(object),
            Ok(None) => StoreError::listed_in_vain(&name),
            Err(error) if error.kind == Failure::Archived => {
                return Err(Flaw::Archived.of(&name).into());
            }
            Err(error) if error.kind == Failure::Denied => error,
            Err(error) => return Err(error.into()),
        };
        let (folder, file) = name.rsplit_once('/').expect("a history has a folder");
        let listed = self.store.list_after(folder, &file[..file.len() - 1]).await?;
        match listed.iter().any(|(listed, _)| listed == file) {
            true => Err(error.into()),
            false => Err(Flaw::Missing.of(&name).into()),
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

    /// Returns the last object of the log. Merges and retention never delete the newest segment,
    /// so that is a merged object only after a loss.
    pub async fn newest_object(self) -> Result<Option<(LogName, u64)>, StoreError> {
        let merged = self.list(&[MERGED]).await?.0.log.pop();
        Ok(self.segments_after(merged.map_or(0, |(name, _)| name.last)).await?.pop().or(merged))
    }

    /// Reads the end of the history that begins at `start`. If it is still `known`, that takes a
    /// single listing. Returns `None` if the object that has the end is bad.
    pub async fn tail(
        self,
        start: Option<Head>,
        known: Option<Tail>,
    ) -> Result<Option<Tail>, BackupError> {
        let mut newest = None;
        if let Some(Tail { end, object }) = known {
            let after = object.map_or(end.head.entry.index, |(name, _)| name.last - 1);
            newest = self.segments_after(after).await?.pop();
            if newest == object {
                return Ok(known);
            }
        }
        loop {
            if newest.is_none() {
                newest = self.newest_object().await?;
            }
            let Some((name, _)) = newest else {
                let end = start.map(|head| End { head, is_sealed: false });
                return Ok(end.map(|end| Tail { end, object: None }));
            };
            match self.last_segment(name).await {
                Ok(last) => {
                    let end = End { head: last.head, is_sealed: last.is_seal() };
                    return Ok(Some(Tail { end, object: newest }));
                }
                // It has been merged since the listing.
                Err(BackupError::Object(bad)) if bad.flaw == Flaw::Missing => newest = None,
                Err(BackupError::Object(_)) => {
                    return Ok(known.filter(|it| it.object.is_some_and(|(own, _)| own == name)));
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Makes `head` the final head. Returns false if a segment has come first.
    pub async fn seal(self, head: Head, member: u64) -> Result<bool, BackupError> {
        let name = LogName::segment(head.entry.index + 1);
        let seal = Content::Segment(Segment { member, after: head.entry, head });
        let object = Encoder { history: self.id.clone(), key: None }.header(seal);
        self.store.create(&Name::Log(name).of(self.id), object.into()).await?;
        // The put also succeeds if a merge has freed the name.
        match self.segments_after(head.entry.index).await?[..] {
            [] => Err(StoreError::refused_in_vain(&Name::Log(name).of(self.id)).into()),
            [(only, _)] if only == name => Ok(self.last_segment(name).await?.is_seal()),
            _ => Ok(false),
        }
    }

    /// Returns the span of the history, skipping flawed objects. `None` if there is no snapshot,
    /// and neither an origin nor any segment is readable. Also returns the head, unless its object
    /// is bad.
    pub async fn span(
        self,
        origin: Option<Origin>,
        inventory: &Inventory,
    ) -> Result<Option<(Span, Option<Head>)>, BackupError> {
        let start = origin.as_ref().map(|origin| origin.start);
        let (mut shipped, mut is_last) = (start, true);
        for (name, _) in inventory.log.iter().rev() {
            if let Some(segment) = if_sound(self.last_segment(*name).await)? {
                shipped = Some(segment.head);
                break;
            }
            is_last = false;
        }
        let snapshot = inventory.snapshots.last().map(|name| name.point);
        let last = [shipped.map(|head| head.point()), snapshot].into_iter().flatten();
        let last = last.max_by_key(|point| (point.index, point.time));
        let first = inventory.snapshots.first().map(|name| name.point);
        let span = last.map(|last| Span { id: self.id.clone(), origin, first, last });
        Ok(span.map(|span| (span, shipped.filter(|_| is_last))))
    }

    /// Returns the origin that the history's record has, or else that of its folder.
    pub async fn origin_or(self, recorded: Option<&Origin>) -> Result<Option<Origin>, BackupError> {
        match recorded {
            Some(origin) => Ok(Some(origin.clone())),
            None => if_sound(self.origin().await),
        }
    }

    pub async fn describe(self, recorded: Option<&Origin>) -> Result<Description, BackupError> {
        let origin = self.origin_or(recorded).await?;
        let tail = self.tail(origin.as_ref().map(|origin| origin.start), None).await?;
        let head = tail.map(|tail| tail.end.head);
        let snapshots = self.list(&[SNAPSHOTS]).await?.0.snapshots;
        let manifest = match snapshots.last() {
            Some(name) => if_sound(self.manifest(*name).await)?,
            None => None,
        };
        Ok(Description {
            cluster: origin.map(|origin| origin.cluster),
            members: manifest.map(|manifest| manifest.members).unwrap_or_default(),
            from: snapshots.first().map(|name| name.point.time),
            last: head.map(|head| (head.time, head.revision)),
            keys: head.and_then(|head| head.keys),
        })
    }
}
