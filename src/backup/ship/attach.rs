//! Finds the history of this cluster, or begins one.
//!
//! Nothing in the raft log names the history, and a restored cluster may have the old cluster's ID. So a history is this
//! cluster's if its last entry is in this member's log.

use quorate_core::backup::backlog::Relation;
use quorate_core::backup::layout::{HistoryId, Name, SNAPSHOTS};
use quorate_core::backup::upkeep::LastSnapshot;
use quorate_core::backup::{Cause, Head, Origin};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{Attached, Role, Shipper};
use crate::catalog::{self, History, if_sound};
use crate::error::BackupError;
use crate::frame::Content;

/// The file in a restored member's directory that holds [`Restored`], until the cluster has a history.
pub const RESTORED_FILE: &str = "backup-history.json";

/// So many of the newest histories are looked at.
const CANDIDATES_MAX: usize = 16;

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
    /// Before the request that has shown `head`.
    asked: Instant,
}

impl Shipper {
    pub(super) fn history<'a>(&'a self, id: &'a HistoryId) -> History<'a> {
        History { store: &*self.store, id }
    }

    fn relation(&self, head: &Head) -> Relation {
        self.tap.backlog().relation(head.entry)
    }

    /// Whether the backlog goes on where the history ends.
    pub(super) fn can_continue(&self) -> bool {
        self.attached().is_some_and(|it| self.tap.backlog().continues(it.head.entry.index))
    }

    /// A history with a bad origin or head cannot be continued, so it is none.
    async fn candidate(&self, id: HistoryId) -> Result<Option<Candidate>, BackupError> {
        let origin = if_sound(self.history(&id).origin().await)?;
        let Some(origin) = origin.filter(|origin| origin.cluster == self.options.cluster) else {
            return Ok(None);
        };
        let asked = Instant::now();
        let head = if_sound(self.history(&id).head(&origin).await)?;
        Ok(head.map(|head| Candidate { id, origin, head, asked }))
    }

    pub(super) async fn candidates(&self) -> Result<Vec<Candidate>, BackupError> {
        let mut ids = catalog::histories(&*self.store).await?;
        let known = self.attached().map(|attached| attached.id);
        let older: Vec<_> = ids.drain(..ids.len().saturating_sub(CANDIDATES_MAX)).collect();
        let mut found = Vec::new();
        for id in known.filter(|id| older.contains(id)).into_iter().chain(ids) {
            found.extend(self.candidate(id).await?);
        }
        Ok(found)
    }

    /// Attaches to the longest of this cluster's histories. Answers false if there is none.
    pub(super) async fn attach_to_best(&self, found: &[Candidate]) -> Result<bool, BackupError> {
        let own = found.iter().filter(|found| self.relation(&found.head) == Relation::Same);
        let Some(best) = own.max_by_key(|found| found.head.entry.index) else { return Ok(false) };
        self.attach(best).await?;
        Ok(true)
    }

