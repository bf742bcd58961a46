//! Validates the settings in the same order as etcd, and derives the values that depend on several
//! settings.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use engine_api::Options;
use quorate_client::Endpoint;
use quorate_flags::value::{list, or_default};
use serde_json::{Map, Value};

use quorate_core::admission::MemoryPlan;
use quorate_core::repair::bump;

use super::duration::GoDuration;
use super::error::{ConfigError, Unlisted};
use super::gates::Gate;
use super::load::Sources;
use super::notice::Notice;
use super::types::{AuthToken, ClusterState, CompactionMode, MetricsDetail, ProxyMode, Retention};
use super::url::{self, Scheme, Url, UrlError};
use super::{LogFormat, LogLevel, LogOutput, Rotation, backup};

use super::{
    Config, DEFAULT_CLIENT_URL, DEFAULT_NAME, DEFAULT_PEER_URL, DEFAULT_QUOTA_BYTES, PhysicalQuota,
};

const MAX_ELECTION_MS: u64 = 50_000;
const RECOMMENDED_REQUEST_BYTES: u64 = 10 * 1024 * 1024;
const RECOMMENDED_QUOTA_BYTES: u64 = 8 * 1024 * 1024 * 1024;

type Verdict = Result<(), ConfigError>;

/// Validates the settings, and converts raw strings into typed fields. A start reports the first
/// error, so the rules are in etcd's order.
pub(super) fn validate(config: &mut Config, sources: &mut Sources) {
    let has_fallback = sources.set.contains("discovery-fallback");
    let Sources { notices, faults, .. } = sources;
    let mut check =
        |verdicts: Vec<Verdict>| faults.extend(verdicts.into_iter().flat_map(Result::err));
    check(vec![fallback(config, has_fallback)]);
    check(vec![
        logger(config, notices),
        log_outputs(config),
        log_format(config),
        log_level(config),
    ]);
    let listen = &config.listen;
    check(vec![
        bindable("listen-peer-urls", &listen.peer_urls),
        bindable("listen-client-urls", &listen.client_urls),
        bindable("listen-client-http-urls", &listen.client_http_urls),
        bindable("listen-metrics-urls", &listen.metrics_urls),
    ]);
    if listen.client_http_urls.is_empty() {
        notices.push(Notice::OnePort);
    }
    check(vec![advertised_peers(config), advertised_clients(config)]);
    check(vec![cluster_state(config), proxy_mode(config), audit(config), discovery(config)]);
    check(vec![discovery_service(config), founding_record(config)]);
    check(amounts(config));
    check(vec![
        backup::interval(config),
        backup::check_interval(config),
        backup::retention(config),
    ]);
    check(vec![ticks(config), has_client_urls(config)]);
    let (mode, retention) = match compaction(config) {
        Err(error @ ConfigError::Retention(_)) => (Ok(()), Err(error)),
        mode => (mode, Ok(())),
    };
    check(vec![mode]);
    check(features(config));
    if config.member.name == DEFAULT_NAME {
        notices.push(Notice::DefaultName { name: config.member.name.clone() });
    }
    config.tls.cipher_suites =
        list(&config.tls.cipher_suites.join(",")).map(str::to_owned).collect();
    check(vec![tls(config), retention]);
}

fn require(holds: bool, error: impl FnOnce() -> ConfigError) -> Verdict {
    if holds { Ok(()) } else { Err(error()) }
}

fn advertised_peers(config: &Config) -> Verdict {
    let urls = &config.cluster.advertise_peer_urls;
    let refuse = |url| Err(ConfigError::AdvertisePeerHost { urls: url::join(urls), url });
    hostless(urls).map_or(Ok(()), refuse)
}

fn advertised_clients(config: &Config) -> Verdict {
    let urls = &config.cluster.advertise_client_urls;
    let refuse = |url| Err(ConfigError::AdvertiseClientHost { urls: url::join(urls), url });
    hostless(urls).map_or(Ok(()), refuse)
}

fn has_client_urls(config: &Config) -> Verdict {
    let is_proxy = config.proxy.mode != ProxyMode::Off;
    require(is_proxy || !config.cluster.advertise_client_urls.is_empty(), || {
        ConfigError::NoAdvertise
    })
}

