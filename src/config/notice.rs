//! Log messages about a valid configuration, which are held back until logging is set up.

use std::fmt;
use std::path::PathBuf;

use super::flags;
use super::origin::Place;

/// A line for the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Notice {
    /// A configuration file was used, so etcd's flags and variables were ignored.
    FileUsed {
        path: PathBuf,
    },
    /// `ETCD_VERSION` is set, but has no effect.
    VersionVariable {
        value: String,
    },
    VariableUsed {
        name: String,
        value: String,
    },
    /// A recognised variable is set, but empty.
    VariableEmpty {
        name: String,
    },
    VariableUnknown {
        name: String,
    },
    KeyUnknown {
        place: Place,
        /// The key that it resembles.
        meant: Option<&'static str>,
    },
    /// One of etcd's keys has an effect that is hardly meant.
    KeyDoubtful {
        place: Place,
        what: String,
    },
    Deprecated {
        flag: &'static str,
        text: String,
    },
    RaftTimeoutRaised {
        flag: &'static str,
    },
    WatchIntervalRaised,
    DefaultName {
        name: String,
    },
    DefaultDataDir {
        data_dir: PathBuf,
    },
    OnePort,
    BcryptCost {
        given: u64,
        used: u32,
    },
    TokenOptionsUnknown {
        names: String,
    },
    MetricsUnknown {
        given: String,
    },
    LargeRequests {
        bytes: u64,
        recommended: u64,
    },
    LargeQuota {
        bytes: u64,
        recommended: u64,
    },
    DefaultHost {
        host: String,
    },
    NoDefaultHost {
        error: String,
    },
}

impl Notice {
    /// Whether the line is logged as a warning.
    pub fn is_warning(&self) -> bool {
        !matches!(
            self,
            Notice::FileUsed { .. }
                | Notice::VariableUsed { .. }
                | Notice::VariableEmpty { .. }
                | Notice::RaftTimeoutRaised { .. }
                | Notice::DefaultHost { .. }
                | Notice::NoDefaultHost { .. }
        )
    }

    /// The flag whose value the line is about.
    pub fn flag(&self) -> Option<&'static str> {
        Some(match self {
            Notice::Deprecated { flag, .. } | Notice::RaftTimeoutRaised { flag } => flag,
            Notice::WatchIntervalRaised => "watch-progress-notify-interval",
            Notice::DefaultName { .. } => "name",
            Notice::DefaultDataDir { .. } => "data-dir",
            Notice::BcryptCost { .. } => "bcrypt-cost",
            Notice::TokenOptionsUnknown { .. } => "auth-token",
            Notice::MetricsUnknown { .. } => "metrics",
            Notice::LargeRequests { .. } => "max-request-bytes",
            Notice::LargeQuota { .. } => "quota-backend-bytes",
            _ => return None,
        })
    }

    /// Writes the line to the log.
    pub fn log(&self) {
        use tracing::{info, warn};
        match self {
            Notice::FileUsed { path } => info!(path = %path.display(), "{self}"),
            Notice::VersionVariable { value } => warn!(key = "ETCD_VERSION", value, "{self}"),
            Notice::VariableUsed { name, value } => {
                info!("variable-name" = name, "variable-value" = value, "{self}");
            }
            Notice::VariableEmpty { name } => info!("environment-variable" = name, "{self}"),
            Notice::VariableUnknown { name } => warn!("environment-variable" = name, "{self}"),
            Notice::KeyUnknown { place, .. } | Notice::KeyDoubtful { place, .. } => {
                warn!(path = %place.path.display(), line = place.line, key = place.key, "{self}");
            }
            Notice::Deprecated { .. } | Notice::OnePort => warn!("{self}"),
            Notice::RaftTimeoutRaised { .. } => info!("{self}"),
            Notice::WatchIntervalRaised => warn!("{self}"),
            Notice::DefaultName { name } => warn!(name, "{self}"),
            Notice::DefaultDataDir { data_dir } => {
                warn!("data-dir" = %data_dir.display(), "{self}");
            }
            Notice::BcryptCost { given, used } => {
                warn!("given-cost" = given, "used-cost" = used, "{self}");
            }
            Notice::TokenOptionsUnknown { names } => warn!(keys = names, "{self}"),
            Notice::MetricsUnknown { given } => warn!(metrics = given, "{self}"),
            Notice::LargeRequests { bytes, recommended } => {
                warn!(
                    "max-request-bytes" = bytes,
                    "recommended-request-bytes" = recommended,
                    "{self}"
                );
            }
            Notice::LargeQuota { bytes, recommended } => {
                warn!("quota-backend-bytes" = bytes, "recommended-bytes" = recommended, "{self}");
            }
            Notice::DefaultHost { host } => info!(host, "{self}"),
            Notice::NoDefaultHost { error } => info!(error, "{self}"),
        }
    }
}

/// Returns a message suffix that names the replacement for the old `flag`, or an empty string.
pub(super) fn now(flag: &str) -> String {
    flags::successor(flag).map_or_else(String::new, |flag| format!("; it is {flag} now"))
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Notice::FileUsed { .. } => {
                "loaded server configuration, other configuration command line flags and \
                 environment variables will be ignored if provided, except Quorate's own"
            }
            Notice::VersionVariable { .. } => "cannot set special environment variable",
            Notice::VariableUsed { .. } => "recognized and used environment variable",
            Notice::VariableEmpty { .. } => "environment variable is empty and counts as not set",
            Notice::VariableUnknown { name } => {
                let flag = name.strip_prefix(flags::ETCD_PREFIX).unwrap_or_default();
                let now = now(&flag.to_ascii_lowercase().replace('_', "-"));
                return write!(f, "unrecognized environment variable{now}");
            }
            Notice::KeyUnknown { place, meant } => {
                let right =
                    meant.map_or_else(|| now(&place.key), |it| format!("; the key is {it}"));
                return write!(f, "unknown key in the configuration file is without effect{right}");
            }
            Notice::KeyDoubtful { what, .. } => {
                return write!(f, "doubtful key in the configuration file: {what}");
            }
            Notice::Deprecated { text, .. } => text,
            Notice::RaftTimeoutRaised { flag } => {
                return write!(f, "{flag} increased to minimum value: 5s");
            }
            Notice::WatchIntervalRaised => {
                "watch-progress-notify-interval increased to minimum value: 100ms"
            }
            Notice::DefaultName { .. } => {
                "--name is not set; members that share the name \"default\" can be mistaken for \
                 each other"
            }
            Notice::DefaultDataDir { .. } => "'data-dir' was empty; using default",
            Notice::OnePort => {
                "HTTP and gRPC share a port; --listen-client-http-urls would part them"
            }
            Notice::BcryptCost { .. } => "--bcrypt-cost is outside 4 to 31; using the default",
            Notice::TokenOptionsUnknown { .. } => {
                "unknown options of --auth-token are without effect"
            }
            Notice::MetricsUnknown { .. } => {
                "--metrics is neither basic nor extensive; using basic"
            }
            Notice::LargeRequests { .. } => "--max-request-bytes exceeds what is recommended",
            Notice::LargeQuota { .. } => "--quota-backend-bytes exceeds what is recommended",
            Notice::DefaultHost { .. } => "detected default host for advertise",
            Notice::NoDefaultHost { .. } => "failed to detect default host",
        })
    }
}
