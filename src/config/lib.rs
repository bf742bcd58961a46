//! The settings of a member: etcd's flags, `ETCD_*` variables and configuration file, and a few
//! settings of Quorate under the same rules.
//!
//! [`flags`] is the table of all flags. Parsing, `--help`, the names of the variables and the
//! file's keys are derived from it. A setting passes through two steps:
//!
//! 1. Text is parsed into [`Config`], by [`load()`] from the command line, the environment, or
//!    from YAML.
//! 2. [`validate`] checks the rules between fields, and derives values that depend on several
//!    fields.
//!
//! A `Config` from [`load()`] has passed both steps. Zeros that mean "use the default" have been
//! replaced, so every field can be used as it is. Only the engine and its options may still depend
//! on the data directory, which this crate does not read.

#![forbid(unsafe_code)]

pub mod backup;
mod defaults;
mod deployer;
pub mod error;
mod file;
pub mod flags;
pub mod gates;
pub mod help;
mod hold;
mod keys;
#[doc(hidden)]
pub mod limits;
pub mod load;
pub mod notice;
mod origin;
mod renamed;
mod show;
pub mod slot;
pub mod types;
mod units;
pub mod url;
pub mod validate;
pub mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use engine_built_in::BuiltIn;
use quorate_core::admission::MemoryPlan;
use quorate_core::space::quota::Quota;

pub use error::{ConfigError, Telling};
pub use gates::{FeatureGates, Gate};
#[doc(hidden)]
pub use hold::Hold;
pub use load::{Asked, Loaded, Surroundings, examine, load};
pub use notice::Notice;
pub use origin::{Origin, Place};
pub use quorate_flags::{duration, number};
pub use quorate_telemetry::logging::{Log, LogFormat, LogLevel, LogOutput, Rotation};
pub use types::{
    AuthToken, ClusterState, CompactionMode, JwtOptions, MetricsDetail, Origins, ProxyMode,
    Retention,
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
    /// Certificates of peer connections.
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
    /// The pause between two checkpoints of a lease (needs [`Gate::LeaseCheckpoint`]). As in etcd,
    /// no flag sets it, but tests shorten it. At least 1 ms.
    pub lease_checkpoint_interval: Duration,
    /// Raw strings that [`validate`] checks in etcd's order and converts into the typed fields
    /// above. Internal to Quorate's crates: this may change in any release.
    #[doc(hidden)]
    pub given: Given,

    // The settings that etcd lacks.
    /// Whether a member without a WAL may bootstrap a new cluster.
    pub allow_new_cluster: bool,
    /// Whether a member with an empty directory copies the data of a peer.
    pub auto_repair_empty: bool,
    /// Whether a repair proceeds even if the member's volume appears not to be mounted.
    pub auto_repair_unmounted: bool,
    /// Whether a member without a public key continues an encrypted backup.
    pub backup_allow_unencrypted: bool,
    /// The time between two checks of the backup.
    pub backup_check_interval: Duration,
    /// A string like the backup's other durations.
    pub backup_check_interval_text: String,
    /// The bytes per day that the checks may download to verify checksums.
    pub backup_check_bytes: u64,
    /// Whether a visitor of the console acts as the user that its connection's certificate names.
    pub console_allow_cert_common_name: bool,
    /// How far `--force-new-cluster` raises the revision. 0 selects the default, unless a flag, a
    /// variable or a key has set it.
    pub force_new_cluster_bump_amount: u64,
    /// The Kubernetes ConfigMap that records that the cluster has been founded. Empty for none.
    pub founding_record: String,
    /// Whether to keep any cluster version, so that a rollback to etcd stays possible. That of an
    /// older etcd is also kept with false, unless a flag, a variable or a key has set it.
    pub hold_cluster_version: bool,
    /// The file with the limits by prefix, user and address. Empty for none.
    pub limits_file: PathBuf,
    /// Whether any client may list the members while authentication is on.
    pub member_list_without_login: bool,
    /// Whether the metrics name the costliest users, addresses and prefixes.
    pub metrics_top_clients: bool,
    /// Whether the v3 clients of `--proxy` act as the user that its certificate names.
    pub proxy_allow_cert_common_name: bool,
    /// Whether a watch's permissions are rechecked while it is open, not only when it is created.
    pub recheck_watches: bool,
    /// Whether any client may ask for the status while authentication is on.
    pub status_without_login: bool,
    /// Whether a deployer for etcd manages the member, which changes some defaults.
    pub under_deployer: bool,
    /// Whether the program was started under the name `etcd`. The command line sets this field.
    pub is_called_etcd: bool,
    /// How the program's command line has loaded the configuration file, for a reload. `None`
    /// without a file.
    pub reload: Option<Arc<Reload>>,
    /// Log lines for which [`Notice`] has no variant.
    pub warnings: Vec<String>,
    /// See [`Config::audit`].
    pub audit: Audit,
    /// See [`Config::wal_direct_io`].
    pub wal_direct_io: bool,
    /// See [`Config::console`].
    pub enable_console: bool,
    /// Whether `enable-console` was set although other machines can reach the member.
    pub console_beyond_loopback: bool,
    /// Whether `force-new-cluster-bump-amount` was set to 0.
    pub keeps_revision: bool,
    /// Whether `hold-cluster-version` was set, to either value.
    pub is_hold_given: bool,
    /// Whether damaged or lost data is replaced by a copy from a peer.
    pub auto_repair: bool,
    /// See [`Config::scrub_interval`].
    pub scrub_interval: Duration,
    /// See [`Config::compare_interval`].
    pub compare_interval: Duration,
    /// Whether this member, as a learner, requests its own promotion once it has caught up.
    pub auto_promote: bool,
    /// Whether followers elect at once when the leader is known to be gone.
    pub fast_failover: bool,
    /// The member with the highest priority is to lead.
    pub leader_priority: i64,
    /// See [`Config::apply_ahead_bytes`].
    pub apply_ahead_bytes: u64,
    /// The disk space that is kept for deletes and compactions.
    pub disk_reserve_bytes: u64,
    /// Whether the member returns free pages to the disk by itself.
    pub auto_defrag: bool,
    /// See [`Config::backup`].
    pub backup: backup::Backup,
    /// See [`Config::memory_plan`].
    pub memory_budget_bytes: u64,
    /// The memory limit of the cgroup, or the machine's RAM. The daemon sets this field.
    pub memory_limit: u64,
}

