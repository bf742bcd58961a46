//! The settings of a member: etcd's flags, `ETCD_*` variables and configuration file, and a few settings of Quorate
//! under the same rules.
//!
//! [`flags`] is the table of all flags. Parsing, `--help`, the variables' names and the file's keys come from it. A
//! setting takes this way:
//!
//! 1. Text is parsed into [`Config`], by [`load()`] from the command line and the environment, or by [`mod@file`] from
//!    YAML.
//! 2. [`validate`] checks the rules between fields, and derives values that depend on several fields.
//!
//! A `Config` from [`load()`] has passed both steps. Zeros that stand for a default are replaced, so users of a `Config`
//! take every field as it is. Only the engine and its options may still depend on the data directory, which is not read
//! here.

#![forbid(unsafe_code)]

pub mod backup;
mod defaults;
pub mod error;
mod extra;
pub mod file;
pub mod flags;
pub mod gates;
pub mod help;
mod hold;
#[doc(hidden)]
pub mod limits;
pub mod load;
pub mod notice;
pub mod number;
mod renamed;
pub mod slot;
pub mod support;
pub mod types;
pub mod url;
pub mod validate;
pub mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use engine_built_in::BuiltIn;
use quorate_core::admission::MemoryPlan;
use quorate_core::quota::Quota;

pub use error::{ConfigError, Telling};
pub use extra::Extra;
pub use gates::{FeatureGates, Gate};
pub use load::{Asked, Surroundings, load};
pub use notice::Notice;
pub use quorate_flags::duration;
pub use types::{
    AuthToken, ClusterState, CompactionMode, JwtOptions, LogFormat, LogLevel, LogOutput,
    MetricsDetail, Origins, ProxyMode, Retention, Rotation,
};
pub use url::{Scheme, Url};

/// All settings of a member. `Default` has the settings of a start without flags.
#[derive(Clone, PartialEq, Debug)]
pub struct Config {
    pub member: MemberSettings,
    pub raft: Raft,
    pub listen: Listen,
    pub limits: Limits,
    pub storage: Storage,
    pub cluster: Cluster,
    pub discovery: Discovery,
    pub proxy: Proxy,
    /// Certificates of the client listeners.
    pub client_tls: Tls,
    /// Certificates between members.
    pub peer_tls: Tls,
    pub tls: TlsPolicy,
    pub auth: Auth,
    pub compaction: Compaction,
    pub watch: Watch,
    pub checks: Checks,
    pub observe: Observe,
    pub log: Log,
    pub tracing: Tracing,
    pub gates: FeatureGates,
    /// The pause between two checkpoints of a lease (needs [`Gate::LeaseCheckpoint`]). As in etcd, no flag sets it, but
    /// tests shorten it. At least 1 ms.
    pub lease_checkpoint_interval: Duration,
    /// Texts whose form is judged by [`validate`], in etcd's order, and then held typed above.
    /// Only for the crates of Quorate: it may change in any release.
    #[doc(hidden)]
    pub given: Given,
}

impl Config {
    /// The settings without a field or a method of their own.
    pub fn extra(&self) -> &Extra {
        &self.given.extra
    }

    /// The same, to be changed.
    pub fn extra_mut(&mut self) -> &mut Extra {
        &mut self.given.extra
    }

    /// Whether the WAL is written with `O_DIRECT`, where the file system supports it. Never with `--unsafe-no-fsync`,
    /// because a direct write waits for the disk.
    pub fn wal_direct_io(&self) -> bool {
        self.extra().wal_direct_io && !self.storage.unsafe_no_fsync
    }

    /// Whether the client ports serve the web console. By default they do if no other machine can reach the member.
    pub fn console(&self) -> bool {
        self.extra().enable_console
            && (self.extra().console_beyond_loopback || self.is_on_loopback())
    }

    /// Whether all listen URLs are loopback addresses or unix sockets.
    pub(crate) fn is_on_loopback(&self) -> bool {
        let Listen { peer_urls, client_urls, client_http_urls, metrics_urls, .. } = &self.listen;
        [peer_urls, client_urls, client_http_urls, metrics_urls].into_iter().flatten().all(|url| {
            url.scheme().is_unix()
                || url.host_name() == "localhost"
                || url.ip().is_some_and(|ip| ip.to_canonical().is_loopback())
        })
    }