fn cluster_state(config: &mut Config) -> Verdict {
    config.cluster.state = ClusterState::from_name(&config.given.initial_cluster_state)
        .ok_or_else(|| ConfigError::ClusterState(config.given.initial_cluster_state.clone()))?;
    Ok(())
}

fn proxy_mode(config: &mut Config) -> Verdict {
    config.proxy.mode = ProxyMode::from_name(&config.given.proxy)
        .ok_or_else(|| ConfigError::ProxyMode(config.given.proxy.clone()))?;
    Ok(())
}

fn discovery_service(config: &Config) -> Verdict {
    let service = &config.listen.discovery_service;
    if service.is_empty() {
        return Ok(());
    }
    let is_url = service.parse::<http::Uri>().is_ok_and(|url| Endpoint::of_url(&url).is_ok());
    require(is_url, || ConfigError::DiscoveryService(service.clone()))?;
    require(config.listen.v2, || ConfigError::DiscoveryServiceWithoutV2)
}

fn founding_record(config: &Config) -> Verdict {
    let record = &config.founding_record;
    require(record.bytes().all(|it| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.')), || {
        let what = "want the name of a ConfigMap: lower-case letters, digits, - and .".to_owned();
        ConfigError::FlagValue { flag: "founding-record", value: record.clone(), what }
    })
}

/// The ranges of Quorate's own numbers.
fn amounts(config: &Config) -> Vec<Verdict> {
    let refuse =
        |flag, value: u64, what| ConfigError::FlagValue { flag, value: value.to_string(), what };
    let at_least = |flag, bytes: u64, least: u64, zero: &str| {
        require(bytes == 0 || bytes >= least, || {
            refuse(flag, bytes, format!("want at least {least} bytes, or 0 to {zero}"))
        })
    };
    let (threads, amount) = (config.listen.transport_threads, config.force_new_cluster_bump_amount);
    let budget_min = MemoryPlan::TOTAL_MIN as u64;
    vec![
        require(threads <= super::TRANSPORT_THREADS_MAX, || ConfigError::TransportThreads(threads)),
        at_least(
            "memory-budget-bytes",
            config.memory_budget_bytes,
            budget_min,
            "let the member choose",
        ),
        require(amount <= bump::AMOUNT_MAX, || {
            let what =
                format!("want at most {}; {} is enough", bump::AMOUNT_MAX, bump::ADVISED_AMOUNT);
            refuse("force-new-cluster-bump-amount", amount, what)
        }),
        // A value below 1 MiB was probably meant as a number of MiB.
        at_least("apply-ahead-bytes", config.apply_ahead_bytes, 1 << 20, "turn it off"),
        at_least("disk-reserve-bytes", config.disk_reserve_bytes, 1 << 20, "turn it off"),
    ]
}

fn compaction(config: &mut Config) -> Verdict {
    let mode = match &*config.given.compaction_mode {
        "" => return Err(ConfigError::NoCompactionMode),
        word => CompactionMode::from_name(word)
            .ok_or_else(|| ConfigError::CompactionMode(word.to_owned()))?,
    };
    let retention = match &*config.given.compaction_retention {
        "" => "0",
        text => text,
    };
    config.compaction.auto = Retention::parse(mode, retention).map_err(ConfigError::Retention)?;
    if mode == CompactionMode::Revision && retention.contains(char::is_alphabetic) {
        config.warnings.push(format!("--auto-compaction-retention {retention} is a time, so the mode revision compacts nothing: give a number of revisions, or the mode periodic"));
    }
    Ok(())
}

fn logger(config: &Config, notices: &mut Vec<Notice>) -> Verdict {
    match &*config.given.logger {
        "zap" => {}
        // The default of etcd 3.4.
        "capnslog" => notices.push(Notice::Deprecated {
            flag: "logger",
            text: "the logger capnslog is deprecated; using zap".to_owned(),
        }),
        other => return Err(ConfigError::Logger(other.to_owned())),
    }
    Ok(())
}

