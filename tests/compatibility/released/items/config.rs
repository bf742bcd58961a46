//! Pins the public items of `quorate::config`. `Config` has the hidden field `given`, so no
//! external program can list all its fields.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::Deref;

use quorate::config::duration::GoDuration;
use quorate::config::error::{ConfigError, Telling, Unlisted};
use quorate::config::flags::{FileOnly, Flag, Group};
use quorate::config::gates::{FeatureGates, Gate, Stage};
use quorate::config::load::{Asked, Surroundings};
use quorate::config::notice::Notice;
use quorate::config::slot::{Refusal, Slot};
use quorate::config::types::{
    AuthToken, ClusterState, CompactionMode, JwtOptions, LogFormat, LogLevel, LogOutput,
    MetricsDetail, Origins, ProxyMode, Retention, Rotation,
};
use quorate::config::url::{Scheme, Url, UrlError};
use quorate::config::yaml::YamlError;
use quorate::config::{
    self, Audit, Auth, Checks, Cluster, Compaction, Config, Discovery, Extra, Limits, Listen, Log,
    MemberSettings, Observe, PhysicalQuota, Proxy, Raft, Storage, Tls, TlsPolicy, Tracing, Watch,
};
use quorate::core::quota::Quota;
use quorate::engines::BuiltIn;
use saphyr_parser::ScanError;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::pin::*;

structs! {
    Unlisted { name: String, entered: Vec<String> }
    FileOnly { key: &'static str, slot: fn(&mut Config) -> Slot<'_> }
    MemberSettings { name: String, data_dir: PathBuf, wal_dir: Option<PathBuf> }
    Raft { heartbeat_ms: u64, election_ms: u64, initial_election_tick_advance: bool, pre_vote: bool,
        snapshot_count: u64, snapshot_catchup_entries: u64, max_snapshots: u64, max_wals: u64, read_timeout: Duration,
        write_timeout: Duration }
    Listen { peer_urls: Vec<Url>, client_urls: Vec<Url>, client_http_urls: Vec<Url>, metrics_urls: Vec<Url>,
        reuse_port: bool, reuse_address: bool, max_concurrent_streams: u32, keepalive_min_time: Duration,
        keepalive_interval: Duration, keepalive_timeout: Duration, connection_age: Duration,
        connection_age_grace: Duration, grpc_gateway: bool, v2: bool, cors: Origins, host_whitelist: BTreeSet<String>,
        discovery_service: String, transport_threads: u64 }
    Limits { max_txn_ops: u64, max_request_bytes: u64 }
    Storage { engine: &'static BuiltIn, engine_options: BTreeMap<String, String>, quota_bytes: Option<u64>,
        quota_physical: PhysicalQuota, auto_disarm_nospace: bool, batch_interval: Duration, batch_limit: u64,
        freelist_type: String, memory_mlock: bool, bootstrap_defrag_threshold_mib: u64, unsafe_no_fsync: bool }
    Cluster { advertise_peer_urls: Vec<Url>, advertise_client_urls: Vec<Url>, initial: BTreeMap<String, Vec<Url>>,
        state: ClusterState, token: String, strict_reconfig_check: bool, max_learners: i64, force_new: bool,
        downgrade_check_time: Duration }
    Discovery { url: String, proxy: String, becomes_proxy: bool, token: String, endpoints: Vec<String>,
        dial_timeout: Duration, request_timeout: Duration, keepalive_time: Duration, keepalive_timeout: Duration,
        insecure_transport: bool, insecure_skip_tls_verify: bool, cert: PathBuf, key: PathBuf, cacert: PathBuf,
        user: String, password: String, max_request_bytes: i64, max_recv_bytes: i64, auth_token: String, srv: String,
        srv_name: String }
    Proxy { mode: ProxyMode, failure_wait_ms: u64, refresh_interval_ms: u64, dial_timeout_ms: u64,
        write_timeout_ms: u64, read_timeout_ms: u64 }
    Tls { cert_file: PathBuf, key_file: PathBuf, client_cert_file: PathBuf, client_key_file: PathBuf,
        client_cert_auth: bool, crl_file: PathBuf, trusted_ca_file: PathBuf, allowed_cn: Vec<String>,
        allowed_hostname: Vec<String>, skip_client_san_verification: bool, auto: bool }
    TlsPolicy { min_version: String, max_version: String, cipher_suites: Vec<String>, self_signed_validity_years: u64 }
    Auth { token: AuthToken, token_ttl_s: u64, bcrypt_cost: u32 }
    Compaction { auto: Retention, batch_limit: u64, sleep_interval: Duration }
    Watch { progress_notify_interval: Duration }
    Checks { corrupt_check_time: Duration, compact_hash_check_time: Duration }
    Observe { pprof: bool, metrics: MetricsDetail, warning_apply_duration: Duration,
        warning_unary_request_duration: Duration }
    Log { outputs: Vec<LogOutput>, level: LogLevel, format: LogFormat, rotation: Option<Rotation> }
    Tracing { enabled: bool, address: String, service_name: String, instance_id: String, sampling_rate: i64 }
    Surroundings { env: BTreeMap<String, String>, default_host: &dyn Fn() -> Result<String, String> }
    Rotation { maxsize: u64, maxage: u64, maxbackups: u64, localtime: bool, compress: bool }
    JwtOptions { sign_method: String, pub_key: PathBuf, priv_key: PathBuf, ttl: Duration }
}