    async fn attach(&self, to: &Candidate) -> Result<(), BackupError> {
        let Candidate { id, origin, head, asked } = to;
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
            self.unanswered.set(None);
            tracing::info!(history = %id, revision = head.revision, "found this cluster's backup");
        }
        let confirmed = Some(*asked);
        self.attached.replace(Some(Attached { id: id.clone(), head: *head, snapshot, confirmed }));
        self.update(|_| ());
        Ok(())
    }

    /// The newest snapshot, unless it is damaged, or encrypted otherwise than this member encrypts.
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
        // A follower with another key must not raise the alert, so it only counts for the member that ships.
        let usable = manifest.filter(|manifest| manifest.key == key || !self.is_shipping.get());
        Ok(usable.map(|it| LastSnapshot { name, bytes: it.bytes, log_bytes: it.log_bytes }))
    }

    /// Reads the head of the attached history again. Answers whether it is still in this member's log.
    pub(super) async fn follow_head(&self) -> Result<bool, BackupError> {
        let Some(Attached { id, .. }) = self.attached() else { return Ok(false) };
        self.attach_to_best(self.candidate(id).await?.as_slice()).await
    }

    /// Makes sure of the head, without beginning a history. Answers false if the store has none of this cluster.
    pub(super) async fn is_attached(&self) -> Result<bool, BackupError> {
        let is_confirmed = self.attached().is_some_and(|attached| attached.confirmed.is_some());
        Ok((is_confirmed || self.follow_head().await?) && self.can_continue()
            || self.attach_to_best(&self.candidates().await?).await?)
    }

    /// Attaches to a history that the backlog continues. Answers false if this member cannot tell yet.
    pub(super) async fn attach_to_ship(&self) -> Result<bool, BackupError> {
        if !(self.is_attached().await? && self.can_continue()) {
            // After this, the member has all entries that its cluster had shipped when the heads were read.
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
        self.probe(self.attached().map(|attached| attached.id).as_ref()).await?;
        Ok(true)
    }

    /// Checks once that the store has conditional puts. One that ignores the condition gets the same bytes again.
    async fn probe(&self, history: Option<&HistoryId>) -> Result<(), BackupError> {
        let Some(id) = history.filter(|_| !self.is_probed.get()) else { return Ok(()) };
        let origin = self.history(id).get(Name::Origin).await?;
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

    /// Begins a history behind the newest entry. Answers false if another member has just taken its name.
    async fn begin(&self, found: &[Candidate]) -> Result<bool, BackupError> {
        let new = || self.new_id(found);
        let mut id = self.unanswered.take().unwrap_or_else(new);
        let may_be_own = |it: &&Candidate| {
            matches!(self.relation(&it.head), Relation::Same | Relation::Forgotten)
        };
        let (cause, parent) = match (self.attached(), &self.options.restored) {
            (Some(own), _) => match found.iter().find(|found| found.id == own.id) {
                Some(taken) if !may_be_own(&taken) => (Cause::Conflict, Some(own.id)),
                _ => (Cause::Gap, Some(own.id)),
            },
            (None, Some(restored)) => {
                // Otherwise the command for one restore was run on two clusters.
                if self.store.get(&Name::Origin.of(&restored.history)).await?.is_none() {
                    id = restored.history.clone();
                }
                (Cause::Restore, Some(restored.parent.clone()))
            }
            (None, None) => match found.last().filter(may_be_own) {
                Some(earlier) => (Cause::Gap, Some(earlier.id.clone())),
                None => (Cause::Founding, None),
            },
        };
        let head = self.tap.backlog().newest();
        let origin = Origin { cluster: self.options.cluster, cause, parent, start: head };
        let object = self.encoder(&id).header(Content::Origin(origin.clone()));
        let asked = Instant::now();
        let created = self.create(&*self.store, &id, Name::Origin, object).await;
        if !created.inspect_err(|_| self.unanswered.set(Some(id.clone())))? {
            return Ok(false);
        }
        let (history, revision) = (id.to_string(), head.revision);
        let parent = origin.parent.as_ref().map(ToString::to_string);
        match cause {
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
        self.attach(&Candidate { id, origin, head, asked }).await?;
        Ok(true)
    }

    /// Under a leader that ships nothing, all followers step in at the same moment. They choose the same name for the
    /// first history, so that the conditional put lets only one begin it.
    fn new_id(&self, found: &[Candidate]) -> HistoryId {
        let now = self.source.now();
        if found.is_empty() && self.attached().is_none() && self.source.role() == Role::Follower {
            let common = self.options.cluster ^ self.tap.backlog().newest().entry.term;
            return HistoryId::new(now - now % 60_000, common as u32);
        }
        HistoryId::new(now, self.source.random())
    }

    /// Changes to another history of this cluster that is as far as this member's. Answers whether there is one. Two
    /// members may each have begun a history at the same moment, and would never meet.
    pub(super) async fn yield_to_twin(&self) -> Result<bool, BackupError> {
        let Some(own) = self.attached() else { return Ok(false) };
        let mut twins = self.candidates().await?;
        twins.retain(|found| found.id != own.id && found.head.entry.index >= own.head.entry.index);
        self.attach_to_best(&twins).await
    }
}