fn log_outputs(config: &mut Config) -> Verdict {
    config.given.log_outputs.retain(|word| !word.is_empty());
    if config.given.log_outputs.is_empty() {
        config.given.log_outputs.push("default".to_owned());
    }
    let words = &config.given.log_outputs;
    if words.len() > 1 && words.iter().any(|word| word == "default") {
        return Err(ConfigError::DefaultOutputNotAlone);
    }
    let rotation = config.given.log_rotation.then(|| rotation(config)).transpose()?;
    let mut outputs = BTreeSet::new();
    for word in words {
        outputs.insert(match word.as_str() {
            "default" | "stderr" => LogOutput::Stderr,
            "stdout" => LogOutput::Stdout,
            "/dev/null" => LogOutput::Null,
            "systemd/journal" => LogOutput::Journal,
            "" => return Err(ConfigError::EmptyOutput),
            word => {
                let url = word.strip_prefix("file://").map(|it| it.trim_start_matches("localhost"));
                LogOutput::File(PathBuf::from(url.unwrap_or(word)))
            }
        });
    }
    if outputs.contains(&LogOutput::Journal) && words.len() > 1 {
        let quoted: Vec<String> = words.iter().map(|word| format!("{word:?}")).collect();
        return Err(ConfigError::JournalNotAlone(format!("[{}]", quoted.join(" "))));
    }
    if outputs.contains(&LogOutput::Null) {
        outputs = BTreeSet::from([LogOutput::Null]);
    }
    config.log.outputs = outputs.into_iter().collect();
    config.log.rotation = rotation;
    Ok(())
}

fn log_format(config: &mut Config) -> Verdict {
    config.log.format = match &*config.given.log_format {
        "" => LogFormat::Json,
        word => {
            LogFormat::from_name(word).ok_or_else(|| ConfigError::LogFormat(word.to_owned()))?
        }
    };
    Ok(())
}

fn log_level(config: &mut Config) -> Verdict {
    let level = match &*config.given.log_level.to_lowercase() {
        "" => Some(LogLevel::Info),
        "warning" => Some(LogLevel::Warn),
        word => LogLevel::from_name(word),
    };
    config.log.level =
        level.ok_or_else(|| ConfigError::LogLevel(config.given.log_level.clone()))?;
    Ok(())
}

fn rotation(config: &Config) -> Result<Rotation, ConfigError> {
    let outputs = &config.given.log_outputs;
    let is_file = |word: &&String| !matches!(word.as_str(), "default" | "stderr" | "stdout");
    let files = outputs.iter().filter(is_file).count();
    if files > 1 || (files == 0 && outputs.len() == 1) {
        return Err(ConfigError::RotationOutput);
    }
    // Go ignores the case of a name and a value of null. A negative limit is none.
    let as_go_reads = |fields: Map<String, Value>| {
        let is_set = |value: &Value| !value.is_null() && value.as_i64().is_none_or(|it| it >= 0);
        let set = fields.into_iter().filter(|(_, value)| is_set(value));
        serde_json::from_value(set.map(|(name, value)| (name.to_lowercase(), value)).collect())
    };
    serde_json::from_str(&config.given.log_rotation_json).and_then(as_go_reads).map_err(|error| {
        match error.classify() {
            serde_json::error::Category::Syntax => ConfigError::RotationSyntax(error),
            serde_json::error::Category::Data => ConfigError::RotationValue(error),
            // Go treats truncated JSON as a syntax error.
            serde_json::error::Category::Eof => ConfigError::RotationSyntax(error),
            serde_json::error::Category::Io => ConfigError::RotationEnd(error),
        }
    })
}

/// Rejects audit settings that cannot work, so that a member never runs without the audit log that
/// its operator expects.
fn audit(config: &Config) -> Verdict {
    let audit = &config.audit;
    let refuse = |flag, value: &str, what: &str| {
        Err(ConfigError::FlagValue { flag, value: value.to_owned(), what: what.to_owned() })
    };
    let path = audit.path.to_string_lossy();
    let is_shared = config.given.log_outputs.iter().any(|output| *output == path);
    match &*path {
        "" if audit.strict => refuse("audit-log-strict", "true", "it needs --audit-log"),
        "" if audit.reads => refuse("audit-log-reads", "true", "it needs --audit-log"),
        "" => Ok(()),
        "-" | "true" | "false" | "default" | "stderr" | "systemd/journal" => {
            refuse("audit-log", &path, "want the path of a file, or stdout")
        }
        _ if is_shared => refuse("audit-log", &path, "--log-outputs writes there too"),
        _ if config.proxy.mode != ProxyMode::Off => {
            refuse("audit-log", &path, "a proxy has no audit log; set it on the members")
        }
        _ => Ok(()),
    }
}

