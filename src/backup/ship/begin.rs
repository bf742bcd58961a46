//! Begins a history if this member cannot append to one.

use std::time::Duration;

use quorate_core::backup::backlog::Relation;
use quorate_core::backup::layout::HistoryId;
use quorate_core::backup::records::{Beginning, Closer, Closure, Record};
use quorate_core::backup::succession::{End, Found, Log, Member, Step, next_step, patience};
use quorate_core::backup::{Cause, Origin};
use tokio::time::Instant;

use super::attach::Look;
use super::{Role, Shipper};
use crate::catalog::{Tail, if_permitted};
use crate::error::BackupError;
use crate::records;

/// How far a member has come that is to ship.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Readiness {
    Ready,
    /// The same, but another member has written since this one last looked.
    Joined,
    /// The store has changed meanwhile, or the cluster has no quorum.
    Again,
    /// Another member should go first.
    Deferred,
}

/// Another cluster's head may move for ever.
const WAIT_MAX: Duration = Duration::from_mins(10);

/// A wait for another member to go first.
pub(super) struct Waiting {
    since: Instant,
    /// The heads of the histories, and when one has last moved.
    found: Vec<Found>,
    moved: Instant,
}

impl Shipper {
    /// Attaches to a history that the backlog continues, and begins one if necessary.
    pub(super) async fn attach_to_ship(&self) -> Result<Readiness, BackupError> {
        // A failed request ends the wait, because the other members could not act either.
        let waiting = self.waiting.take();
        let end = || self.attached().map(|it| (it.head(), it.id));
        let before = end();
        let found = || if end() == before { Readiness::Ready } else { Readiness::Joined };
        let readiness = match self.is_at_head().await? {
            true => found(),
            false => self.find_or_begin(waiting, found).await?,
        };
        if matches!(readiness, Readiness::Ready | Readiness::Joined) {
            self.prepare_upload().await?;
        }
        Ok(readiness)
    }

    async fn find_or_begin(
        &self,
        waiting: Option<Waiting>,
        found: impl Fn() -> Readiness,
    ) -> Result<Readiness, BackupError> {
        let look = self.look().await?;
        if self.attach_to_best(&look).await? && self.can_append() {
            return Ok(found());
        }
        // The heads were read before catching up, so the member then has every entry that its
        // cluster had shipped up to those heads.
        if !self.source.catch_up().await || self.tap.backlog().newest().entry.request == 0 {
            return Ok(Readiness::Again);
        }
        self.attach_to_best(&look).await?;
        let (attached, restored) = (self.attached(), self.restored.borrow().clone());
        let now = Instant::now();
        let waiting = match waiting {
            Some(same) if same.found == look.found => same,
            other => Waiting {
                since: other.map_or(now, |it| it.since),
                found: look.found.clone(),
                moved: now,
            },
        };
        let patience = patience(&look.found, &*self.tap.backlog());
        let step = next_step(
            &look.found,
            Member {
                log: &*self.tap.backlog(),
                has_peers: self.source.about().has_peers,
                restored: restored.as_ref(),
                leaves: attached.as_ref().filter(|it| it.is_left).map(|it| &it.id),
                has_waited: now >= (waiting.moved + patience).min(waiting.since + WAIT_MAX),
            },
        );
        Ok(match step {
            Step::Append(id) if self.is_own(&id) => found(),
            Step::Append(_) => Readiness::Again,
            Step::WaitForWrite => Readiness::Deferred,
            Step::Wait => {
                // A leader that runs 0.7.0 shows its proof only after a write.
                let is_due = self.source.role() == Role::Leader || self.tap.backlog().has_write();
                self.waiting.set(is_due.then_some(waiting));
                Readiness::Deferred
            }
            Step::Begin(closes) => match self.begin(&look, closes).await? {
                true => Readiness::Ready,
                false => Readiness::Again,
            },
        })
    }

    /// Checks once that the store supports conditional puts.
    pub(super) async fn probe(&self) -> Result<(), BackupError> {
        if !self.is_probed.get() {
            records::probe(&*self.store).await?;
            self.is_probed.set(true);
            self.changed.send_replace(());
        }
        Ok(())
    }

