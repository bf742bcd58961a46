//! Configuration errors, with their messages and exit codes.

use std::path::PathBuf;

use super::duration::GoDuration;
use super::notice;
use super::origin::Place;
use super::yaml::YamlError;

/// An error in flags, environment variables or the configuration file. Where etcd has the same
/// check, the message is etcd's.
#[derive(thiserror::Error, Debug)]
pub enum ConfigError {
    // Command-line syntax.
    #[error("flag provided but not defined: -{0}{now}", now = notice::now(.0))]
    UnknownFlag(String),
    #[error("flag needs an argument: -{0}")]
    NoValue(&'static str),
    #[error("bad flag syntax: {0}")]
    Syntax(String),
    #[error("invalid value {value:?} for flag -{flag}: {what}")]
    FlagValue { flag: &'static str, value: String, what: String },
    #[error("invalid boolean value {value:?} for -{flag}: {what}")]
    FlagBool { flag: &'static str, value: String, what: String },
    #[error("{0:?} is not a valid flag")]
    Positional(String),

    // The environment.
    #[error(
        "conflicting environment variable is shadowed by corresponding command-line flag (either \
         unset environment variable or disable flag): {0}"
    )]
    Shadowed(String),
    #[error("invalid value {value:?} for {variable}: {what}")]
    VariableValue { variable: String, value: String, what: String },

    // The file.
    #[error("cannot read configuration file {}: {source}", path.display())]
    ReadFile { path: PathBuf, source: std::io::Error },
    #[error("configuration file {} is not YAML: {source}", path.display())]
    Yaml { path: PathBuf, source: Box<YamlError> },
    #[error("configuration file {}: want keys and values, found {found}", path.display())]
    NoMap { path: PathBuf, found: String },
    #[error("{place}: {what}")]
    Key { place: Place, what: String },
    /// Another error, whose setting is in the file.
    #[error("{place}: {}", source.without_flag())]
    At { place: Place, source: Box<ConfigError> },
    #[error("unexpected error setting up {key}: {what}")]
    FileUrls { key: String, what: String },

    // Validation, in the order of the checks.
    #[error("--{flag} must not be negative (set to {value})")]
    Negative { flag: String, value: GoDuration },
    #[error("invalid value {0:?} for discovery-fallback: want exit or proxy")]
    Fallback(String),
    #[error("unknown proxy mode {0:?} (must be one of: off, readonly, on)")]
    ProxyMode(String),
    #[error("unknown logger option {0:?}")]
    Logger(String),
    #[error("multi logoutput for \"default\" is not supported yet")]
    DefaultOutputNotAlone,
    #[error(
        "running with systemd/journal but other '--log-outputs' values ({0}) are configured with \
         'default'; override 'default' value with something else"
    )]
    JournalNotAlone(String),
    #[error("--log-outputs must not contain an empty path")]
    EmptyOutput,
    #[error("--log-outputs requires a single file path when --log-rotate-config-json is defined")]
    RotationOutput,
    #[error(
        "improperly formatted log rotation config: {0}; --log-rotation-config-json takes JSON like \
         {{\"maxsize\": 100}}, not the path of a file"
    )]
    RotationSyntax(serde_json::Error),
    #[error("invalid log rotation config: {0}")]
    RotationValue(serde_json::Error),
    #[error("fail to unmarshal log rotation config: {0}")]
    RotationEnd(serde_json::Error),
    #[error("unknown log format: {0}, supported values json, console")]
    LogFormat(String),
    #[error("unrecognized level: {0:?}")]
    LogLevel(String),
    #[error("expected IP in URL for binding ({url})")]
    BindName { flag: &'static str, url: String },
    #[error(
        "--initial-advertise-peer-urls {urls:?} must be \"host:port\" (unexpected empty host ({url}))"
    )]
    AdvertisePeerHost { urls: String, url: String },
    #[error(
        "--advertise-client-urls {urls:?} must be in the format \"host:port\", \
         \"unix:/path/to/socket\" or \"unixs:/path/to/socket\" (unexpected empty host ({url}))"
    )]
    AdvertiseClientHost { urls: String, url: String },
    #[error("unexpected clusterState {0:?}")]
    ClusterState(String),
    #[error(
        "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
         \"discovery-endpoints\" or \"discovery-srv\""
    )]
    ManyBootstraps,
    #[error(
        "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
         \"discovery\" or \"discovery-srv\""
    )]
    ManyBootstrapsV2,
    #[error("--discovery-service {0:?} is no URL: want http://host:port or https://host:port")]
    DiscoveryService(String),
    #[error("--discovery-service keeps its tokens in the v2 API, and needs --enable-v2")]
    DiscoveryServiceWithoutV2,
    #[error("--transport-threads {0} is too large: want at most {max}, or 0 to let the member choose", max = super::TRANSPORT_THREADS_MAX)]
    TransportThreads(u64),
    #[error("both --discovery-token and --discovery-endpoints must be set")]
    DiscoveryPair,
    #[error("--discovery-endpoints must not contain empty endpoints")]
    DiscoveryEmpty,
    #[error("--{0} must be >0 (set to 0ms)")]
    ZeroTick(&'static str),
    #[error(
        "--election-timeout[{election_ms}ms] should be at least as 5 times as \
         --heartbeat-interval[{heartbeat_ms}ms]"
    )]
    ElectionTooShort { election_ms: u64, heartbeat_ms: u64 },
    #[error("--election-timeout[{election_ms}ms] is too long, and should be set less than 50000ms")]
    ElectionTooLong { election_ms: u64 },
    #[error("--advertise-client-urls is required when --listen-client-urls is set explicitly")]
    NoAdvertise,
    #[error("undefined auto-compaction-mode")]
    NoCompactionMode,
    #[error("unknown auto-compaction-mode {0:?}")]
    CompactionMode(String),
    #[error(
        "distributed tracing configurition is not valid: (tracing sampling rate must be positive)"
    )]
    SamplingNegative,
    #[error(
        "distributed tracing configurition is not valid: (tracing sampling rate must be less than \
         1000000)"
    )]
    SamplingTooHigh,
    #[error(
        "enabling feature gate LeaseCheckpointPersist requires enabling feature gate \
         LeaseCheckpoint"
    )]
    PersistWithoutCheckpoint,
    #[error("--compact-hash-check-time must be >0 (set to {0})")]
    CompactHashTime(GoDuration),
    #[error("unexpected TLS version {version:?} (must be one of: TLS1.2, TLS1.3)")]
    TlsVersion { flag: &'static str, version: String },
    #[error("min version ({min}) is greater than max version ({max})")]
    TlsOrder { min: String, max: String },
    #[error("cipher suites cannot be configured when only TLS1.3 is enabled")]
    CiphersWithTls13,

    // Errors that etcd detects only later during startup.
    #[error("error setting up initial cluster: {0}")]
    InitialCluster(super::url::UrlError),
    #[error(
        "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url {0}"
    )]
    SharedClientUrl(String),
    #[error("error parsing CompactionRetention: {0}")]
    Retention(String),
    #[error("auth: invalid auth options: --auth-token: {0}")]
    AuthToken(String),
    #[error("--{flag} must name at least one URL")]
    NoUrls { flag: &'static str },
    #[error("unknown engine {name:?} (supported are {})", engine_built_in::names())]
    Engine { name: String },
    #[error("quorate: engine-options: {0}")]
    EngineOption(#[from] engine_api::OptionError),

    // The first start of a member.
    #[error(
        "couldn't find local name {:?} in the initial cluster configuration, which has {}",
        .0.name, quoted(&.0.entered)
    )]
    NoLocalName(Unlisted),
    #[error("initial cluster unset and no discovery endpoints found")]
    NoInitialCluster,
    #[error("initial cluster {0} has duplicate url")]
    DuplicateUrl(String),
    #[error("discovery URL should not be set when joining existing initial cluster")]
    DiscoveryWhenJoining,
    #[error(
        "--initial-cluster has {name}={url} but missing from \
         --initial-advertise-peer-urls={advertised}"
    )]
    NotAdvertised { name: String, url: String, advertised: String },
    #[error("--initial-advertise-peer-urls has {url} but missing from --initial-cluster={cluster}")]
    NotInCluster { url: String, cluster: String },
    #[error("failed to resolve {url} to match --initial-cluster={cluster} ({source})")]
    Resolve { url: String, cluster: String, source: std::io::Error },
}