impl Config {
    /// Whether the WAL is written with `O_DIRECT`, where the file system supports it. Never with
    /// `--unsafe-no-fsync`, because a direct write waits for the disk.
    pub fn wal_direct_io(&self) -> bool {
        self.wal_direct_io && !self.storage.unsafe_no_fsync
    }

    /// Whether the web console is served on the client ports. By default, the console is served
    /// only if no other machine can reach the member.
    pub fn console(&self) -> bool {
        self.enable_console && (self.console_beyond_loopback || self.is_on_loopback())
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

    /// How far `--force-new-cluster` raises the revision, if an amount was given.
    pub fn bump_amount(&self) -> Option<u64> {
        let amount = self.force_new_cluster_bump_amount;
        (amount > 0 || self.keeps_revision).then_some(amount)
    }

    /// Whether a new or emptied data directory gets etcd's own database file.
    pub fn wants_etcd_files(&self) -> bool {
        let is_chosen = !self.given.engine.is_empty() || !self.storage.engine_options.is_empty();
        !is_chosen && (self.hold_cluster_version || self.is_called_etcd)
    }

    /// The settings of the audit log; `None` without one.
    pub fn audit(&self) -> Option<&Audit> {
        Some(&self.audit).filter(|audit| !audit.path.as_os_str().is_empty())
    }

    /// Returns how the memory budget is divided.
    pub fn memory_plan(&self) -> MemoryPlan {
        match self.memory_budget_bytes {
            0 => MemoryPlan::within(self.memory_limit),
            bytes => MemoryPlan::new(bytes as usize),
        }
    }

    /// Returns `--apply-ahead-bytes`, capped at the raft log's share of the memory budget.
    pub fn apply_ahead_bytes(&self) -> usize {
        self.apply_ahead_bytes.min(self.memory_plan().raft_log as u64) as usize
    }

    /// The time between scrubs of this member's files; `None` for never.
    pub fn scrub_interval(&self) -> Option<Duration> {
        Some(self.scrub_interval).filter(|interval| !interval.is_zero())
    }

    /// The time between comparisons of this member's state with its peers; `None` for never.
    pub fn compare_interval(&self) -> Option<Duration> {
        Some(self.compare_interval).filter(|interval| !interval.is_zero())
    }

    /// The settings of continuous backup; `None` if it is off.
    pub fn backup(&self) -> Option<&backup::Backup> {
        Some(&self.backup).filter(|backup| !backup.to.is_empty())
    }
}

/// The arguments that name a configuration file, and what they gave at the start.
#[derive(PartialEq, Debug)]
pub struct Reload {
    pub args: Vec<String>,
    pub loaded: Loaded,
}

/// This member's name and directories.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberSettings {
    /// The human-readable name. Defaults to `default`.
    pub name: String,
    /// The directory for all of this member's state. Defaults to `<name>.etcd` in the working
    /// directory.
    pub data_dir: PathBuf,
    /// A separate directory for the WAL. If `None`, the WAL is inside `data_dir`.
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

/// Raft's timing, and the limits of its snapshots and log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Raft {
    /// One raft tick and one heartbeat, in milliseconds; > 0.
    pub heartbeat_ms: u64,
    /// The election timeout in milliseconds: at least 5 heartbeats, and at most 50000.
    pub election_ms: u64,
    /// Skip most of the first election wait after a start.
    pub initial_election_tick_advance: bool,
    pub pre_vote: bool,
    /// Applied entries between raft snapshots on disk; > 0.
    pub snapshot_count: u64,
    /// Raft log entries kept in memory behind the applied index; > 0.
    pub snapshot_catchup_entries: u64,
    /// The number of `.snap` files to retain, or 0 to keep all.
    pub max_snapshots: u64,
    /// The number of WAL segments to retain, or 0 to keep all.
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

/// The maximum of `--transport-threads`.
pub const TRANSPORT_THREADS_MAX: u64 = 256;

/// The addresses of listeners, and the limits of a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listen {
    /// The URLs to listen on for peers. Every URL list in this struct is sorted as strings and has
    /// no duplicates.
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
    /// A client that pings more often than this is disconnected. 0 means no limit.
    pub keepalive_min_time: Duration,
    /// Idle time after which a client is pinged; 0: never.
    pub keepalive_interval: Duration,
    /// The timeout for a ping's response, after which the connection is closed. 0 means no timeout.
    pub keepalive_timeout: Duration,
    /// The age at which a client connection is asked to close. 0 means never.
    pub connection_age: Duration,
    /// The time that open calls have to finish after `connection_age`. 0 means no limit.
    pub connection_age_grace: Duration,
    /// Whether the JSON gateway is served at `/v3/`.
    pub grpc_gateway: bool,
    /// Whether the v2 API is served at `/v2/`.
    pub v2: bool,
    /// The origins that CORS allows.
    pub cors: Origins,
    /// The `Host` names accepted over plain HTTP. `*` accepts any.
    pub host_whitelist: BTreeSet<String>,
    /// The URL at which other clusters reach this member's discovery service. Empty disables the
    /// service.
    pub discovery_service: String,
    /// The number of threads that serve client connections, at most [`TRANSPORT_THREADS_MAX`]. 0
    /// lets the member choose.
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

/// The storage engine, its quotas and its batching.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Storage {
    /// The configured engine. If none is configured, this is the default, and the data directory
    /// may hold a different one.
    pub engine: &'static BuiltIn,
    /// Engine-specific options by name. They are validated with the configuration if it names an
    /// engine, and otherwise when the member starts.
    pub engine_options: BTreeMap<String, String>,
    /// The backend's live size at which the NOSPACE alarm is raised. `None` means no limit.
    pub quota_bytes: Option<u64>,
    /// The physical size at which the NOSPACE alarm is raised.
    pub quota_physical: PhysicalQuota,
    /// Whether a member disarms its own NOSPACE alarm once it has space again.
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

/// The limit on the disk space that the engine's files use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PhysicalQuota {
    /// Derived from the quota on live bytes. There is no limit without that quota, or for an engine
    /// that cannot reclaim space, which could never get below the limit again.
    Derived,
    Bytes(u64),
    Off,
}

