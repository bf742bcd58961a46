//! Reads a backup, for tools. All calls block.
//!
//! | file | does |
//! | --- | --- |
//! | `options.rs` | the flags that name a backup and a moment |
//! | `download.rs` | runs the requests, ahead of their use |
//! | `replica.rs` | loads a snapshot into an engine, and applies entries to it |
//! | `past.rs` | reads keys as they were |
//! | `restore.rs` | makes a data directory or a snapshot file |
//! | `summary.rs` | finds keys and flaws without a replay |
//! | `verify.rs` | replays all, and finds bad objects |

mod download;
mod options;
mod past;
mod replica;
mod restore;
mod summary;
mod verify;

use std::path::PathBuf;
use std::sync::Arc;

use quorate_core::backup::choice::{Moment, NoChoice, Span, choose};
use quorate_core::backup::layout::HistoryId;
use quorate_core::backup::upkeep::Inventory;
use quorate_storage::offline::backend::NamedEngine;
use quorate_storage::offline::job::Job;

use self::download::Downloader;
pub use self::options::{BackupArgs, MomentArgs};
pub use self::past::Past;
pub use self::replica::Replica;
pub use self::restore::{Bump, Renewal, Restoration};
pub use self::summary::Summary;
pub use self::verify::Verified;
use crate::catalog::{self, History};
use crate::error::BackupError;
use crate::keys::PrivateKey;
use crate::store::{Retrying, SharedStore};
use crate::time::{self, Shown};

/// A history, as it was listed.
pub struct Listed {
    pub span: Span,
    pub inventory: Inventory,
    /// Objects in its folders that are not Quorate's.
    pub unknown: Vec<String>,
}

/// Makes an empty engine, in place of the one that it has made before.
pub type NewEngine<'a> = &'a dyn Fn() -> Result<NamedEngine, BackupError>;

/// A backup that is open for reading.
pub struct Backup {
    /// Names it in messages.
    shown: String,
    store: SharedStore,
    keys: Vec<PrivateKey>,
    downloader: Downloader,
    /// Takes the engines that are only read.
    temp_dir: PathBuf,
    /// Whether a replay goes on although the recorded digests differ, as those of a diverged member do.
    pub skips_digests: bool,
    /// The oldest comes first.
    pub histories: Vec<Listed>,
}

impl Backup {
    /// Lists `store`.
    ///
    /// # Errors
    /// The store's; `Refused` if it has no history.
    pub fn open(
        store: SharedStore,
        shown: String,
        keys: Vec<PrivateKey>,
        temp_dir: PathBuf,
        job: &Job<'_>,
    ) -> Result<Self, BackupError> {
        let store: SharedStore = Arc::new(Retrying(store));
        let (downloader, listing) = (Downloader::new()?, store.clone());
        let listing = downloader.start(async move {
            let mut all = Vec::new();
            for id in catalog::histories(&*listing).await? {
                let history = History { store: &*listing, id: &id };
                let (inventory, unknown) = history.list_all().await?;
                let span = history.span(&inventory).await?;
                all.extend(span.map(|span| Listed { span, inventory, unknown }));
            }
            Ok(all)
        });
        let mut histories: Vec<Listed> = listing.wait(job)?;
        histories.sort_by_key(|listed| listed.span.begun());
        if histories.is_empty() {
            return Err(BackupError::Refused(format!(
                "{shown} has no backup: give the URL that the members have in --backup-to"
            )));
        }
        Ok(Backup { shown, store, keys, downloader, temp_dir, skips_digests: false, histories })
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

    /// The history that holds `moment`, which is `named` if that is given.
    ///
    /// # Errors
    /// `Refused` if there is none, or more than one.
    pub fn find(
        &self,
        named: Option<&HistoryId>,
        moment: Moment,
        job: &Job<'_>,
    ) -> Result<&Listed, BackupError> {
        let spans = match named {
            Some(id) => vec![self.history(id)?.span.clone()],
            None => self.spans(),
        };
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
            })
        })?;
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

    /// The end of a refusal: the moments that can be restored.
    fn held(&self) -> String {
        let line = |Listed { span, .. }: &Listed| match span.first {
            Some(first) => {
                format!("\n  {}: from {} to {}", span.id, Shown(first), Shown(span.last))
            }
            None => format!("\n  {}: nothing, because it has no snapshot", span.id),
        };
        format!(". These can be restored:{}", self.histories.iter().map(line).collect::<String>())
    }

    /// The state at `moment`, in an engine of `new_engine`. If a snapshot is bad, the one before takes its place.
    ///
    /// # Errors
    /// `Object` if no snapshot is sound, `Broken`; those of the store and the engine.
    pub fn replay(
        &self,
        history: &Listed,
        moment: Moment,
        new_engine: NewEngine<'_>,
        job: &Job<'_>,
    ) -> Result<Replica, BackupError> {
        let snapshots = &history.inventory.snapshots;
        let mut usable =
            snapshots.iter().rev().filter(|name| moment.includes(name.point)).peekable();
        while let Some(name) = usable.next() {
            match self.load(&history.span.id, *name, new_engine()?, job) {
                Ok(mut replica) => {
                    self.advance(&mut replica, history, moment, job)?;
                    return Ok(replica);
                }
                Err(BackupError::Object(bad)) if usable.peek().is_some() => {
                    job.progress.warn(format!("{bad}; replaying from the snapshot before"));
                }
                Err(BackupError::Object(bad)) => {
                    return Err(BackupError::Refused(format!(
                        "{bad}, and history {} has no earlier snapshot. {}",
                        history.span.id,
                        self.instead_of(history, moment)
                    )));
                }
                Err(error) => return Err(error),
            }
        }
        Err(BackupError::Refused(format!("history {} has no snapshot so early", history.span.id)))
    }

    /// The nearest moments around one whose snapshots are all bad.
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