    /// Whether damaged or lost data is replaced by a copy from a peer.
    pub fn auto_repair(&self) -> bool {
        self.extra().auto_repair
    }

    /// The settings of the audit log; `None` without one.
    pub fn audit(&self) -> Option<&Audit> {
        Some(&self.extra().audit).filter(|audit| !audit.path.as_os_str().is_empty())
    }

    /// The shares of the memory budget.
    #[doc(hidden)]
    pub fn memory_plan(&self) -> MemoryPlan {
        match self.extra().memory_budget_bytes {
            0 => MemoryPlan::within(self.extra().memory_limit),
            bytes => MemoryPlan::new(bytes as usize),
        }
    }

    /// `--apply-ahead-bytes`, within the raft log's share of the memory budget.
    #[doc(hidden)]
    pub fn apply_ahead_bytes(&self) -> usize {
        self.extra().apply_ahead_bytes.min(self.memory_plan().raft_log as u64) as usize
    }

    /// The time between scrubs of this member's files; `None` for never.
    pub fn scrub_interval(&self) -> Option<Duration> {
        Some(self.extra().scrub_interval).filter(|interval| !interval.is_zero())
    }

    /// The time between comparisons of this member's state with its peers; `None` for never.
    pub fn compare_interval(&self) -> Option<Duration> {
        Some(self.extra().compare_interval).filter(|interval| !interval.is_zero())
    }

    /// The settings of continuous backup; `None` if it is off.
    #[doc(hidden)]
    pub fn backup(&self) -> Option<&backup::Backup> {
        Some(&self.extra().backup).filter(|backup| !backup.to.is_empty())
    }

    /// Whether this member, if it is a learner, asks for its promotion once it has caught up.
    pub fn auto_promote(&self) -> bool {
        self.extra().auto_promote
    }
}

/// The name of this member, and the place of its state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberSettings {
    /// The name, for people; `default` unless set.
    pub name: String,
    /// Everything this member keeps; `<name>.etcd` in the working directory unless set.
    pub data_dir: PathBuf,
    /// A directory for the WAL alone; `None`: below `data_dir`.
    pub wal_dir: Option<PathBuf>,
}

impl MemberSettings {
    /// Where the WAL segments are.
    pub fn wal_dir(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| self.data_dir.join("member").join("wal"))
    }

    /// Where raft snapshots and the engine's files are.
    pub fn snap_dir(&self) -> PathBuf {
        self.data_dir.join("member").join("snap")
    }
}

/// The name of [`MemberSettings`] in release 0.1.
pub type Member = MemberSettings;

/// Raft's clock, and the limits of its snapshots and its raft log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Raft {
    /// One raft tick and one heartbeat, in milliseconds; > 0.
    pub heartbeat_ms: u64,
    /// In milliseconds; at least 5 heartbeats, at most 50000.
    pub election_ms: u64,
    /// Skip most of the first election wait after a start.
    pub initial_election_tick_advance: bool,
    pub pre_vote: bool,
    /// Applied entries between raft snapshots on disk; > 0.
    pub snapshot_count: u64,
    /// Raft log entries kept in memory behind the applied index; > 0.
    pub snapshot_catchup_entries: u64,
    /// `.snap` files the purger leaves; 0: all.
    pub max_snapshots: u64,
    /// WAL segments the purger leaves; 0: all.
    pub max_wals: u64,
    /// Deadline of a read from a peer's connection; at least 5 s.
    pub read_timeout: Duration,
    /// Deadline of a write to a peer's connection; at least 5 s.
    pub write_timeout: Duration,
}

impl Raft {
    /// Ticks in an election timeout, as etcd rounds it.
    pub fn election_ticks(&self) -> u64 {
        self.election_ms / self.heartbeat_ms
    }

    /// How long a proposal may wait for its result: 5 s and two election timeouts.
    pub fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * Duration::from_millis(self.election_ms)
    }
}