/// A member name that is missing from the initial cluster.
#[derive(Debug)]
pub struct Unlisted {
    pub name: String,
    /// The names in the initial cluster.
    pub entered: Vec<String>,
}

/// Quotes each name, so that a space or a quote within it is visible.
fn quoted(names: &[String]) -> String {
    match names {
        [] => "no members".to_owned(),
        names => names.iter().map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", "),
    }
}

/// The ways in which a configuration error is reported.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Telling {
    /// The text and the short usage on stderr; exit code 2.
    Usage,
    /// The text alone on stderr; exit code 1.
    Plain,
    /// A fatal log line; exit code 1.
    Fatal,
    /// The log line `failed to verify flags`; exit code 1.
    Verify,
    /// A panic line; exit code 2.
    Panic,
}

impl ConfigError {
    /// The flags whose values may have caused the error, the likeliest first.
    pub fn flags(&self) -> Vec<&str> {
        use ConfigError::*;
        let one = match self {
            FlagValue { flag, .. } | BindName { flag, .. } | TlsVersion { flag, .. } => *flag,
            ZeroTick(flag) | NoUrls { flag } => *flag,
            Negative { flag, .. } => flag.as_str(),
            Fallback(_) => "discovery-fallback",
            ProxyMode(_) => "proxy",
            Logger(_) => "logger",
            DefaultOutputNotAlone | JournalNotAlone(_) | EmptyOutput => "log-outputs",
            RotationOutput => "enable-log-rotation",
            RotationSyntax(_) | RotationValue(_) | RotationEnd(_) => "log-rotation-config-json",
            LogFormat(_) => "log-format",
            LogLevel(_) => "log-level",
            AdvertisePeerHost { .. } => "initial-advertise-peer-urls",
            AdvertiseClientHost { .. } | NoAdvertise => "advertise-client-urls",
            ClusterState(_) | DiscoveryWhenJoining => "initial-cluster-state",
            DiscoveryService(_) | DiscoveryServiceWithoutV2 => "discovery-service",
            TransportThreads(_) => "transport-threads",
            NoCompactionMode | CompactionMode(_) => "auto-compaction-mode",
            SamplingNegative | SamplingTooHigh => "distributed-tracing-sampling-rate",
            PersistWithoutCheckpoint => "feature-gates",
            CompactHashTime(_) => "compact-hash-check-time",
            TlsOrder { .. } => "tls-max-version",
            CiphersWithTls13 => "cipher-suites",
            SharedClientUrl(_) => "listen-client-http-urls",
            Retention(_) => "auto-compaction-retention",
            AuthToken(_) => "auth-token",
            Engine { .. } => "engine",
            EngineOption(_) => "engine-options",
            InitialCluster(_) | NoInitialCluster | DuplicateUrl(_) | NoLocalName(_) => {
                "initial-cluster"
            }
            ManyBootstraps | ManyBootstrapsV2 => {
                return vec!["initial-cluster", "discovery-srv", "discovery-endpoints"];
            }
            DiscoveryPair | DiscoveryEmpty => {
                return vec!["discovery-endpoints", "discovery-token"];
            }
            ElectionTooShort { .. } | ElectionTooLong { .. } => {
                return vec!["election-timeout", "heartbeat-interval"];
            }
            NotAdvertised { .. } | NotInCluster { .. } | Resolve { .. } => {
                return vec!["initial-advertise-peer-urls", "initial-cluster"];
            }
            UnknownFlag(_)
            | NoValue(_)
            | Syntax(_)
            | FlagBool { .. }
            | Positional(_)
            | Shadowed(_)
            | VariableValue { .. }
            | ReadFile { .. }
            | Yaml { .. }
            | NoMap { .. }
            | Key { .. }
            | At { .. }
            | FileUrls { .. } => return Vec::new(),
        };
        vec![one]
    }

