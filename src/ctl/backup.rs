//! Reads keys from a continuous backup at a point in time, for `diff`, `revert` and the console.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use quorate_backup::error::BackupError;
use quorate_backup::read::{BackupArgs, MomentArgs};
use quorate_backup::time::Shown;
use quorate_console::Replayed;
use quorate_inspect::Keys;
use quorate_inspect::span::Span;
use quorate_proto::KeyValue;
use quorate_storage::offline::job::{Job, Progress};

use crate::failure::{Exit, Failure};
use crate::output::tell;

/// The memory limit for the key-value pairs that are read.
const BYTES_MAX: usize = 1 << 30;

#[derive(Args, Clone, Debug)]
pub struct BackupFlags {
    /// Backup to read earlier states from, as given to the members' --backup-to: file:///DIR,
    /// s3://BUCKET/PREFIX or az://CONTAINER/PREFIX
    // This is a string because clap would echo an invalid URL, which may contain a secret.
    #[arg(long, value_name = "string")]
    pub from: Option<String>,
    /// File with the private key of an encrypted backup; may be repeated
    #[arg(long, value_name = "string")]
    pub private_key: Vec<PathBuf>,
    /// ID of the backup history to read, as shown by 'utl backup list' (default: the only
    /// open history, or the one of its past that has the requested revision or time)
    #[arg(long, value_name = "string")]
    pub history: Option<String>,
    /// Directory for a temporary copy of the backup's database (default: $TMPDIR or /var/tmp)
    #[arg(long, value_name = "string")]
    pub temp_dir: Option<PathBuf>,
}

impl BackupFlags {
    /// Returns the parsed flags, or `None` without `--from`.
    pub fn backup(&self) -> Result<Option<BackupArgs>, Failure> {
        let BackupFlags { from, private_key, history, temp_dir } = self.clone();
        let Some(from) = from else {
            return match private_key.is_empty() && history.is_none() && temp_dir.is_none() {
                true => Ok(None),
                false => {
                    Err(Failure::arguments("--private-key, --history and --temp-dir need --from"))
                }
            };
        };
        let wrong = |flag: &str, what: String| Failure::arguments(format!("--{flag}: {what}"));
        let from = from.parse().map_err(|what| wrong("from", what))?;
        let history =
            history.map(|id| id.parse()).transpose().map_err(|what| wrong("history", what))?;
        Ok(Some(BackupArgs { from: Some(from), private_key, history, temp_dir }))
    }
}

/// A progress bar, which is drawn only on a terminal.
struct Bar(ProgressBar);

impl Progress for Bar {
    fn step(&self, name: &'static str, bytes: u64) {
        self.0.reset();
        self.0.set_length(bytes);
        self.0.set_prefix(name);
    }

    fn add(&self, bytes: u64) {
        self.0.inc(bytes);
    }

    fn warn(&self, warning: String) {
        self.0.suspend(|| tell(format_args!("warning: {warning}")));
    }
}

fn replay(
    args: &BackupArgs,
    moment: MomentArgs,
    span: &Span,
    job: &Job<'_>,
) -> Result<Replayed, BackupError> {
    let (backup, moment) = (args.open(job)?, moment.moment());
    let past = backup.past(backup.find(args.history.as_ref(), moment, job)?, moment, job)?;
    let (mut pairs, mut bytes) = (Vec::new(), 0);
    for pair in past.range(&span.from, &span.range_end()) {
        job.check()?;
        let pair = pair?;
        bytes += size_of::<KeyValue>() + pair.key.len() + pair.value.len();
        if bytes > BYTES_MAX {
            let error = quorate_inspect::Error::TooLarge { max_bytes: BYTES_MAX as u64 };
            return Err(BackupError::Refused(error.to_string()));
        }
        // Slices could keep larger buffers of the replay in memory.
        let [key, value] = [&pair.key, &pair.value].map(|bytes| Bytes::copy_from_slice(bytes));
        pairs.push(KeyValue { key, value, ..pair });
    }
    Ok(Replayed { pairs, name: format!("the backup of {}", Shown(past.point())) })
}

/// Cancels the replay on drop.
struct Cancel(Arc<AtomicBool>);

impl Drop for Cancel {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Replays the backup on a blocking thread. If `stop` completes first, cancels the replay and waits
/// until its temporary files are removed. Dropping the future also cancels the replay, but does not
/// wait.
///
/// # Errors
/// If the backup cannot be read, or if `stop` completes first, in which case its output is the
/// error.
pub async fn read(
    backup: BackupArgs,
    moment: MomentArgs,
    keys: &Keys,
    stop: impl Future<Output = Failure>,
) -> Result<Replayed, Failure> {
    let (span, is_cancelled) = (keys.span()?, Arc::new(AtomicBool::new(false)));
    let cancel = Cancel(is_cancelled.clone());
    let mut replaying = tokio::task::spawn_blocking(move || {
        let style = ProgressStyle::with_template("{prefix:<12} {wide_bar} {bytes}/{total_bytes}");
        let bar = Bar(ProgressBar::new(0).with_style(style.expect("the template is a constant")));
        let interrupted = || is_cancelled.load(Ordering::Relaxed);
        let job = Job { progress: &bar, interrupted: &interrupted, lock_timeout: Duration::ZERO };
        let replayed = replay(&backup, moment, &span, &job).map_err(|error| error.to_string());
        bar.0.finish_and_clear();
        replayed
    });
    tokio::select! {
        biased;
        failure = stop => {
            drop(cancel);
            let _unwanted = replaying.await;
            Err(failure)
        }
        done = &mut replaying => {
            let replayed = done.unwrap_or_else(|error| Err(error.to_string()));
            replayed.map_err(|why| Failure::new(Exit::Error, why))
        }
    }
}
