//! Finds the history that this cluster continues, and follows its head.
//!
//! Nothing in the raft log names the history, and a copy of a cluster has the same ID. So a history
//! belongs to this cluster only if its last entry is in this member's log.

use quorate_core::backup::backlog::Relation;
use quorate_core::backup::layout::{HistoryId, Name, SNAPSHOTS};
use quorate_core::backup::succession::{End, Found, Log, proven};
use quorate_core::backup::upkeep::LastSnapshot;
use quorate_core::backup::{Cause, Origin};
use tokio::time::Instant;

use super::{Attached, Shipper};
use crate::catalog::{History, Tail, if_permitted, if_sound};
use crate::error::{BackupError, Flaw};
use crate::records::Records;

/// The records of the store, and each history whose end can be read.
pub(super) struct Look {
    pub records: Records,
    pub found: Vec<Found>,
    /// For each of `found`, what an attachment needs.
    details: Vec<(Option<Origin>, Tail)>,
    /// The time just before the first request.
    asked: Instant,
}

impl Shipper {
    pub(super) fn history<'a>(&'a self, id: &'a HistoryId) -> History<'a> {
        History { store: &*self.store, id }
    }

    /// Whether the attached history takes the next entries of the backlog.
    pub(super) fn can_append(&self) -> bool {
        self.attached().is_some_and(|it| {
            !it.has_ended() && self.tap.backlog().continues(it.head().entry.index)
        })
    }

    pub(super) async fn read_records(&self) -> Result<Records, BackupError> {
        let known = self.records.borrow().clone();
        let records = known.reread(&*self.store).await?;
        self.records.replace(records.clone());
        Ok(records)
    }

    pub(super) async fn look(&self) -> Result<Look, BackupError> {
        let asked = Instant::now();
        let records = self.read_records().await?;
        let (mut found, mut details) = (Vec::new(), Vec::new());
        for registered in records.register.histories() {
            let (id, history) = (registered.id, self.history(registered.id));
            let known = self.attached().filter(|it| it.id == *id).map(|it| it.tail);
            let read = async {
                // A closed history needs no request, because its record has the head.
                if let Some(closure) = registered.closure {
                    let end = closure.head.map(|head| End { head, is_sealed: true });
                    let tail = end.map(|end| Tail { end, object: None });
                    return Ok(tail.map(|tail| (registered.origin.cloned(), tail)));
                }
                let origin = history.origin_or(registered.origin).await?;
                let tail = history.tail(origin.as_ref().map(|origin| origin.start), known).await?;
                Ok(tail.map(|tail| (origin, tail)))
            };
            let read = match known {
                Some(_) => read.await?,
                None => if_permitted(read.await)?.flatten(),
            };
            let Some((origin, tail)) = read else { continue };
            found.push(Found {
                id: id.clone(),
                has_own_cluster_id: origin
                    .as_ref()
                    .is_none_or(|it| it.cluster == self.options.cluster),
                is_closed: registered.closure.is_some(),
                end: tail.end,
            });
            details.push((origin, tail));
        }
        Ok(Look { records, found, details, asked })
    }

    /// Attaches to the proven history with the furthest head. Returns false if there is none.
    pub(super) async fn attach_to_best(&self, look: &Look) -> Result<bool, BackupError> {
        let Some(best) = proven(&look.found, &*self.tap.backlog()) else { return Ok(false) };
        // While this member lags, it can prove only a history that its cluster has left.
        let is_passed = |own: Attached| {
            own.id != best.id
                && best.is_closed
                && own.head().entry.index >= best.end.head.entry.index
        };
        if self.attached().is_some_and(is_passed) {
            return Ok(false);
        }
        let at = look.found.element_offset(best).expect("it is one of them");
        let (origin, tail) = look.details[at].clone();
        let origin = origin.unwrap_or(Origin {
            cluster: self.options.cluster,
            cause: Cause::Founding,
            parent: None,
            start: tail.end.head,
        });
        self.attach(&best.id, origin, tail, look.asked).await?;
        Ok(true)
    }

    pub(super) async fn attach(
        &self,
        id: &HistoryId,
        origin: Origin,
        tail: Tail,
        asked: Instant,
    ) -> Result<(), BackupError> {
        let head = tail.end.head;
        let snapshot = match self.attached().filter(|it| it.id == *id).and_then(|it| it.snapshot) {
            Some(snapshot) => Some(snapshot),
            None => self.last_snapshot(id).await?,
        };
        let before = self.attached().filter(|attached| attached.id == *id);
        match before.as_ref().map(|before| before.tail) {
            None => {
                let is_gap = matches!(origin.cause, Cause::Gap | Cause::Conflict);
                let is_news = is_gap && origin.start.time >= self.started;
                self.metrics.backup_gaps.increment(is_news.into());
                self.source.forget_restore();
                self.restored.take();
                self.written.take();
                tracing::info!(history = %id, revision = head.revision, "found this cluster's backup");
            }
            Some(Tail { end, object: Some((name, _)) })
                if end.head.entry.index > head.entry.index =>
            {
                self.report_flaw(&Flaw::Missing.of(&Name::Log(name).of(id)));
            }
            Some(_) => {}
        }
        self.start_clock(head.time);
        self.attached.replace(Some(Attached {
            id: id.clone(),
            origin,
            may_upload: before.as_ref().is_some_and(|it| it.may_upload && it.tail == tail),
            is_left: before.is_some_and(|it| it.is_left && it.head() == head),
            tail,
            snapshot,
            confirmed: Some(asked),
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

    /// Rereads the end of the attached history. Returns how its head relates to this member's log,
    /// and `None` if there is no such history, or it has ended.
    pub(super) async fn follow_head(&self) -> Result<Option<Relation>, BackupError> {
        let Some(Attached { id, origin, tail, .. }) = self.attached().filter(|it| !it.has_ended())
        else {
            return Ok(None);
        };
        let asked = Instant::now();
        let Some(tail) = self.history(&id).tail(Some(origin.start), Some(tail)).await? else {
            return Ok(None);
        };
        let relation = self.tap.backlog().relation(tail.end.head.entry);
        match relation {
            Relation::Same => self.attach(&id, origin, tail, asked).await?,
            _ => self.update(|attached| attached.confirmed = None),
        }
        Ok((!tail.end.is_sealed).then_some(relation))
    }

    /// Whether this member can append to the attached history, whose head it rereads if necessary.
    pub(super) async fn is_at_head(&self) -> Result<bool, BackupError> {
        let is_known = self.is_confirmed() || self.follow_head().await? == Some(Relation::Same);
        Ok(is_known && self.can_append())
    }
}
