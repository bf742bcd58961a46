//! The flags that name a backup, and a moment in it.

use std::ffi::OsStr;
use std::path::PathBuf;

use clap::Args;
use clap::builder::TypedValueParser;
use clap::error::ErrorKind;
use quorate_core::backup::UnixMs;
use quorate_core::backup::choice::Moment;
use quorate_core::backup::layout::HistoryId;
use quorate_storage::offline::job::Job;

use super::Backup;
use crate::error::BackupError;
use crate::keys::PrivateKey;
use crate::store::Location;
use crate::time;

/// The value of "now", which selects the newest state: everything in the store was written in the
/// past, whatever its timestamps are.
const NOW: UnixMs = UnixMs::MAX;

#[derive(Args, Clone, Debug)]
pub struct BackupArgs {
    /// Backup location, as given to the members' --backup-to: file:///DIR, s3://BUCKET/PREFIX or
    /// az://CONTAINER/PREFIX
    #[arg(long, value_name = "URL", env = "QUORATE_BACKUP_TO", hide_env_values = true, value_parser = UrlParser, required = true)]
    pub from: Option<Location>,
    /// File with the private key of an encrypted backup; may be repeated
    #[arg(long, value_name = "FILE")]
    pub private_key: Vec<PathBuf>,
    /// ID of the backup history to read, as shown by 'backup list' (default: the only open
    /// history, or the one of its past that has the requested revision or time)
    #[arg(long, value_name = "ID")]
    pub history: Option<HistoryId>,
    /// Directory for a temporary copy of the backup's database (default: $TMPDIR or /var/tmp)
    #[arg(long, value_name = "DIR")]
    pub temp_dir: Option<PathBuf>,
}

/// Parses `--from`. Unlike clap's own parser, it does not echo an invalid URL, which may contain a
/// secret.
#[derive(Clone)]
struct UrlParser;

impl TypedValueParser for UrlParser {
    type Value = Location;

    fn parse_ref(
        &self,
        _: &clap::Command,
        _: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<Location, clap::Error> {
        let refused = |what| clap::Error::raw(ErrorKind::InvalidValue, format!("--from: {what}\n"));
        value.to_string_lossy().parse().map_err(refused)
    }
}

impl BackupArgs {
    /// # Panics
    /// If a command has made `--from` optional, and has not filled it in.
    pub fn location(&self) -> &Location {
        self.from.as_ref().expect("the flag is required")
    }

    /// Reads the keys, and lists the backup.
    ///
    /// # Errors
    /// `Refused` for a bad key, bad credentials or a store without a backup; store errors.
    pub fn open(&self, job: &Job<'_>) -> Result<Backup, BackupError> {
        let refused = |flag: &str, what| BackupError::Refused(format!("--{flag}: {what}"));
        let mut keys = Vec::new();
        for path in &self.private_key {
            keys.extend(PrivateKey::read(path).map_err(|what| refused("private-key", what))?);
        }
        let store = self.location().open(None).map_err(|what| refused("from", what))?;
        // /var/tmp is preferred, because /tmp is often in memory.
        let on_disk = Some(PathBuf::from("/var/tmp")).filter(|dir| dir.is_dir());
        let temp_dir = self.temp_dir.clone().or_else(|| match std::env::var_os("TMPDIR") {
            Some(_) => None,
            None => on_disk,
        });
        let temp_dir = temp_dir.unwrap_or_else(std::env::temp_dir);
        Backup::open(store, self.location().to_string(), keys, temp_dir, job)
    }
}

/// At most one of them is given. Without any, the moment is the newest.
#[derive(Args, Clone, Copy, Default, Debug)]
#[group(multiple = false)]
pub struct MomentArgs {
    /// Use the state at this revision
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
    pub revision: Option<i64>,
    /// Use the state at this time, such as "2026-12-24 18:00", "yesterday 6:00 PM",
    /// 2026-12-24T17:00:00Z, @1798131600 or "10m ago"
    #[arg(long, value_name = "TIME", value_parser = MomentArgs::past_time_or_now)]
    pub at: Option<UnixMs>,
    /// Use the state after the raft log entry with this index; requires --history
    #[arg(long, value_name = "N", requires = "history")]
    pub index: Option<u64>,
}

impl MomentArgs {
    /// Parses a time, which must be in the past.
    pub fn past_time(text: &str) -> Result<UnixMs, String> {
        time::parse_past(text)
    }

    /// The same, but `now` selects the newest state.
    pub fn past_time_or_now(text: &str) -> Result<UnixMs, String> {
        if text.trim().eq_ignore_ascii_case("now") { Ok(NOW) } else { Self::past_time(text) }
    }

    pub fn moment(self) -> Moment {
        let named = self
            .revision
            .map(Moment::Revision)
            .or(self.at.filter(|at| *at != NOW).map(Moment::Time));
        named.or(self.index.map(Moment::Index)).unwrap_or(Moment::Newest)
    }
}
