//! Reads a backup, for tools. All calls block.
//!
//! | file | purpose |
//! | --- | --- |
//! | `options.rs` | defines the flags that select a backup and a point in time |
//! | `download.rs` | prefetches objects from the store |
//! | `replica.rs` | loads a snapshot into an engine, and checks each replayed segment |
//! | `search.rs` | finds the log entry that corresponds to a time |
//! | `past.rs` | reads keys as of a point in time |
//! | `restore.rs` | creates a data directory or a snapshot file |
//! | `summary.rs` | summarises a history without replaying it |
//! | `verify.rs` | replays an entire history, and reports bad objects |

mod download;
mod options;
mod past;
mod replica;
mod restore;
mod search;
mod summary;
mod verify;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use quorate_core::backup::choice::{Moment, NoChoice, Span, candidates, choose};
use quorate_core::backup::layout::HistoryId;
use quorate_core::backup::upkeep::Inventory;
use quorate_core::backup::{Cause, UnixMs};
use quorate_storage::offline::backend::NamedEngine;
use quorate_storage::offline::job::Job;
pub use quorate_storage::offline::replayer::{Pace, Replayer};

use self::download::Downloader;
pub use self::options::{BackupArgs, MomentArgs};
pub use self::past::Past;
pub use self::replica::Replica;
pub use self::restore::{Bump, Renewal, Restoration};
pub use self::summary::Summary;
pub use self::verify::Verified;
use crate::catalog::History;
use crate::error::BackupError;
use crate::keys::PrivateKey;
use crate::store::{Failure, Patient, SharedStore, UNREADABLE};
use crate::time::{self, Shown};

/// A history and the listing of its objects.
pub struct Listed {
    pub span: Span,
    pub inventory: Inventory,
    /// Objects in the history's folders that Quorate did not write.
    pub unknown: Vec<String>,
}

/// Creates an empty engine, replacing the engine from the previous call.
pub type NewEngine<'a> = &'a dyn Fn() -> Result<NamedEngine, BackupError>;

/// A backup that is open for reading.
pub struct Backup {
    /// The backup's name in messages.
    shown: String,
    store: SharedStore,
    keys: Vec<PrivateKey>,
    downloader: Downloader,
    /// The directory for temporary engines.
    temp_dir: PathBuf,
    opened: UnixMs,
    /// The newest history that this user may not read.
    unreadable: Option<HistoryId>,
    /// Whether a replay ignores a mismatch with the recorded digests, which a diverged member
    /// causes.
    pub skips_digests: bool,
    /// Oldest first.
    pub histories: Vec<Listed>,
}

impl Backup {
    /// Opens a backup by listing the histories in `store`.
    ///
    /// # Errors
    /// Store errors; `Refused` if the store has no history.
    pub fn open(
        store: SharedStore,
        shown: String,
        keys: Vec<PrivateKey>,
        temp_dir: PathBuf,
        job: &Job<'_>,
    ) -> Result<Self, BackupError> {
        let (downloader, opened) = (Downloader::new()?, time::now());
        let store: SharedStore = Arc::new(Patient::new(store, downloader.notifier()));
        let listing = store.clone();
        let top = downloader.start(async move { Ok(listing.list("").await?) }).wait(job)?;
        let names = top.objects.iter().map(|(name, _)| name).chain(&top.folders);
        for name in names.filter(|name| name.contains(UNREADABLE)) {
            job.progress.warn(format!("{name:?} is not Quorate's, and is left alone"));
        }
        let (mut histories, mut unreadable) = (Vec::new(), BTreeMap::new());
        for id in top.folders.iter().filter_map(|name| name.parse::<HistoryId>().ok()) {
            match downloader.start(list(store.clone(), id.clone())).wait(job) {
                Err(BackupError::Store(error)) if error.kind == Failure::Denied => {
                    job.progress.warn(format!("history {id} is left out: {error}"));
                    unreadable.insert(id, error);
                }
                listed => histories.extend(listed?),
            }
        }
        histories.sort_by_key(|listed| (listed.span.begun(), listed.span.id.clone()));
        let (unreadable, denial) = unreadable.pop_last().unzip();
        if histories.is_empty() {
            let what =
                format!("{shown} has no backup: give the URL that the members have in --backup-to");
            return Err(denial.map_or(BackupError::Refused(what), BackupError::Store));
        }
        Ok(Backup {
            shown,
            store,
            keys,
            downloader,
            temp_dir,
            opened,
            unreadable,
            skips_digests: false,
            histories,
        })
    }

