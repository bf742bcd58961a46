//! Finds the history of this cluster, or begins one.
//!
//! Nothing in the raft log identifies the history, and a restored cluster may have the old
//! cluster's ID. So a history belongs to this cluster if its last entry is in this member's log.

use quorate_core::backup::backlog::Relation;
use quorate_core::backup::layout::{HistoryId, LogName, MERGED, Name, SNAPSHOTS};
use quorate_core::backup::upkeep::LastSnapshot;
use quorate_core::backup::{Cause, Head, Origin};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{Attached, Shipper, if_permitted, refused_in_vain};
use crate::catalog::{self, History, if_sound};
use crate::error::BackupError;
use crate::frame::Content;
use crate::store::Failure;

/// The file in a restored member's directory that holds [`Restored`], until the cluster has a
/// history.
pub const RESTORED_FILE: &str = "backup-history.json";

/// Only this many of the newest histories are considered.
pub(super) const CANDIDATES_MAX: usize = 16;

/// The history that a restored cluster begins.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Restored {
    pub history: HistoryId,
    pub parent: HistoryId,
}

/// A history with this cluster's ID.
pub(super) struct Candidate {
    pub id: HistoryId,
    pub origin: Origin,
    pub head: Head,
    segment: Option<LogName>,
    /// The time just before the request that returned `head`.
    asked: Instant,
}

/// A history that may belong to this cluster, but cannot be continued.
struct Unusable {
    id: HistoryId,
    error: BackupError,
    /// Whether the entry `last` is in this member's log.
    is_own: bool,
    /// The history's last readable entry.
    last: Option<Head>,
}

/// The result of listing the store again before starting a new history.
enum Unlisted {
    Nothing,
    Unusable(Unusable),
    /// Another member has begun a history since the candidates were listed.
    Sound,
}

impl Shipper {
    pub(super) fn history<'a>(&'a self, id: &'a HistoryId) -> History<'a> {
        History { store: &*self.store, id }
    }

    fn relation(&self, head: &Head) -> Relation {
        self.tap.backlog().relation(head.entry)
    }

    /// Whether the backlog continues from the head of the attached history.
    pub(super) fn can_continue(&self) -> bool {
        self.attached().is_some_and(|it| self.tap.backlog().continues(it.head.entry.index))
    }

    /// Reads a history's origin and head. Returns `None` if the history is abandoned or belongs to
    /// another cluster, or if either object is bad, so that it cannot be continued.
    async fn candidate(&self, id: HistoryId) -> Result<Option<Candidate>, BackupError> {
        if self.is_abandoned(&id) {
            return Ok(None);
        }
        let origin = if_sound(self.history(&id).origin().await)?;
        let Some(origin) = origin.filter(|origin| origin.cluster == self.options.cluster) else {
            return Ok(None);
        };
        self.with_head(id, origin).await
    }

    pub(super) async fn with_head(
        &self,
        id: HistoryId,
        origin: Origin,
    ) -> Result<Option<Candidate>, BackupError> {
        let (history, asked) = (self.history(&id), Instant::now());
        let mut segment = None;
        if let Some(known) = self.attached().filter(|it| it.id == id).and_then(|it| it.segment) {
            segment = self.newest_segment_from(&id, known).await?;
        }
        if segment.is_none() {
            segment = history.newest_segment().await?;
        }
        let head = match segment {
            None => Some(origin.start),
            Some(name) => match if_sound(history.last_segment(name).await)? {
                Some(last) => Some(last.head),
                // The segment may have been merged since the listing.
                None => if_sound(history.head(&origin).await)?,
            },
        };
        Ok(head.map(|head| Candidate { id, origin, head, segment, asked }))
    }

    /// Returns the newest segment, if it is `from` or later.
    pub(super) async fn newest_segment_from(
        &self,
        id: &HistoryId,
        from: LogName,
    ) -> Result<Option<LogName>, BackupError> {
        Ok(self.history(id).segments_after(from.first - 1).await?.pop().map(|(name, _)| name))
    }

    pub(super) async fn candidates(&self) -> Result<Vec<Candidate>, BackupError> {
        let mut ids = catalog::histories(&*self.store).await?;
        let known = self.attached().map(|attached| attached.id);
        let older: Vec<_> = ids.drain(..ids.len().saturating_sub(CANDIDATES_MAX)).collect();
        let mut found = Vec::new();
        for id in known.filter(|id| older.contains(id)).into_iter().chain(ids) {
            let (is_own, read) = (self.is_own(&id), self.candidate(id).await);
            found.extend(if is_own { read? } else { if_permitted(read)?.flatten() });
        }
        Ok(found)
    }