    /// Splits the message into the place in the file, if it has one, and the rest.
    pub fn into_parts(self) -> (Option<Place>, String) {
        match self {
            ConfigError::Key { place, what } => (Some(place), what),
            ConfigError::At { place, source } => (Some(place), source.without_flag()),
            other => (None, other.to_string()),
        }
    }

    /// The message after a key, which must not blame a flag.
    fn without_flag(&self) -> String {
        match self {
            ConfigError::FlagValue { value, what, .. } => {
                format!("invalid value {value:?}: {what}")
            }
            other => other.to_string(),
        }
    }

    /// How the process reports the error.
    pub fn telling(&self) -> Telling {
        match self {
            ConfigError::UnknownFlag(_)
            | ConfigError::NoValue(_)
            | ConfigError::Syntax(_)
            | ConfigError::FlagValue { .. }
            | ConfigError::FlagBool { .. } => Telling::Usage,
            ConfigError::FileUrls { .. } => Telling::Plain,
            ConfigError::At { source, .. } if source.telling() != Telling::Usage => {
                source.telling()
            }
            ConfigError::Shadowed(_) => Telling::Fatal,
            ConfigError::LogLevel(_) => Telling::Panic,
            _ => Telling::Verify,
        }
    }

    /// Returns the exit code of the process for this error.
    pub fn exit_code(&self) -> u8 {
        match self.telling() {
            Telling::Usage | Telling::Panic => 2,
            Telling::Plain | Telling::Fatal | Telling::Verify => 1,
        }
    }
}