impl Storage {
    /// Returns the live and the physical quota for the configured engine.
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
    /// The initial members by name. Empty if they come from discovery.
    pub initial: BTreeMap<String, Vec<Url>>,
    pub state: ClusterState,
    /// Salt of member and cluster IDs.
    pub token: String,
    /// Refuse membership changes that endanger the quorum.
    pub strict_reconfig_check: bool,
    /// The maximum number of learners.
    pub max_learners: i64,
    /// Rewrite the membership to this member only. Unsafe.
    pub force_new: bool,
    /// How often the leader checks whether a downgrade is complete. 0 means never.
    pub downgrade_check_time: Duration,
}

impl Cluster {
    /// Returns the first advertised peer address that is a routable IP, not a host name or
    /// loopback. With [`Gate::SetMemberLocalAddr`], peers are dialled from this address, so that it
    /// matches the certificate on a machine with several addresses.
    pub fn local_address(&self) -> Option<IpAddr> {
        let addresses = self.advertise_peer_urls.iter().filter_map(Url::ip);
        addresses.into_iter().find(|address| !address.is_loopback() && !address.is_unspecified())
    }
}

/// The settings for discovering the initial members through another etcd or through DNS.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Discovery {
    /// The URL of a v2 discovery token.
    pub url: String,
    /// The HTTP proxy for requests to `url`. Empty means none.
    pub proxy: String,
    /// A machine that finds the cluster full at its first start becomes a proxy for it.
    pub becomes_proxy: bool,
    /// The v3 discovery token.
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
    /// The maximum request size, or 0 for the client's default. Only settable in a configuration
    /// file.
    pub max_request_bytes: i64,
    /// The maximum response size, or 0 for the client's default. Only settable in a configuration
    /// file.
    pub max_recv_bytes: i64,
    /// An auth token to use instead of user and password. Only settable in a configuration file.
    pub auth_token: String,
    /// The DNS domain whose SRV records name the peers.
    pub srv: String,
    /// A suffix to the SRV service's name.
    pub srv_name: String,
}