/// Checks that each listen URL is an IP address, `localhost` or a unix socket. Host names are not
/// resolved for binding.
fn bindable(flag: &'static str, urls: &[Url]) -> Verdict {
    let bad = urls.iter().find(|url| {
        !url.scheme().is_unix() && url.host_name() != "localhost" && url.ip().is_none()
    });
    bad.map_or(Ok(()), |url| Err(ConfigError::BindName { flag, url: url.to_string() }))
}

/// The first URL without a host.
fn hostless(urls: &[Url]) -> Option<String> {
    urls.iter()
        .find(|url| !url.scheme().is_unix() && url.host_name().is_empty())
        .map(Url::to_string)
}

/// Decides whether discovery falls back to a proxy, which only --discovery supports. Otherwise the
/// value `proxy` is ignored, because it was the default in etcd 3.4.
fn fallback(config: &mut Config, is_given: bool) -> Verdict {
    let has_url = !config.discovery.url.is_empty();
    let is_proxy = match &*config.given.discovery_fallback {
        "proxy" => true,
        "exit" | "" => !is_given,
        other => return Err(ConfigError::Fallback(other.to_owned())),
    };
    config.discovery.becomes_proxy = has_url && is_proxy;
    Ok(())
}

fn discovery(config: &Config) -> Verdict {
    let discovery = &config.discovery;
    let ways = [
        !config.given.initial_cluster.is_empty(),
        !discovery.srv.is_empty(),
        !discovery.endpoints.is_empty(),
        !discovery.url.is_empty(),
    ];
    if ways.into_iter().filter(|&way| way).count() > 1 {
        return Err(match discovery.url.is_empty() {
            true => ConfigError::ManyBootstraps,
            false => ConfigError::ManyBootstrapsV2,
        });
    }
    if discovery.token.is_empty() != discovery.endpoints.is_empty() {
        return Err(ConfigError::DiscoveryPair);
    }
    if discovery.endpoints.iter().any(|endpoint| list(endpoint).next().is_none()) {
        return Err(ConfigError::DiscoveryEmpty);
    }
    Ok(())
}

fn ticks(config: &Config) -> Verdict {
    let (heartbeat_ms, election_ms) = (config.raft.heartbeat_ms, config.raft.election_ms);
    if heartbeat_ms == 0 {
        return Err(ConfigError::ZeroTick("heartbeat-interval"));
    }
    if election_ms == 0 {
        return Err(ConfigError::ZeroTick("election-timeout"));
    }
    if heartbeat_ms.saturating_mul(5) > election_ms {
        return Err(ConfigError::ElectionTooShort { election_ms, heartbeat_ms });
    }
    if election_ms > MAX_ELECTION_MS {
        return Err(ConfigError::ElectionTooLong { election_ms });
    }
    Ok(())
}

/// The rules for tracing, feature gates and corruption checks.
pub(super) fn features(config: &Config) -> Vec<Verdict> {
    let sampling = match config.tracing.sampling_rate {
        ..0 if config.tracing.enabled => Err(ConfigError::SamplingNegative),
        1_000_001.. if config.tracing.enabled => Err(ConfigError::SamplingTooHigh),
        _ => Ok(()),
    };
    let has_time = !config.checks.compact_hash_check_time.is_zero();
    vec![sampling, gates(config), require(has_time, || ConfigError::CompactHashTime(GoDuration(0)))]
}

/// Checks that `LeaseCheckpointPersist` is only enabled with `LeaseCheckpoint`. As in etcd since
/// 3.6, checkpoints are persisted even without `LeaseCheckpointPersist`.
fn gates(config: &Config) -> Verdict {
    let checkpoint = config.gates.enabled(Gate::LeaseCheckpoint);
    let persist = config.gates.enabled(Gate::LeaseCheckpointPersist);
    if persist && !checkpoint { Err(ConfigError::PersistWithoutCheckpoint) } else { Ok(()) }
}