/// The most threads that may be asked to serve clients.
pub const TRANSPORT_THREADS_MAX: u64 = 256;

/// The addresses of listeners, and the limits of a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listen {
    /// In the order of their text, without duplicates, as every URL list here.
    pub peer_urls: Vec<Url>,
    pub client_urls: Vec<Url>,
    /// If not empty, HTTP is served here and `client_urls` serve gRPC alone.
    pub client_http_urls: Vec<Url>,
    /// Listeners for metrics and health only.
    pub metrics_urls: Vec<Url>,
    /// SO_REUSEPORT on TCP listeners.
    pub reuse_port: bool,
    /// SO_REUSEADDR on TCP listeners.
    pub reuse_address: bool,
    /// HTTP/2 streams per connection.
    pub max_concurrent_streams: u32,
    /// A client that pings more often is sent away; 0: no limit.
    pub keepalive_min_time: Duration,
    /// Idle time after which a client is pinged; 0: never.
    pub keepalive_interval: Duration,
    /// How long the answer to a ping may take; 0: never closed for it.
    pub keepalive_timeout: Duration,
    /// After which a client's connection is asked to end; 0: never.
    pub connection_age: Duration,
    /// How long its calls may take after that; 0: as long as they do.
    pub connection_age_grace: Duration,
    /// JSON below `/v3/`.
    pub grpc_gateway: bool,
    /// The v2 API below `/v2/`.
    pub v2: bool,
    /// Browser origins allowed.
    pub cors: Origins,
    /// `Host` names accepted on plain HTTP; holding `*` means any.
    pub host_whitelist: BTreeSet<String>,
    /// The URL at which other clusters reach the discovery service of this member. Empty: no service.
    pub discovery_service: String,
    /// The threads that serve the connections of clients; 0: the member chooses. At most [`TRANSPORT_THREADS_MAX`].
    pub transport_threads: u64,
}

/// Bounds on a single request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Operations (and compares) in a transaction.
    pub max_txn_ops: u64,
    /// The largest raft request in bytes; a gRPC message may be 524288 larger.
    pub max_request_bytes: u64,
}

/// The engine and how it is written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Storage {
    /// The default if the configuration names no engine. The data directory may then hold another.
    pub engine: &'static BuiltIn,
    /// Options for the engine alone, by name. They are judged with the configuration if it names an engine, or else
    /// when the member starts.
    pub engine_options: BTreeMap<String, String>,
    /// Live bytes of the backend that raise the NOSPACE alarm; `None`: no limit.
    pub quota_bytes: Option<u64>,
    /// Physical bytes that raise this alarm.
    pub quota_physical: PhysicalQuota,
    /// A member lifts its own NOSPACE alarm when its space is back.
    pub auto_disarm_nospace: bool,
    /// The longest a batch waits for its commit; > 0.
    pub batch_interval: Duration,
    /// The most operations in a batch; > 0.
    pub batch_limit: u64,
    /// bbolt's free page list: `map` or `array`.
    pub freelist_type: String,
    /// Lock the engine's pages in memory.
    pub memory_mlock: bool,
    /// Reclaim space before serving if at least this many MiB are free in the file; 0: never.
    pub bootstrap_defrag_threshold_mib: u64,
    /// Never sync WAL or engine. A crash loses acknowledged writes.
    pub unsafe_no_fsync: bool,
}

/// The bound on the bytes that the engine's files take from the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PhysicalQuota {
    /// Follows from the bound on live bytes. Without that bound there is no limit, nor for an engine that cannot give
    /// space back, because it could not get below the limit again.
    Derived,
    Bytes(u64),
    Off,
}

impl Storage {
    /// Both bounds, for the engine that is configured.
    pub fn quota(&self) -> Quota {
        let gives_back = self.engine.about.reclaim != engine_api::Reclaim::Never;
        let physical = match self.quota_physical {
            PhysicalQuota::Bytes(bytes) => Some(bytes),
            PhysicalQuota::Off => None,
            PhysicalQuota::Derived => {
                self.quota_bytes.filter(|_| gives_back).map(Quota::physical_default)
            }
        };
        Quota { live: self.quota_bytes, physical }
    }
}