    /// Attaches to the longest of this cluster's histories. Returns false if there is none.
    pub(super) async fn attach_to_best(&self, found: &[Candidate]) -> Result<bool, BackupError> {
        let own = found.iter().filter(|found| self.relation(&found.head) == Relation::Same);
        let Some(best) = own.max_by_key(|it| (it.head.entry.index, it.origin.start.time)) else {
            return Ok(false);
        };
        self.attach(best).await?;
        Ok(true)
    }

    async fn attach(&self, to: &Candidate) -> Result<(), BackupError> {
        let Candidate { id, origin, head, segment, asked } = to;
        let before = self.attached().filter(|attached| attached.id == *id);
        let snapshot = match before.as_ref().and_then(|attached| attached.snapshot) {
            Some(snapshot) => Some(snapshot),
            None => self.last_snapshot(id).await?,
        };
        if before.is_none() {
            let is_gap = matches!(origin.cause, Cause::Gap | Cause::Conflict);
            let is_news = is_gap && origin.start.time >= self.started;
            self.metrics.backup_gaps.increment(is_news.into());
            self.source.forget_restore();
            self.unanswered.take();
            tracing::info!(history = %id, revision = head.revision, "found this cluster's backup");
        }
        self.start_clock(head.time);
        self.first_head.update(|first| first.or(Some(head.time)));
        self.attached.replace(Some(Attached {
            id: id.clone(),
            origin: origin.clone(),
            head: *head,
            segment: *segment,
            may_upload: false,
            snapshot,
            confirmed: Some(*asked),
        }));
        self.update(|_| ());
        Ok(())
    }

    /// Returns the newest snapshot, or `None` if it needs replacing because it is damaged or does
    /// not match this member's encryption key.
    pub(super) async fn last_snapshot(
        &self,
        id: &HistoryId,
    ) -> Result<Option<LastSnapshot>, BackupError> {
        let history = self.history(id);
        let Some(name) = history.list(&[SNAPSHOTS]).await?.0.snapshots.pop() else {
            return Ok(None);
        };
        let key = self.options.key.as_ref().map(ToString::to_string);
        let manifest = if_sound(history.manifest(name).await)?;
        if manifest.as_ref().is_some_and(|manifest| manifest.key.is_some()) {
            self.is_encrypted.set(true);
        }
        if self.flawed_snapshot.get().is_some_and(|flawed| name.rank() <= flawed.rank()) {
            return Ok(None);
        }
        // A key mismatch must raise the alert only on the member that will replace the snapshot.
        let would_replace = self.is_shipping.get() && self.may_change_key();
        let usable = manifest.filter(|manifest| manifest.key == key || !would_replace);
        Ok(usable.map(|it| LastSnapshot { name, bytes: it.bytes, log_bytes: it.log_bytes }))
    }

    /// Rereads the head of the attached history. Returns whether the head is still in this member's
    /// log.
    pub(super) async fn follow_head(&self) -> Result<bool, BackupError> {
        let attached = self.attached().filter(|attached| !self.is_abandoned(&attached.id));
        let Some(Attached { id, origin, .. }) = attached else { return Ok(false) };
        // A follower polls every few seconds, so only the shipping member rereads the origin.
        let found = match self.is_shipping.get() {
            true => self.candidate(id).await?,
            false => self.with_head(id, origin).await?,
        };
        self.attach_to_best(found.as_slice()).await
    }

    /// Confirms the head, without starting a new history. Returns false if the store has no history
    /// of this cluster.
    pub(super) async fn is_attached(&self) -> Result<bool, BackupError> {
        Ok((self.is_confirmed() || self.follow_head().await?) && self.can_continue()
            || self.attach_to_best(&self.candidates().await?).await?)
    }

    /// Attaches to a history that the backlog continues, starting one if necessary. Returns false
    /// if this member cannot decide yet.
    pub(super) async fn attach_to_ship(&self) -> Result<bool, BackupError> {
        if !(self.is_attached().await? && self.can_continue()) {
            // The heads are read before catching up, so the member then has every entry that its
            // cluster had shipped up to those heads.
            let found = self.candidates().await?;
            if !self.source.catch_up().await || self.tap.backlog().newest().entry.request == 0 {
                return Ok(false);
            }
            if !(self.attach_to_best(&found).await? && self.can_continue()) {
                self.probe(found.last().map(|found| &found.id)).await?;
                if !self.begin(&found).await? {
                    return Ok(false);
                }
            }
        }
        self.guard_encryption().await?;
        self.probe(self.attached().map(|attached| attached.id).as_ref()).await?;
        Ok(true)
    }