fn tls(config: &Config) -> Verdict {
    let version = |flag, text: &str| match text {
        "" => Ok(0),
        "TLS1.2" => Ok(2),
        "TLS1.3" => Ok(3),
        _ => Err(ConfigError::TlsVersion { flag, version: text.to_owned() }),
    };
    let policy = &config.tls;
    let min = version("tls-min-version", &policy.min_version)?;
    let max = version("tls-max-version", &policy.max_version)?;
    if max != 0 && min > max {
        return Err(ConfigError::TlsOrder {
            min: policy.min_version.clone(),
            max: policy.max_version.clone(),
        });
    }
    if min == 3 && !policy.cipher_suites.is_empty() {
        return Err(ConfigError::CiphersWithTls13);
    }
    Ok(())
}

/// Fills in settings that depend on the machine or on several settings, and replaces 0 by the
/// default where 0 stands for it.
pub(super) fn resolve(
    config: &mut Config,
    sources: &mut Sources,
    default_host: &dyn Fn() -> Result<String, String>,
) {
    hosts(config, sources, default_host);
    if config.given.data_dir.as_os_str().is_empty() {
        config.member.data_dir = PathBuf::from(format!("{}.etcd", config.member.name));
        let data_dir = config.member.data_dir.clone();
        sources.notices.push(Notice::DefaultDataDir { data_dir });
    } else {
        config.member.data_dir = config.given.data_dir.clone();
    }
    config.member.wal_dir =
        Some(config.given.wal_dir.clone()).filter(|dir| !dir.as_os_str().is_empty());
    let verdicts =
        [initial(config), listeners(config), token(config, &mut sources.notices), engine(config)];
    sources.faults.extend(verdicts.into_iter().flat_map(Result::err));
    defaults_for_zero(config, &mut sources.notices);
}

fn initial(config: &mut Config) -> Verdict {
    config.cluster.initial =
        parse_initial(&config.given.initial_cluster).map_err(ConfigError::InitialCluster)?;
    Ok(())
}

fn listeners(config: &Config) -> Verdict {
    for (flag, urls) in [
        ("listen-peer-urls", &config.listen.peer_urls),
        ("listen-client-urls", &config.listen.client_urls),
        ("initial-advertise-peer-urls", &config.cluster.advertise_peer_urls),
    ] {
        if urls.is_empty() {
            return Err(ConfigError::NoUrls { flag });
        }
    }
    let http: BTreeSet<&Url> = config.listen.client_http_urls.iter().collect();
    if let Some(url) = config.listen.client_urls.iter().find(|url| http.contains(url)) {
        return Err(ConfigError::SharedClientUrl(url.to_string()));
    }
    Ok(())
}

fn token(config: &mut Config, notices: &mut Vec<Notice>) -> Verdict {
    config.auth.token =
        AuthToken::parse(&config.given.auth_token).map_err(ConfigError::AuthToken)?;
    let unknown = AuthToken::unknown_options(&config.given.auth_token);
    if !unknown.is_empty() {
        notices.push(Notice::TokenOptionsUnknown { names: unknown.join(", ") });
    }
    Ok(())
}

fn engine(config: &mut Config) -> Verdict {
    config.storage.engine = match &*config.given.engine {
        // The data directory may hold another engine, so the options are validated once the member
        // has inspected the directory.
        "" => engine_built_in::DEFAULT,
        name => {
            let engine = engine_built_in::find(name);
            let engine = engine.ok_or_else(|| ConfigError::Engine { name: name.to_owned() })?;
            Options::new(engine.about, &config.storage.engine_options)?;
            engine
        }
    };
    Ok(())
}

/// Derives the advertised URLs and the initial cluster if they are not set. A member that listens
/// on all addresses advertises the address of its default route. A named member without an initial
/// cluster bootstraps a single-member cluster.
fn hosts(
    config: &mut Config,
    sources: &mut Sources,
    default_host: &dyn Fn() -> Result<String, String>,
) {
    let everywhere = |listen: &[Url], advertised: &[Url], default: &str| {
        listen.first().is_some_and(|url| url.host_name() == "0.0.0.0")
            && matches!(advertised, [only] if only.as_str() == default)
    };
    let (listen, cluster) = (&config.listen, &mut config.cluster);
    let peer = everywhere(&listen.peer_urls, &cluster.advertise_peer_urls, DEFAULT_PEER_URL);
    let client =
        everywhere(&listen.client_urls, &cluster.advertise_client_urls, DEFAULT_CLIENT_URL);
    if peer || client {
        match default_host() {
            Ok(host) => {
                let at = |listen: &Url| Url::new(Scheme::Http, &host, listen.port());
                if peer {
                    cluster.advertise_peer_urls = vec![at(&listen.peer_urls[0])];
                }
                if client {
                    cluster.advertise_client_urls = vec![at(&listen.client_urls[0])];
                }
                sources.notices.push(Notice::DefaultHost { host });
            }
            Err(error) => sources.notices.push(Notice::NoDefaultHost { error }),
        }
    }
    let default_cluster = format!("{DEFAULT_NAME}={DEFAULT_PEER_URL}");
    if config.member.name != DEFAULT_NAME && config.given.initial_cluster == default_cluster {
        let name = &config.member.name;
        let entries = config.cluster.advertise_peer_urls.iter().map(|url| format!("{name}={url}"));
        config.given.initial_cluster = entries.collect::<Vec<_>>().join(",");
    }
}

