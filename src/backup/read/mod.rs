//! Reads a backup, for tools. All calls block.
//!
//! | file | purpose |
//! | --- | --- |
//! | `options.rs` | defines the flags that select a backup and a point in time |
//! | `download.rs` | prefetches objects from the store |
//! | `choose.rs` | finds the history that has a moment, or asks |
//! | `close.rs` | closes a history by an operator's command |
//! | `replica.rs` | loads a snapshot into an engine, and checks each replayed segment |
//! | `search.rs` | finds the log entry that corresponds to a time |
//! | `past.rs` | reads keys as of a point in time |
//! | `restore.rs` | creates a data directory or a snapshot file |
//! | `summary.rs` | summarises a history without replaying it |
//! | `verify.rs` | replays an entire history, and reports bad objects |

mod choose;
mod close;
mod download;
mod options;
mod past;
mod replica;
mod restore;
mod search;
mod summary;
mod verify;

use std::path::PathBuf;
use std::sync::Arc;

use quorate_core::backup::choice::{Moment, Span};
use quorate_core::backup::layout::HistoryId;
use quorate_core::backup::records::Closer;
use quorate_core::backup::upkeep::Inventory;
use quorate_core::backup::{Head, Origin, UnixMs};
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
use crate::records::Records;
use crate::store::{Failure, Patient, SharedStore, UNREADABLE};
use crate::time::{self, Shown};

/// A history and the listing of its objects.
pub struct Listed {
    pub span: Span,
    /// `None` if the object that has it is bad.
    pub head: Option<Head>,
    /// `None` while the history is open.
    pub closed_by: Option<Closer>,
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
    pub records: Records,
    /// The command that a question repeats with `--history`. Without one, it names only that flag.
    pub command: Option<String>,
    /// Whether a replay ignores a mismatch with the recorded digests, which a diverged member
    /// causes.
    pub skips_digests: bool,
    /// Oldest first, without those that have expired or that this user may not read.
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
        let listing = store.clone();
        let records = async move { Records::default().reread(&*listing).await };
        let records = downloader.start(records).wait(job)?;
        let (mut histories, mut denial) = (Vec::new(), None);
        for it in records.register.histories() {
            let (id, closed_by) = (it.id, it.closure.map(|closure| closure.by));
            let listed = list(store.clone(), id.clone(), it.origin.cloned(), closed_by);
            match downloader.start(listed).wait(job) {
                Err(BackupError::Store(error)) if error.kind == Failure::Denied => {
                    job.progress.warn(format!("history {id} is left out: {error}"));
                    denial = Some(error);
                }
                listed => histories.extend(listed?),
            }
        }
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
            records,
            command: None,
            skips_digests: false,
            histories,
        })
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
        if moment == Moment::Newest
            && let Some(bad) = self.last_check(history, job)?.and_then(|it| history.lost_end(&it))
        {
            let Span { id, last, .. } = &history.span;
            return Err(BackupError::Refused(format!(
                "{bad}, so the newest writes are lost. The last moment before them is {}: --history {id} --index {}",
                Shown(*last),
                last.index
            )));
        }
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

async fn list(
    store: SharedStore,
    id: HistoryId,
    origin: Option<Origin>,
    closed_by: Option<Closer>,
) -> Result<Option<Listed>, BackupError> {
    let history = History { store: &*store, id: &id };
    let (inventory, unknown) = history.list_for_reading().await?;
    if closed_by.is_some() && !inventory.has_origin && inventory.snapshots.is_empty() {
        return Ok(None);
    }
    let span = history.span(history.origin_or(origin.as_ref()).await?, &inventory).await?;
    Ok(span.map(|(span, head)| Listed { span, head, closed_by, inventory, unknown }))
}