/// The settings of `--proxy` mode.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Proxy {
    pub mode: ProxyMode,
    /// How long the proxy sends a member no requests after that member has failed.
    pub failure_wait_ms: u64,
    /// How often the members are looked up.
    pub refresh_interval_ms: u64,
    pub dial_timeout_ms: u64,
    /// The timeout of each write to a member. 0 means none.
    pub write_timeout_ms: u64,
    /// The timeout of each read from a member. 0 means none.
    pub read_timeout_ms: u64,
}

/// The certificates for either client or peer connections. An empty path means not set.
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

/// The TLS settings that client and peer connections share.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TlsPolicy {
    /// `TLS1.2` or `TLS1.3`.
    pub min_version: String,
    /// Same values as `min_version`. Empty means the newest.
    pub max_version: String,
    /// TLS 1.2 cipher suites, by their Go names. Empty selects safe defaults.
    pub cipher_suites: Vec<String>,
    /// Years a generated certificate is valid.
    pub self_signed_validity_years: u64,
}

/// Users' tokens and password hashes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Auth {
    pub token: AuthToken,
    /// The seconds after which an unused simple token expires; > 0.
    pub token_ttl_s: u64,
    /// The bcrypt cost of password hashes, from 4 to 31.
    pub bcrypt_cost: u32,
}

/// The settings of MVCC compaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Compaction {
    /// The history that automatic compaction keeps.
    pub auto: Retention,
    /// Revisions dropped in one batch; > 0.
    pub batch_limit: u64,
    /// Pause between batches; > 0.
    pub sleep_interval: Duration,
}

/// Watchers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Watch {
    /// The interval of progress notifications to an idle watch that requested them, before up to
    /// 10% jitter. At least 100 ms.
    pub progress_notify_interval: Duration,
}

/// The settings of corruption checks between members.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Checks {
    /// Period of the comparison of key-value hashes; 0: never.
    pub corrupt_check_time: Duration,
    /// Period of the comparison of compaction hashes (needs [`Gate::CompactHashCheck`]); > 0.
    pub compact_hash_check_time: Duration,
}

/// The settings of profiling, metrics and slow-request logging.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Observe {
    pub pprof: bool,
    pub metrics: MetricsDetail,
    /// An apply or local read slower than this is logged and counted.
    pub warning_apply_duration: Duration,
    /// A unary request slower than this is logged.
    pub warning_unary_request_duration: Duration,
}

/// The settings of the audit log.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Audit {
    /// A file, a FIFO, or the word `stdout`.
    pub path: PathBuf,
    /// Whether successful reads are logged.
    pub reads: bool,
    /// Whether requests are refused while their lines cannot be written.
    pub strict: bool,
    /// Whether the member rotates the file and deletes old ones, according to `rotation`.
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
    /// The number of root spans sampled per million.
    pub sampling_rate: i64,
}

/// Raw input that [`validate`] converts into the typed fields of [`Config`], because its meaning
/// depends on other settings, or because etcd reports its errors only after parsing.
#[derive(Clone, PartialEq, Eq, Debug)]
#[doc(hidden)]
pub struct Given {
    pub config_file: String,
    pub help: bool,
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
    /// Empty means JSON, or human-readable lines on a terminal.
    pub log_format: String,
    pub log_rotation: bool,
    pub log_rotation_json: String,
    pub feature_gates: String,
    pub discovery_fallback: String,
    pub proxy: String,
    pub v2_deprecation: String,
    /// Empty means the engine found in the data directory, or else the default.
    pub engine: String,
}

/// The default peer URL.
pub const DEFAULT_PEER_URL: &str = "http://localhost:2380";
/// The default client URL.
pub const DEFAULT_CLIENT_URL: &str = "http://localhost:2379";
/// The name of a member whose configuration has no name.
pub const DEFAULT_NAME: &str = "default";
/// etcd's default backend quota of 2 GiB.
pub const DEFAULT_QUOTA_BYTES: u64 = 2 * 1024 * 1024 * 1024;
