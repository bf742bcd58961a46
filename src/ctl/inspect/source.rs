//! The flags that select an earlier state: a revision or a time, in the cluster or in a backup.

use clap::Args;
use quorate_backup::read::MomentArgs;
use quorate_backup::time::rfc3339;
use quorate_inspect::{Inspector, Keys, Saved, times};

use crate::backup::{self, BackupFlags};
use crate::failure::Failure;
use crate::output::tell;
use crate::signal::{Signal, interrupted};

#[derive(Args, Debug)]
pub struct SourceArgs {
    /// Revision of the earlier state; with --from, a revision of the backup
    #[arg(long, alias = "revision", value_name = "int")]
    rev: Option<i64>,
    /// Time of the earlier state: "2026-12-24 18:00", 2026-12-24T17:00:00Z or "10m ago"
    #[arg(long, value_name = "string", value_parser = MomentArgs::past_time)]
    at: Option<i64>,
    #[command(flatten)]
    backup: BackupFlags,
}

/// An earlier state.
pub struct Source {
    /// The cluster revision, or 0 if the state comes from a backup.
    pub revision: i64,
    pub saved: Option<Saved>,
    /// Describes the state in messages.
    pub name: String,
}

/// Resolves `time`, if given, to a revision and prints it. Otherwise returns `revision`. `flags`
/// names both flags in the error for giving both.
pub async fn revision_or_time(
    inspector: &Inspector,
    revision: i64,
    time: Option<i64>,
    flags: &str,
) -> Result<i64, Failure> {
    let Some(time) = time else { return Ok(revision) };
    if revision != 0 {
        return Err(Failure::arguments(format!("give either {flags}")));
    }
    let times::RevisionAt { revision, latest } = inspector.revision_at(time).await?;
    tell(format_args!("{} is revision {revision}.", times::local(time)));
    if latest > revision {
        tell(format_args!("The revisions up to {latest} came within a second of that time."));
    }
    Ok(revision)
}

pub async fn interruption() -> Failure {
    interrupted().await.map_or_else(|failure| failure, Signal::failure)
}

impl SourceArgs {
    /// Returns `--at` as an absolute time, because "10m ago" would select a different state when
    /// the command is repeated.
    pub fn absolute_time(&self) -> Option<String> {
        self.at.map(rfc3339)
    }

    pub async fn read(&self, inspector: &Inspector, keys: &Keys) -> Result<Source, Failure> {
        match (self.backup.backup()?, self.rev, self.at) {
            (None, Some(1..), _) | (None, None, Some(_)) => {
                let revision =
                    revision_or_time(inspector, self.rev.unwrap_or(0), self.at, "--at or --rev")
                        .await?;
                Ok(Source { revision, saved: None, name: format!("revision {revision}") })
            }
            (Some(from), revision @ Some(1..), at @ None)
            | (Some(from), revision @ None, at @ Some(_)) => {
                let moment = MomentArgs { revision, at, index: None };
                let replayed = backup::read(from, moment, keys, interruption()).await?;
                Ok(Source {
                    revision: 0,
                    saved: Some(Saved::new(replayed.pairs)),
                    name: replayed.name,
                })
            }
            (None, ..) => {
                Err(Failure::arguments("--rev has to name an earlier revision, or --at a time")
                    .hint("the command history lists them"))
            }
            (Some(_), ..) => Err(Failure::arguments("--from needs either --at or --rev")),
        }
    }
}

impl Source {
    /// Runs `work`, and cancels it on a signal if the state came from a backup. The replay installs
    /// signal handlers, so signals no longer terminate the process.
    pub async fn interruptible<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::select! {
            failure = interruption(), if self.saved.is_some() => Err(failure),
            done = work => done,
        }
    }
}