    /// Fails if the newest history is unreadable, so that an older one is not mistaken for it.
    fn check_newest_is_readable(&self) -> Result<(), BackupError> {
        match &self.unreadable {
            Some(id) if self.histories.iter().all(|listed| listed.span.id < *id) => {
                Err(BackupError::Refused(format!(
                    "the newest history {id} cannot be read: get the permission, or choose with --history{}",
                    self.held()
                )))
            }
            _ => Ok(()),
        }
    }

    fn list_again(&self, id: &HistoryId, job: &Job<'_>) -> Result<Inventory, BackupError> {
        let (store, id) = (self.store.clone(), id.clone());
        let request =
            async move { Ok(History { store: &*store, id: &id }.list_for_reading().await?.0) };
        self.downloader.start(request).wait(job)
    }

    pub fn spans(&self) -> Vec<Span> {
        self.histories.iter().map(|listed| listed.span.clone()).collect()
    }

    /// # Errors
    /// `Refused` if there is no such history.
    pub fn history(&self, id: &HistoryId) -> Result<&Listed, BackupError> {
        self.histories.iter().find(|listed| listed.span.id == *id).ok_or_else(|| {
            BackupError::Refused(format!("{} has no history {id}{}", self.shown, self.held()))
        })
    }

    /// Returns the history that contains `moment`. If `named` is given, only that history is
    /// considered.
    ///
    /// # Errors
    /// `Refused` if there is none, or more than one.
    pub fn find(
        &self,
        named: Option<&HistoryId>,
        moment: Moment,
        job: &Job<'_>,
    ) -> Result<&Listed, BackupError> {
        let mut spans = match named {
            Some(id) => vec![self.history(id)?.span.clone()],
            None => self.spans(),
        };
        if let Moment::Time(time) = moment {
            self.correct_beginnings(&mut spans, time, job)?;
        }
        let what = match moment {
            Moment::Newest => "a complete snapshot".to_owned(),
            Moment::Revision(revision) => format!("revision {revision}"),
            Moment::Time(time) => time::local(time),
            Moment::Index(index) => format!("entry {index}"),
        };
        let chosen = choose(&spans, moment).map_err(|refusal| {
            let place = named.map_or(self.shown.clone(), |id| format!("history {id}"));
            BackupError::Refused(match refusal {
                NoChoice::NotHeld => format!("{place} does not have {what}{}", self.held()),
                NoChoice::Ambiguous(one, other) => format!(
                    "histories {one} and {other} are of two clusters, and both may be meant: choose with --history{}",
                    self.held()
                ),
                NoChoice::Empty { latest, earlier } => format!(
                    "history {latest} is of a new cluster that never had a key. For the data before it, add --history {earlier}{}",
                    self.held()
                ),
            })
        })?;
        let others = candidates(&spans, moment).into_iter().filter(|span| span.id != chosen.id);
        // A wrong clock must not make a lost cluster look newer than its restore.
        let is_ahead = |span: &Span| span.last.time > self.opened.saturating_add(time::AHEAD_MS);
        if moment == Moment::Newest
            && is_ahead(chosen)
            && others.clone().any(|other| !is_ahead(other))
        {
            return Err(BackupError::Refused(format!(
                "history {} ends in the future, so it may not be the newest: choose with --history{}",
                chosen.id,
                self.held()
            )));
        }
        let others: String = others.map(line).collect();
        if !others.is_empty() {
            let began = match chosen.origin.as_ref().map(|origin| origin.cause) {
                Some(Cause::Founding) => "; this history began with a new cluster",
                Some(Cause::Restore) => "; this history began with a restore",
                _ => "",
            };
            job.progress.warn(format!(
                "reading {}, which was written last{began}. If you mean another, name it with --history:{others}",
                chosen.id
            ));
        }
        let is_lost = |later: &Span| match moment {
            Moment::Newest => later.first.is_none() && later.begun() >= chosen.last.time,
            Moment::Time(time) => later.follows_gap_in(chosen) && time > chosen.last.time,
            Moment::Revision(_) | Moment::Index(_) => false,
        };
        if let Some(later) = spans.iter().find(|span| is_lost(span)) {
            job.progress.warn(format!(
                "the backup lacks writes after {}: history {} had no snapshot yet",
                Shown(chosen.last),
                later.id
            ));
        }
        self.history(&chosen.id)
    }