    /// Checks once that the store supports conditional puts, by putting the origin again. A store
    /// that ignores the condition overwrites it with the same bytes.
    async fn probe(&self, history: Option<&HistoryId>) -> Result<(), BackupError> {
        let Some(id) = history.filter(|_| !self.is_probed.get()) else { return Ok(()) };
        let origin = self.history(id).get(Name::Origin).await;
        // If the origin is gone, the next round has to look for another history.
        let origin = origin.inspect_err(|_| self.update(|attached| attached.confirmed = None))?;
        if self.store.create(&Name::Origin.of(id), origin).await? {
            return Err(BackupError::Refused(
                "the store ignores conditional puts (If-None-Match), so two writers could spoil the backup: use another \
                 store, or add unsafe-overwrite=true to the URL"
                    .to_owned(),
            ));
        }
        self.is_probed.set(true);
        self.changed.send_replace(());
        Ok(())
    }

    /// Examines the attached history, or else the store's newest one, if it has this cluster's ID
    /// and is not in `found`.
    async fn unlisted_history(&self, found: &[Candidate]) -> Result<Unlisted, BackupError> {
        let id = match self.attached() {
            Some(attached) => Some(attached.id),
            None => catalog::histories(&*self.store).await?.pop(),
        };
        tracing::debug!(newest = ?id, candidates = found.len(), "looked for a history to continue");
        let is_known =
            |id: &HistoryId| self.is_abandoned(id) || found.iter().any(|it| it.id == *id);
        let Some(id) = id.filter(|id| !is_known(id)) else { return Ok(Unlisted::Nothing) };
        let history = self.history(&id);
        let (mut last, read) = match history.origin().await {
            Ok(origin) if origin.cluster != self.options.cluster => return Ok(Unlisted::Nothing),
            Ok(origin) => (Some(origin.start), history.head(&origin).await),
            Err(error) => (None, Err(error)),
        };
        let error = match read {
            Ok(_) => return Ok(Unlisted::Sound),
            Err(BackupError::Store(error)) if error.kind != Failure::Denied => {
                return Err(error.into());
            }
            Err(error) => error,
        };
        if matches!(error, BackupError::Object(_)) {
            let (listed, _) = history.list(&["", SNAPSHOTS, MERGED]).await?;
            let segments = history.segments_after(listed.segment_floor(u64::MAX)).await?;
            // In a directory store, a history's folder exists briefly before its origin does. The
            // origin may have come since the read above, or may still be missing.
            if last.is_none() && if_sound(history.origin().await)?.is_some() {
                return Ok(Unlisted::Sound);
            }
            if !listed.has_origin
                && listed.snapshots.is_empty()
                && segments.is_empty()
                && !self.is_own(&id)
            {
                return Ok(Unlisted::Nothing);
            }
            for (name, _) in segments.into_iter().rev() {
                if let Some(segment) = if_sound(history.last_segment(name).await)? {
                    last = Some(segment.head);
                    break;
                }
            }
        }
        let is_own = last.is_some_and(|head| self.relation(&head) == Relation::Same);
        Ok(Unlisted::Unusable(Unusable { id, error, is_own, last }))
    }