/// Parses `name=url[,name=url...]`. A name may appear several times, and empty items are ignored.
pub fn parse_initial(text: &str) -> Result<BTreeMap<String, Vec<Url>>, UrlError> {
    let mut members: BTreeMap<String, Vec<Url>> = BTreeMap::new();
    for item in text.split(',').filter(|item| !item.is_empty()) {
        let (name, url) = item.split_once('=').unwrap_or((item, ""));
        members.entry(name.to_owned()).or_default().push(Url::parse(url)?);
    }
    for urls in members.values_mut() {
        urls.sort();
    }
    Ok(members)
}

fn defaults_for_zero(config: &mut Config, notices: &mut Vec<Notice>) {
    let default = Config::default();
    let or = |value: &mut u64, default| *value = or_default(*value, default);
    let or_time = |value: &mut Duration, default| *value = or_default(*value, default);
    or(&mut config.raft.snapshot_count, default.raft.snapshot_count);
    or(&mut config.raft.snapshot_catchup_entries, default.raft.snapshot_catchup_entries);
    or(&mut config.auth.token_ttl_s, default.auth.token_ttl_s);
    or_time(&mut config.storage.batch_interval, default.storage.batch_interval);
    or_time(&mut config.compaction.sleep_interval, default.compaction.sleep_interval);
    or_time(&mut config.watch.progress_notify_interval, default.watch.progress_notify_interval);
    or_time(
        &mut config.observe.warning_unary_request_duration,
        default.observe.warning_unary_request_duration,
    );
    config.listen.max_concurrent_streams =
        or_default(config.listen.max_concurrent_streams, default.listen.max_concurrent_streams);
    config.tracing.address = or_default(config.tracing.address.clone(), default.tracing.address);
    if config.storage.freelist_type != "array" {
        config.storage.freelist_type = default.storage.freelist_type;
    }
    let positive = |value: i64, default| or_default(value.max(0).unsigned_abs(), default);
    config.storage.batch_limit = positive(config.given.batch_limit, default.storage.batch_limit);
    config.compaction.batch_limit =
        positive(config.given.compaction_batch_limit, default.compaction.batch_limit);

    // Go's gRPC pings no more often.
    if !config.listen.keepalive_interval.is_zero() {
        config.listen.keepalive_interval =
            config.listen.keepalive_interval.max(Duration::from_secs(1));
    }
    let least = Duration::from_millis(100);
    if config.watch.progress_notify_interval < least {
        config.watch.progress_notify_interval = least;
        notices.push(Notice::WatchIntervalRaised);
    }
    config.storage.quota_bytes = match config.given.quota_bytes {
        ..0 => None,
        0 => Some(DEFAULT_QUOTA_BYTES),
        bytes => Some(bytes.unsigned_abs()),
    };
    config.storage.quota_physical = match config.given.quota_physical_bytes {
        ..0 => PhysicalQuota::Off,
        0 => PhysicalQuota::Derived,
        bytes => PhysicalQuota::Bytes(bytes.unsigned_abs()),
    };
    if let Some(bytes) = config.storage.quota_bytes
        && bytes > RECOMMENDED_QUOTA_BYTES
    {
        notices.push(Notice::LargeQuota { bytes, recommended: RECOMMENDED_QUOTA_BYTES });
    }
    let bytes = config.limits.max_request_bytes;
    if bytes > RECOMMENDED_REQUEST_BYTES {
        notices.push(Notice::LargeRequests { bytes, recommended: RECOMMENDED_REQUEST_BYTES });
    }
    config.auth.bcrypt_cost = match u32::try_from(config.given.bcrypt_cost) {
        Ok(cost @ 4..=31) => cost,
        _ => {
            let used = default.auth.bcrypt_cost;
            notices.push(Notice::BcryptCost { given: config.given.bcrypt_cost, used });
            used
        }
    };
    config.observe.metrics = MetricsDetail::from_name(&config.given.metrics).unwrap_or_else(|| {
        notices.push(Notice::MetricsUnknown { given: config.given.metrics.clone() });
        MetricsDetail::Basic
    });
}