    /// Returns the list of restorable ranges that is appended to an error message.
    fn held(&self) -> String {
        let lines: String = self.histories.iter().map(|listed| line(&listed.span)).collect();
        format!(". These can be restored:{lines}")
    }

    /// Rebuilds the state at `moment` in an engine from `new_engine`. If a snapshot is bad, falls
    /// back to the previous one.
    ///
    /// # Errors
    /// `Refused` if no snapshot is intact; `Broken` if the log is flawed; store and engine errors.
    pub fn replay(
        &self,
        history: &Listed,
        moment: Moment,
        new_engine: NewEngine<'_>,
        job: &Job<'_>,
    ) -> Result<Replica, BackupError> {
        let (snapshots, entry) =
            (&history.inventory.snapshots, self.resolve(history, moment, job)?);
        let mut usable =
            snapshots.iter().rev().filter(|name| entry.includes(name.point)).peekable();
        while let Some(name) = usable.next() {
            match self.load(&history.span.id, *name, new_engine()?, job) {
                Ok(mut replica) => {
                    self.advance_through(&mut replica, history, entry, moment, job)?;
                    return Ok(replica);
                }
                Err(BackupError::Object(bad)) if usable.peek().is_some() => {
                    job.progress.warn(format!("{bad}; replaying from the snapshot before"));
                }
                Err(BackupError::Object(bad)) => {
                    return Err(BackupError::Refused(format!(
                        "{bad}, and history {} has no earlier snapshot. {}",
                        history.span.id,
                        self.instead_of(history, entry)
                    )));
                }
                Err(error) => return Err(error),
            }
        }
        Err(BackupError::Refused(format!("history {} has no snapshot so early", history.span.id)))
    }

    /// Describes the nearest restorable points around a `moment` whose snapshots are all bad.
    fn instead_of(&self, history: &Listed, moment: Moment) -> String {
        let earlier = self.histories.iter().take_while(|other| other.span.id != history.span.id);
        let before = earlier.filter(|other| other.span.first.is_some()).last();
        let mut text = match before.map(|listed| &listed.span) {
            Some(Span { id, last, .. }) => {
                format!("The last moment before it is {}: --history {id}", Shown(*last))
            }
            None => "No earlier moment can be restored".to_owned(),
        };
        let later = history.inventory.snapshots.iter().find(|name| !moment.includes(name.point));
        text.extend(later.map(|name| format!(". The next snapshot is of {}", Shown(name.point))));
        text
    }
}

async fn list(store: SharedStore, id: HistoryId) -> Result<Option<Listed>, BackupError> {
    let history = History { store: &*store, id: &id };
    let (inventory, unknown) = history.list_for_reading().await?;
    let span = history.span(&inventory).await?;
    Ok(span.map(|span| Listed { span, inventory, unknown }))
}

/// Formats a history as one line of the list at the end of a message.
fn line(span: &Span) -> String {
    match span.first {
        Some(first) => format!("\n  {}: from {} to {}", span.id, Shown(first), Shown(span.last)),
        None => format!("\n  {}: nothing, because it has no snapshot", span.id),
    }
}