    /// Seals the histories of `closes`, and begins one after the newest entry. Returns false if a
    /// segment or another record has come first.
    async fn begin(&self, look: &Look, closes: Vec<Closure>) -> Result<bool, BackupError> {
        let (register, restored) = (&look.records.register, self.restored.borrow().clone());
        let proven = closes.iter().find(|it| it.by == Closer::Proof).map(|it| it.history.clone());
        let is_taken = |id: &HistoryId| {
            let own = look.found.iter().find(|found| found.id == *id);
            let relation = own.map(|own| self.tap.backlog().relation(own.end.head.entry));
            matches!(relation, Some(Relation::Differs | Relation::Ahead))
        };
        let (cause, parent) = match (self.attached().map(|it| it.id), proven, &restored) {
            (Some(own), ..) if is_taken(&own) => (Cause::Conflict, Some(own)),
            (_, Some(proven), _) => (Cause::Gap, Some(proven)),
            (.., Some(restored)) => (Cause::Restore, Some(restored.parent.clone())),
            _ => (Cause::Founding, None),
        };
        let earlier = register.histories().pop().map(|it| it.id);
        self.guard_encryption_of(parent.as_ref().or(earlier)).await?;
        self.probe().await?;

        let mut sealed = Vec::new();
        for closure in closes {
            let is_open = |id| look.found.iter().any(|it| it.id == id && !it.end.is_sealed);
            let Some(head) = closure.head.filter(|_| is_open(closure.history.clone())) else {
                sealed.push(closure);
                continue;
            };
            // Even if the reply is lost, this member need not wait at its own seal.
            self.update(|attached| attached.is_left |= attached.id == closure.history);
            match if_permitted(
                self.history(&closure.history).seal(head, self.options.member).await,
            )? {
                Some(true) => sealed.push(closure),
                Some(false) => {
                    self.update(|attached| (attached.is_left, attached.confirmed) = (false, None));
                    return Ok(false);
                }
                // Another user's history stays open.
                None => {}
            }
        }

        let mut start = self.tap.backlog().newest();
        let state = self.source.state();
        start.keys = (state.index == start.entry.index).then_some(state.keys);
        // An idle cluster's last entry is older than the snapshots of the history before.
        start.time = start.time.max(self.source.now());
        let named = restored.as_ref().map(|restored| restored.history.clone());
        // The name is taken if the same restore command was run for two clusters.
        let mut names = named.into_iter().chain([HistoryId::new(start.time, self.source.random())]);
        let Some(id) = names.find(|id| register.find(id).is_none()) else { return Ok(false) };
        let origin = Origin { cluster: self.options.cluster, cause, parent, start };
        let restored_revision =
            restored.and_then(|it| it.revision).filter(|_| cause == Cause::Restore);
        let begins = Beginning { history: id.clone(), origin: origin.clone(), restored_revision };
        let (record, asked) = (Record { begins: Some(begins), closes: sealed }, Instant::now());
        if !look.records.append(&*self.store, &id, record).await? {
            return Ok(false);
        }
        self.tell_of(&id, &origin, earlier);
        let tail = Tail { end: End { head: start, is_sealed: false }, object: None };
        self.attach(&id, origin, tail, asked).await?;
        Ok(true)
    }

    fn tell_of(&self, id: &HistoryId, origin: &Origin, earlier: Option<&HistoryId>) {
        let (history, revision) = (id.to_string(), origin.start.revision);
        let parent = origin.parent.as_ref().map(ToString::to_string);
        match origin.cause {
            Cause::Founding if earlier.is_some() => {
                self.metrics.backup_gaps.increment(1);
                tracing::warn!(
                    history,
                    revision,
                    earlier = earlier.map(ToString::to_string),
                    "this cluster does not continue the earlier history in its backup; if it has lost its data, restore that history"
                );
            }
            Cause::Founding if self.tap.has_past || self.attached().is_some() => {
                self.metrics.backup_gaps.increment(self.attached().is_some().into());
                tracing::warn!(
                    history,
                    revision,
                    "the store has no backup of this cluster, so one begins; if there was one, check --backup-to and its mount"
                );
            }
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
    }
}