fields! {
    Flag { name: &'static str, group: Group, slot: fn(&mut Config) -> Slot<'_>, help: &'static str }
    Config { member: MemberSettings, raft: Raft, listen: Listen, limits: Limits, storage: Storage, cluster: Cluster,
        discovery: Discovery, proxy: Proxy, client_tls: Tls, peer_tls: Tls, tls: TlsPolicy, auth: Auth,
        compaction: Compaction, watch: Watch, checks: Checks, observe: Observe, log: Log, tracing: Tracing,
        gates: FeatureGates, lease_checkpoint_interval: Duration }
    Audit { path: PathBuf, reads: bool, strict: bool, rotate: bool, rotation: Rotation }
    Extra { auto_repair_empty: bool, auto_repair_unmounted: bool, backup_allow_unencrypted: bool,
        backup_check_interval: Duration, backup_check_bytes: u64, hold_cluster_version: bool }
    Extra { allow_new_cluster: bool, force_new_cluster_bump_amount: u64, limits_file: PathBuf, recheck_watches: bool }
    Extra { under_deployer: bool, is_called_etcd: bool }
    Extra { founding_record: String, member_list_without_login: bool, proxy_allow_cert_common_name: bool }
    Quota { live: Option<u64>, physical: Option<u64> }
}

enums! {
    ConfigError { UnknownFlag(String), NoValue(&'static str), Syntax(String), FlagValue { flag: &'static str,
        value: String, what: String }, FlagBool { flag: &'static str, value: String, what: String }, Positional(String),
        Shadowed(String), VariableValue { variable: String, value: String, what: String }, ReadFile { path: PathBuf,
        source: io::Error }, Yaml { path: PathBuf, source: Box<YamlError> }, NoMap { path: PathBuf, found: String },
        KeyValue { path: PathBuf, key: String, what: String }, Section { path: PathBuf, section: String,
        found: String }, UnknownOwnKey { path: PathBuf, key: String, known: String }, Twice { path: PathBuf,
        key: String }, FileUrls { key: &'static str, what: String }, Negative { flag: String, value: GoDuration },
        FallbackProxy, Fallback(String), ProxyMode(String), Capnslog, Logger(String), DefaultOutputNotAlone,
        JournalNotAlone(String), EmptyOutput, RotationOutput, RotationSyntax(serde_json::Error),
        RotationValue(serde_json::Error), RotationEnd(serde_json::Error), LogFormat(String), LogLevel(String),
        BindName(String), AdvertisePeerHost { urls: String, url: String }, AdvertiseClientHost { urls: String,
        url: String }, ClusterState(String), ManyBootstraps, ManyBootstrapsV2, DiscoveryService(String),
        DiscoveryServiceWithoutV2, TransportThreads(u64), DiscoveryPair, DiscoveryEmpty, ZeroTick(&'static str),
        ElectionTooShort { election_ms: u64, heartbeat_ms: u64 }, ElectionTooLong { election_ms: u64 }, NoAdvertise,
        NoCompactionMode, CompactionMode(String), SamplingNegative, SamplingTooHigh, PersistWithoutCheckpoint,
        CompactHashTime(GoDuration), TlsVersion(String), TlsOrder { min: String, max: String }, CiphersWithTls13,
        InitialCluster(UrlError), SharedClientUrl(String), Retention(String), AuthToken(String),
        NotPositive { flag: &'static str, value: i64 }, NoUrls { flag: &'static str }, Engine { name: String },
        EngineOption(engine_api::OptionError), Unsupported(String), NoLocalName(Unlisted), NoInitialCluster,
        DuplicateUrl(String), DiscoveryWhenJoining, NotAdvertised { name: String, url: String, advertised: String },
        NotInCluster { url: String, cluster: String }, Resolve { url: String, cluster: String, source: io::Error } }
    Telling { Usage, Plain, Fatal, Verify, Panic }
    Stage { Alpha, Beta }
    Gate { AllAlpha, AllBeta, CompactHashCheck, FastLeaseKeepAlive, InitialCorruptCheck, LeaseCheckpoint,
        LeaseCheckpointPersist, PriorityRequest, SetMemberLocalAddr, StopGRPCServiceOnDefrag,
        TxnModeWriteWithSharedBuffer }
    PhysicalQuota { Derived, Bytes(u64), Off }
    Asked { Help, Version, Serve(Box<Config>) }
    Notice { FileUsed { path: PathBuf }, VersionVariable { value: String }, VariableUsed { name: String,
        value: String }, VariableEmpty { name: String }, VariableUnknown { name: String }, KeyUnknown { key: String },
        Deprecated { flag: &'static str, text: &'static str }, RaftTimeoutRaised { flag: &'static str },
        WatchIntervalRaised, DefaultName { name: String }, DefaultDataDir { data_dir: PathBuf }, OnePort,
        CheckpointWithoutPersist, BcryptCost { given: u64, used: u32 }, TokenOptionsUnknown { names: String },
        MetricsUnknown { given: String }, LargeRequests { bytes: u64, recommended: u64 }, LargeQuota { bytes: u64,
        recommended: u64 }, DefaultHost { host: String }, NoDefaultHost { error: String } }
    Slot { Bool(&mut bool), Uint(&mut u64), Uint32(&mut u32), Int(&mut i64), Duration(&mut Duration), Text(&mut String),
        Path(&mut PathBuf), Choice(&mut String, &'static [&'static str]), Choices(&mut String, &'static [&'static str]),
        Urls(&mut Vec<Url>), Origins(&mut Origins), Set(&mut BTreeSet<String>), UniqueList(&mut Vec<String>),
        List(&mut Vec<String>), Gates(&mut FeatureGates), Options(&mut BTreeMap<String, String>) }
    Refusal { Form(String), Negative(GoDuration) }
    Retention { Off, Period(Duration), Revisions(i64) }
    Origins { Any, Only(BTreeSet<String>) }
    LogOutput { Stderr, Stdout, Null, Journal, File(PathBuf) }
    AuthToken { None, Simple, Jwt(JwtOptions) }
    UrlError { Malformed { url: String, what: String }, Scheme(String), Address(String), Path(String) }
    YamlError { Encoding(&'static str), Syntax(ScanError), Structure { what: &'static str, line: usize,
        column: usize } }
}

words! {
    Group { Member, Clustering, Proxy, Security, PeerSecurity, Auth, Observe, Checks, Process, Own }
    ClusterState { New, Existing }
    ProxyMode { Off, Readonly, On }
    CompactionMode { Periodic, Revision }
    MetricsDetail { Basic, Extensive }
    LogFormat { Json, Console }
    LogLevel { Debug, Info, Warn, Error, Dpanic, Panic, Fatal }
    Scheme { Http, Https, Unix, Unixs }
}

constants! {
    config::flags::ETCD_PREFIX: &str;
    config::flags::OWN_PREFIX: &str;
    config::flags::IGNORED: &[&str];
    config::flags::DEPRECATED: &[(&str, &str)];
    config::flags::DROPS_V2: &str;
    config::flags::FILE_ONLY: &[FileOnly];
    config::flags::DROP_V2: &str;
    config::flags::FLAGS: &[Flag];
    Gate::ALL: &[Gate];
    config::help::USAGE: &str;
    config::TRANSPORT_THREADS_MAX: u64;
    config::DEFAULT_PEER_URL: &str;
    config::DEFAULT_CLIENT_URL: &str;
    config::DEFAULT_NAME: &str;
    config::DEFAULT_QUOTA_BYTES: u64;
    config::slot::OUT_OF_RANGE: &str;
    config::types::DEFAULT_ROTATION: &str;
    config::ProxyMode::Off: ProxyMode;
}

functions! {
    GoDuration(i64) -> GoDuration;
    config::duration::parse(&str) -> Result<GoDuration, String>;
    GoDuration::to_std(GoDuration) -> Option<Duration>;
    ConfigError::telling(&ConfigError) -> Telling;
    ConfigError::exit_code(&ConfigError) -> u8;
    config::file::keys(&Path, &str) -> Result<Vec<String>, ConfigError>;
    config::flags::find(&str) -> Option<&'static Flag>;
    config::flags::successor(&str) -> Option<String>;
    Flag::env(&Flag) -> String;
    Flag::old_env(&Flag) -> Option<&'static str>;
    Flag::key(&Flag) -> Option<&'static str>;
    Flag::unit(&Flag) -> &'static str;
    Flag::is_secret(&Flag) -> bool;
    Gate::name(Gate) -> &'static str;
    Gate::stage(Gate) -> Stage;
    Gate::default(Gate) -> bool;
    Stage::label(Stage) -> &'static str;
    Gate::from_name(&str) -> Option<Gate>;
    FeatureGates::enabled(FeatureGates, Gate) -> bool;
    FeatureGates::set(&mut FeatureGates, Gate, bool);
    FeatureGates::set_text(&mut FeatureGates, &str) -> Result<(), String>;
    config::help::help() -> String;
    Config::audit(&Config) -> Option<&Audit>;
    Config::auto_promote(&Config) -> bool;
    Config::auto_repair(&Config) -> bool;
    Config::compare_interval(&Config) -> Option<Duration>;
    Config::console(&Config) -> bool;
    Config::extra(&Config) -> &Extra;
    Config::extra_mut(&mut Config) -> &mut Extra;
    Config::scrub_interval(&Config) -> Option<Duration>;
    Config::wal_direct_io(&Config) -> bool;
    MemberSettings::wal_dir(&MemberSettings) -> PathBuf;
    MemberSettings::snap_dir(&MemberSettings) -> PathBuf;
    Raft::election_ticks(&Raft) -> u64;
    Raft::request_timeout(&Raft) -> Duration;
    Storage::quota(&Storage) -> Quota;
    Cluster::local_address(&Cluster) -> Option<IpAddr>;
    config::load::load(&[String], &Surroundings<'_>, &mut Vec<Notice>) -> Result<Asked, ConfigError>;
    Notice::is_warning(&Notice) -> bool;
    Notice::log(&Notice);
    config::number::write_number(&mut String, f64);
    config::slot::parse_bool(&str) -> Option<bool>;
    config::slot::parse_options(&str) -> Result<BTreeMap<String, String>, String>;
    Slot::is_bool(&Slot) -> bool;
    Slot::value_name(&Slot) -> &'static str;
    Slot::wanted(&Slot) -> Option<String>;
    Slot::print(&Slot) -> String;
    Slot::set_text(&mut Slot, &str) -> Result<(), Refusal>;
    Slot::set_value(&mut Slot, &Value) -> Result<(), Refusal>;
    config::support::refuses(&str) -> bool;
    Retention::parse(CompactionMode, &str) -> Result<Retention, String>;
    Origins::allows(&Origins, &str) -> bool;
    AuthToken::unknown_options(&str) -> Vec<&str>;
    AuthToken::parse(&str) -> Result<AuthToken, String>;
    config::url::join(&[Url]) -> String;
    Scheme::is_tls(Scheme) -> bool;
    Scheme::is_unix(Scheme) -> bool;
    Url::parse(&str) -> Result<Url, UrlError>;
    Url::parse_list(&str) -> Result<Vec<Url>, UrlError>;
    Url::scheme(&Url) -> Scheme;
    Url::as_str(&Url) -> &str;
    Url::host(&Url) -> &str;
    Url::host_name(&Url) -> &str;
    Url::port(&Url) -> u16;
    Url::ip(&Url) -> Option<IpAddr>;
    Url::socket_path(&Url) -> Option<PathBuf>;
    Url::new(Scheme, &str, u16) -> Url;
    config::validate::parse_initial(&str) -> Result<BTreeMap<String, Vec<Url>>, UrlError>;
    config::validate::initial_text(&BTreeMap<String, Vec<Url>>) -> String;
    Config::check_bootstrap(&Config, &dyn Fn(&str) -> io::Result<IpAddr>) -> Result<(), ConfigError>;
    Config::check_join(&Config) -> Result<(), ConfigError>;
    config::yaml::decode(&[u8]) -> Result<Cow<'_, str>, YamlError>;
    config::yaml::parse(&str) -> Result<Value, YamlError>;
}

implements! {
    [Clone + Debug + Default + DeserializeOwned + Eq + Send + Sync]: Rotation;
    [Clone + Debug + Default + Eq + Send + Sync]: Tls, Origins, Audit, Extra;
    [Clone + Debug + Default + PartialEq + Send + Sync]: Config;
    [Clone + Debug + Display + Eq + Send + Sync]: Notice;
    [Clone + Debug + Display + Ord + Send + Sync]: Url;
    [Clone + Debug + Eq + From<String> + Send + Sync]: Refusal;
    [Clone + Debug + Eq + Send + Sync]: MemberSettings, Raft, Listen, Limits, Storage, Cluster, Discovery, Proxy,
        TlsPolicy, Auth, Compaction, Watch, Checks, Observe, Log, Tracing, AuthToken, JwtOptions;
    [Clone + Debug + Ord + Send + Sync]: LogOutput;
    [Clone + Eq + Send + Sync + std::error::Error]: UrlError;
    [Copy + Debug + Default + Display + Eq + Send + Sync]: FeatureGates;
    [Copy + Debug + Default + Display + From<Duration> + Hash + Ord + Send + Sync]: GoDuration;
    [Copy + Debug + Display + Eq + Send + Sync]: Retention;
    [Copy + Debug + Eq + Send + Sync]: Telling, Stage, Gate, PhysicalQuota;
    [Debug + Deref<Target = String> + Send + Sync]: Unlisted;
    [Debug + PartialEq + Send + Sync]: Asked;
    [Send + Sync]: Flag, FileOnly, Slot;
    [Send + Sync + std::error::Error]: ConfigError, YamlError;
}
