//! The errors that prevent a member from starting.

use std::path::PathBuf;

use quorate_config::{ConfigError, Loaded};
use quorate_core::cluster::membership::REPLACE_MEMBER;
use quorate_core::repair::{DamageKind, Finding};
use quorate_server::api::listener::BindError;
use quorate_server::assembly::DirectoryError;
use quorate_server::bootstrap::BootstrapError;
use quorate_server::runtime::damage::EngineFailure;
use quorate_server::tls::TlsError;
use quorate_storage::FileError;
use quorate_storage::disk::DirectoryMoved;
use quorate_storage::lock::LockError;
use quorate_storage::snap_dir::SnapError;
use quorate_storage::wal::{SYNC_MARK, WalError};
use quorate_telemetry::logging::with_causes;

/// The step that failed, and its reason.
#[derive(thiserror::Error, Debug)]
pub(crate) enum StartError {
    #[error("{0}")]
    Refused(String),
    /// The data is damaged, and no repair is possible.
    #[error("{0}")]
    Unrepaired(String),
    #[error("the member has been permanently removed from the cluster")]
    Removed,
    /// Discovery found a cluster that is already full, so this process should become a proxy for
    /// the members with these peer URLs.
    #[error("the discovered cluster is full")]
    BecomeProxy(Vec<String>),
    #[error(transparent)]
    Damaged(Finding),
    #[error("listener failed: {0}")]
    Listener(std::io::Error),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Moved(#[from] DirectoryMoved),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(transparent)]
    Wal(#[from] WalError),
    #[error(transparent)]
    Snapshots(#[from] SnapError),
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error("storage engine: {0}")]
    Engine(#[from] engine_api::EngineError),
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("cannot access data directory: {}: {source}", path.display())]
    Dir {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
}

/// The flags that a message names.
pub(super) fn flags_in(message: &str) -> Vec<&str> {
    let words = message.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
    words.filter_map(|word| word.strip_prefix("--")).collect()
}

impl StartError {
    /// Like [`Self::with_remedy`], but begins with the key in the file that is to blame, if any.
    pub(super) fn located(&self, loaded: Option<&Loaded>) -> String {
        let text = self.with_remedy();
        let flags = match self {
            Self::Config(error) => error.flags(),
            Self::Tls(_) => flags_in(&text),
            Self::Refused(_) if text.starts_with("invalid --") => flags_in(&text),
            _ => Vec::new(),
        };
        let place = loaded.and_then(|loaded| loaded.place(&flags));
        place.map_or(text.clone(), |place| format!("{place}: {text}"))
    }

    /// Returns the damage that caused this error, if a repair can fix it.
    pub(super) fn finding(&self) -> Option<Finding> {
        match self {
            Self::Damaged(finding) => Some(finding.clone()),
            Self::Bootstrap(error) => error.finding(),
            Self::Wal(error) => error.finding(),
            Self::Directory(error) => error.finding(),
            Self::Engine(error) if error.is_damage() => {
                Some(Finding::new(DamageKind::Engine, self))
            }
            _ => None,
        }
    }

    /// Formats the error with its causes, and adds recovery advice if files may be damaged.
    pub(super) fn with_remedy(&self) -> String {
        let text = with_causes(self);
        let remedy = || format!("{text}. If this member's data is damaged: {REPLACE_MEMBER}");
        match self {
            Self::Wal(WalError::Truncated { path, .. }) => format!(
                "{}. If all members were restored over their old files, or if the only member is to go on without the lost \
                 writes, delete {}",
                remedy(),
                path.with_file_name(SYNC_MARK).display()
            ),
            Self::Dir { path, source } if source.kind() == std::io::ErrorKind::PermissionDenied => {
                let path = std::path::absolute(path).unwrap_or_else(|_| path.clone());
                let user = nix::unistd::geteuid();
                format!("{text}. Let the user {user} write {}, or its parent", path.display())
            }
            Self::Wal(error) if error.is_damage() => remedy(),
            Self::Directory(error) if error.needs_remedy() => remedy(),
            _ => text,
        }
    }
}