/// The cluster and this member's place in it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cluster {
    /// This member's peer URLs, for the other members.
    pub advertise_peer_urls: Vec<Url>,
    /// This member's client URLs, as published.
    pub advertise_client_urls: Vec<Url>,
    /// Members at the first start, by name; empty if discovery finds them.
    pub initial: BTreeMap<String, Vec<Url>>,
    pub state: ClusterState,
    /// Salt of member and cluster IDs.
    pub token: String,
    /// Refuse membership changes that endanger the quorum.
    pub strict_reconfig_check: bool,
    /// Learners at one time.
    pub max_learners: i64,
    /// Rewrite the membership to this member only. Unsafe.
    pub force_new: bool,
    /// How often the leader looks whether a downgrade is complete; 0: never.
    pub downgrade_check_time: Duration,
}

impl Cluster {
    /// The first advertised peer address that others could reach: no name, no loopback. With [`Gate::SetMemberLocalAddr`]
    /// members are dialled from it, so that on a machine with several addresses its certificate suits.
    pub fn local_address(&self) -> Option<IpAddr> {
        let addresses = self.advertise_peer_urls.iter().filter_map(Url::ip);
        addresses.into_iter().find(|address| !address.is_loopback() && !address.is_unspecified())
    }
}

/// Finding the first members through another etcd or through DNS.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Discovery {
    /// A token's directory in a v2 API.
    pub url: String,
    /// An HTTP proxy on the way there. Empty: no proxy.
    pub proxy: String,
    /// A machine that finds the cluster full at its first start becomes a proxy for it.
    pub becomes_proxy: bool,
    /// A token in a v3 API.
    pub token: String,
    pub endpoints: Vec<String>,
    pub dial_timeout: Duration,
    pub request_timeout: Duration,
    pub keepalive_time: Duration,
    pub keepalive_timeout: Duration,
    pub insecure_transport: bool,
    pub insecure_skip_tls_verify: bool,
    pub cert: PathBuf,
    pub key: PathBuf,
    pub cacert: PathBuf,
    pub user: String,
    pub password: String,
    /// Only in a file: bytes a request may have; 0: the client's own limit.
    pub max_request_bytes: i64,
    /// Only in a file: bytes an answer may have; 0: the client's own limit.
    pub max_recv_bytes: i64,
    /// Only in a file: a token instead of user and password.
    pub auth_token: String,
    /// The DNS domain whose SRV records name the peers.
    pub srv: String,
    /// A suffix to the SRV service's name.
    pub srv_name: String,
}

/// The process as a proxy: `--proxy`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Proxy {
    pub mode: ProxyMode,
    /// How long a member is left out after a failure.
    pub failure_wait_ms: u64,
    /// How often the members are looked up.
    pub refresh_interval_ms: u64,
    pub dial_timeout_ms: u64,
    /// For each write to a member; 0: any.
    pub write_timeout_ms: u64,
    /// For each read from a member; 0: any.
    pub read_timeout_ms: u64,
}

/// Certificates of one side; an empty path means not given.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Tls {
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
    pub client_cert_file: PathBuf,
    pub client_key_file: PathBuf,
    pub client_cert_auth: bool,
    pub crl_file: PathBuf,
    pub trusted_ca_file: PathBuf,
    pub allowed_cn: Vec<String>,
    pub allowed_hostname: Vec<String>,
    pub skip_client_san_verification: bool,
    pub auto: bool,
}

/// The settings of TLS for clients and for members.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TlsPolicy {
    /// `TLS1.2` or `TLS1.3`.
    pub min_version: String,
    /// As `min_version`; empty: the newest.
    pub max_version: String,
    /// Go's names of TLS 1.2 suites; empty: a safe choice.
    pub cipher_suites: Vec<String>,
    /// Years a generated certificate is valid.
    pub self_signed_validity_years: u64,
}

/// Users' tokens and password hashes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Auth {
    pub token: AuthToken,
    /// Seconds a simple token lives unused; > 0.
    pub token_ttl_s: u64,
    /// 4..=31.
    pub bcrypt_cost: u32,
}