impl Config {
    /// Validates the settings for a member's first start: its entry in the initial cluster must
    /// match its advertised URLs, and no URL may appear twice. These rules do not apply once the
    /// member has a WAL.
    ///
    /// URLs that differ as texts are compared by the addresses that `lookup` returns for their host
    /// names. `localhost` is not looked up.
    ///
    /// # Errors
    /// [`ConfigError`], with etcd's text.
    pub fn check_bootstrap(
        &self,
        lookup: &dyn Fn(&str) -> std::io::Result<IpAddr>,
    ) -> Result<(), ConfigError> {
        let name = &self.member.name;
        let cluster = initial_text(&self.cluster.initial);
        if self.cluster.initial.is_empty() {
            return Err(ConfigError::NoInitialCluster);
        }
        let Some(own) = self.cluster.initial.get(name) else {
            return Err(self.no_local_name());
        };
        let advertised = &self.cluster.advertise_peer_urls;
        if own != advertised {
            let resolve = |url: &Url| {
                if url.scheme().is_unix() || url.host_name() == "localhost" {
                    return Ok(url.clone());
                }
                match url.ip().map_or_else(|| lookup(url.host_name()), Ok) {
                    Ok(ip) => Ok(Url::new(url.scheme(), &ip.to_string(), url.port())),
                    Err(source) => Err(ConfigError::Resolve {
                        url: url.to_string(),
                        cluster: cluster.clone(),
                        source,
                    }),
                }
            };
            let pairs = |urls: &[Url]| -> Result<BTreeMap<Url, Url>, ConfigError> {
                urls.iter().map(|url| Ok((resolve(url)?, url.clone()))).collect()
            };
            let announced = pairs(advertised)?;
            let entered = pairs(own)?;
            if let Some((_, url)) = entered.iter().find(|(url, _)| !announced.contains_key(url)) {
                return Err(ConfigError::NotAdvertised {
                    name: name.clone(),
                    url: url.to_string(),
                    advertised: url::join(advertised),
                });
            }
            if let Some((_, url)) = announced.iter().find(|(url, _)| !entered.contains_key(url)) {
                return Err(ConfigError::NotInCluster { url: url.to_string(), cluster });
            }
        }
        self.check_duplicate_urls()
    }

    /// Validates the settings of a member without a WAL that joins a cluster: its name must be in
    /// the initial cluster, no URL may appear twice, and no discovery service may be set.
    ///
    /// # Errors
    /// [`ConfigError`], with etcd's text.
    pub fn check_join(&self) -> Result<(), ConfigError> {
        if !self.cluster.initial.contains_key(&self.member.name) {
            return Err(self.no_local_name());
        }
        self.check_duplicate_urls()?;
        if !self.discovery.endpoints.is_empty() || !self.discovery.url.is_empty() {
            return Err(ConfigError::DiscoveryWhenJoining);
        }
        Ok(())
    }

    fn no_local_name(&self) -> ConfigError {
        ConfigError::NoLocalName(Unlisted {
            name: self.member.name.clone(),
            entered: self.cluster.initial.keys().cloned().collect(),
        })
    }

    fn check_duplicate_urls(&self) -> Result<(), ConfigError> {
        let mut seen = BTreeSet::new();
        if !self.cluster.initial.values().flatten().all(|url| seen.insert(url)) {
            return Err(ConfigError::DuplicateUrl(initial_text(&self.cluster.initial)));
        }
        Ok(())
    }
}

/// The initial cluster as a single text, sorted by `name=url`.
pub fn initial_text(members: &BTreeMap<String, Vec<Url>>) -> String {
    let mut items: Vec<String> = members
        .iter()
        .flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")))
        .collect();
    items.sort();
    items.join(",")
}