    /// Starts a new history after the newest entry. Returns false if another member may just have
    /// started one.
    async fn begin(&self, found: &[Candidate]) -> Result<bool, BackupError> {
        let first_id = self.first_id();
        // If a peer has just taken this ID, the listing below finds its history, unless a newer one
        // is in the store.
        let restored_id = self.restored_id().await?;
        let unusable = match self.unlisted_history(found).await? {
            Unlisted::Nothing => None,
            Unlisted::Unusable(unusable) => Some(unusable),
            Unlisted::Sound => return Ok(false),
        };
        let is_first = found.is_empty() && unusable.is_none() && self.attached().is_none();
        // The listing may be stale: another member may since have started a history under the
        // previous ID.
        if is_first && first_id != self.first_id() {
            return Ok(false);
        }
        let new_id = || match is_first {
            true => first_id,
            false => HistoryId::new(self.source.now(), self.source.random()),
        };
        let mut id = self.unanswered.borrow().clone().unwrap_or_else(new_id);
        let may_be_own = |it: &&Candidate| {
            matches!(self.relation(&it.head), Relation::Same | Relation::Forgotten)
        };
        // After a gap the longer history wins, but the history before a recovery may contain
        // entries that the recovery discarded.
        let recovered = found.last().filter(|it| {
            self.tap.has_past && self.tap.backlog().newest().is_bumped_since(&it.head)
        });
        let (cause, parent) = match (self.attached(), &self.options.restored) {
            (Some(own), _) => match found.iter().find(|found| found.id == own.id) {
                Some(taken) if !may_be_own(&taken) => (Cause::Conflict, Some(own.id)),
                _ => (Cause::Gap, Some(own.id)),
            },
            (None, Some(restored)) => {
                // If the ID is taken, the same restore command was run on two clusters.
                id = restored_id.unwrap_or(id);
                (Cause::Restore, Some(restored.parent.clone()))
            }
            (None, None) if recovered.is_some() => {
                (Cause::Restore, recovered.map(|it| it.id.clone()))
            }
            (None, None) => match (&unusable, found.last().filter(may_be_own)) {
                (Some(Unusable { id, is_own: true, .. }), _) | (_, Some(Candidate { id, .. })) => {
                    (Cause::Gap, Some(id.clone()))
                }
                _ => (Cause::Founding, None),
            },
        };
        let earlier = unusable.as_ref().map(|it| &it.id).or(found.last().map(|it| &it.id));
        self.guard_encryption_of(parent.as_ref().or(earlier)).await?;
        let mut head = self.tap.backlog().newest();
        if cause == Cause::Gap {
            // This member's clock may be wrong, so the retention clock continues from the parent
            // history's last time.
            let readable =
                found.iter().find(|it| Some(&it.id) == parent.as_ref()).map(|it| it.head);
            self.start_clock(
                readable.or(unusable.as_ref().and_then(|it| it.last)).unwrap_or(head).time,
            );
            // An idle cluster's last entry is older than the parent's snapshot, but the new history
            // has to sort after that snapshot.
            head.time = head.time.max(self.source.now());
        }
        let origin = Origin { cluster: self.options.cluster, cause, parent, start: head };
        let object = self.encoder(&id).header(Content::Origin(origin.clone()));
        let asked = Instant::now();
        self.unanswered.replace(Some(id.clone()));
        let is_created = self.create(&*self.store, &id, Name::Origin, object).await?;
        if !is_created && self.store.get(&Name::Origin.of(&id)).await?.is_none() {
            return Err(refused_in_vain(&Name::Origin.of(&id)));
        }
        self.unanswered.take();
        if !is_created {
            return Ok(false);
        }
        match unusable.as_ref().map(|it| &it.error) {
            Some(BackupError::Object(bad)) => self.report_flaw(bad),
            Some(error) => {
                tracing::warn!(%error, "passed over a history that this member may not read")
            }
            None => {}
        }
        let (history, revision) = (id.to_string(), head.revision);
        let parent = origin.parent.as_ref().map(ToString::to_string);
        match cause {
            Cause::Founding if earlier.is_some() => {
                self.metrics.backup_gaps.increment(1);
                tracing::warn!(
                    history,
                    revision,
                    earlier = earlier.map(ToString::to_string),
                    "this cluster does not continue the earlier history in its backup; if it has lost its data, restore that history"
                );
            }
            Cause::Founding if self.tap.has_past => tracing::warn!(
                history,
                revision,
                "the store has no backup of this cluster, so one begins; if there was one, check --backup-to and its mount"
            ),
            Cause::Founding | Cause::Restore => {
                tracing::info!(history, revision, parent, "began a history of the backup");
            }
            Cause::Gap => {
                tracing::warn!(history, revision, parent, "the backup has a gap, and begins again");
            }
            Cause::Conflict => tracing::error!(
                history,
                revision,
                parent,
                "another cluster has continued this cluster's backup, so it begins again; give each its own --backup-to"
            ),
        }
        self.attach(&Candidate { id, origin, head, segment: None, asked }).await?;
        Ok(true)
    }

    /// Returns the ID that the restore chose for this cluster's history, unless it is taken.
    async fn restored_id(&self) -> Result<Option<HistoryId>, BackupError> {
        let (None, Some(restored)) = (self.attached(), &self.options.restored) else {
            return Ok(None);
        };
        let origin = self.store.get(&Name::Origin.of(&restored.history)).await?;
        Ok(origin.is_none().then(|| restored.history.clone()))
    }

    /// Returns the ID for the cluster's first history. A new leader and followers that stand in for
    /// it may all start a history at once. They compute the same ID, so the conditional put lets
    /// only one succeed.
    fn first_id(&self) -> HistoryId {
        let now = self.source.now();
        let common = self.options.cluster ^ self.tap.backlog().newest().entry.term;
        HistoryId::new(now - now % 60_000, common as u32)
    }

    /// Switches to another history of this cluster whose head is at least as recent, and returns
    /// whether there is one. Without this, two members that each started a history at the same time
    /// would never converge.
    pub(super) async fn yield_to_twin(&self) -> Result<bool, BackupError> {
        let Some(own) = self.attached() else { return Ok(false) };
        let mut twins = self.candidates().await?;
        twins.retain(|found| found.id != own.id && found.head.entry.index >= own.head.entry.index);
        self.attach_to_best(&twins).await
    }
}