/// Dropping old revisions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Compaction {
    /// The history that the leader keeps when it compacts by itself.
    pub auto: Retention,
    /// Revisions dropped in one batch; > 0.
    pub batch_limit: u64,
    /// Pause between batches; > 0.
    pub sleep_interval: Duration,
}

/// Watchers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Watch {
    /// The pause between progress notices to an idle watch that asked for them, plus up to a tenth of jitter. At least
    /// 100 ms.
    pub progress_notify_interval: Duration,
}

/// Comparing members' data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Checks {
    /// Period of the comparison of key-value hashes; 0: never.
    pub corrupt_check_time: Duration,
    /// Period of the comparison of compaction hashes (needs [`Gate::CompactHashCheck`]); > 0.
    pub compact_hash_check_time: Duration,
}

/// The information about requests in logs and metrics.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Observe {
    pub pprof: bool,
    pub metrics: MetricsDetail,
    /// An apply or local read slower than this is logged and counted.
    pub warning_apply_duration: Duration,
    /// A unary request slower than this is logged.
    pub warning_unary_request_duration: Duration,
}

/// Where log lines go and how they look.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Log {
    /// At least one output.
    pub outputs: Vec<LogOutput>,
    pub level: LogLevel,
    pub format: LogFormat,
    /// Rotation of the file among the outputs. Only a single file can be rotated.
    pub rotation: Option<Rotation>,
}

/// The log of who did what.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Audit {
    /// A file, a FIFO, or the word `stdout`.
    pub path: PathBuf,
    /// Whether reads that succeed get a line.
    pub reads: bool,
    /// Whether requests are refused while their lines cannot be written.
    pub strict: bool,
    /// Whether the member rotates the file, and deletes old ones, by `rotation`.
    pub rotate: bool,
    pub rotation: Rotation,
}

impl Default for Audit {
    fn default() -> Self {
        // Bounded, because the audit log may share a disk with the WAL.
        let rotation = Rotation { maxbackups: 10, ..Rotation::default() };
        Audit { path: PathBuf::new(), reads: false, strict: false, rotate: true, rotation }
    }
}

/// Spans for OpenTelemetry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tracing {
    pub enabled: bool,
    pub address: String,
    pub service_name: String,
    pub instance_id: String,
    /// Root spans taken per million.
    pub sampling_rate: i64,
}

/// Raw input that [`validate`] converts into the typed fields of [`Config`], because its meaning
/// depends on other settings, or because etcd reports its errors only after parsing.
#[derive(Clone, PartialEq, Eq, Debug)]
#[doc(hidden)]
pub struct Given {
    pub config_file: String,
    pub version: bool,
    pub data_dir: PathBuf,
    pub wal_dir: PathBuf,
    pub initial_cluster: String,
    pub initial_cluster_state: String,
    pub compaction_mode: String,
    pub compaction_retention: String,
    pub auth_token: String,
    pub bcrypt_cost: u64,
    pub quota_bytes: i64,
    pub quota_physical_bytes: i64,
    pub batch_limit: i64,
    pub compaction_batch_limit: i64,
    pub metrics: String,
    pub logger: String,
    pub log_outputs: Vec<String>,
    pub log_level: String,
    /// Empty: json, but lines for people at a terminal.
    pub log_format: String,
    pub log_rotation: bool,
    pub log_rotation_json: String,
    pub feature_gates: String,
    pub discovery_fallback: String,
    pub proxy: String,
    pub v2_deprecation: String,
    /// Empty: the engine whose data lies in the data directory, or the default.
    pub engine: String,
    /// Not raw input. It is here because a new field in [`Config`] would break struct literals in
    /// other programs. Use [`Config::extra`].
    extra: Extra,
}

/// Host and port that peers are served on unless set.
pub const DEFAULT_PEER_URL: &str = "http://localhost:2380";
/// Host and port that clients are served on unless set.
pub const DEFAULT_CLIENT_URL: &str = "http://localhost:2379";
/// The name of a member whose configuration has no name.
pub const DEFAULT_NAME: &str = "default";
/// etcd's quota unless set: 2 GiB.
pub const DEFAULT_QUOTA_BYTES: u64 = 2 * 1024 * 1024 * 1024;
